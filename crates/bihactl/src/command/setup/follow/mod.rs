//! `bihactl follow`: sets up and checks a [standby at another site](crate::ops::setup::standby), or turns a member into one.

mod demotion;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use biha_io::secret_text::SecretText;
use clap::Args;

use crate::checks::{self, Findings};
use crate::directory_state::DirectoryState;
use crate::hint::{self, bihactl};
use crate::host::datadir::DataDir;
use crate::local_server::{LocalServer, control};
use crate::ops::setup::options::{Backup, Recovery};
use crate::ops::setup::restore::{Purpose, Restoration, write_settings};
use crate::ops::setup::standby::progress::{self, DEFAULT_MAX_LAG};
use crate::ops::setup::standby::source::Source;
use crate::ops::setup::standby::{self, Upstream};
use crate::ops::setup::{addresses, shared};
use crate::outcome::{Advice, refused};
use crate::secret::{self, ConnectionString};
use crate::sql::os_user;
use crate::steps::restore_mark::Mark;
use crate::{report, ui};

/// Follow another site with a plain standby, which can take over as a new cluster.
///
/// The source can be biha, Patroni or plain PostgreSQL. The standby streams from it, replays its archive, or both. It
/// archives nothing, and only "bihactl init --convert --promote" should promote it.
#[derive(Debug, Args)]
pub struct Follow {
    /// Data directory of the standby, which must be missing or empty for a new standby. An existing standby is restarted with the given source.
    #[arg(short = 'D', long, value_name = "DIR")]
    pub pgdata: PathBuf,
    /// Stream from this connection string, which lists all hosts of the source. Its role needs the attribute REPLICATION.
    #[arg(long, value_name = "CONNINFO", help_heading = "Source options")]
    pub source: Option<ConnectionString>,
    /// Stream through this replication slot, which is created if necessary.
    #[arg(long, value_name = "NAME", requires = "source", help_heading = "Source options")]
    pub slot: Option<String>,
    /// Instead of copying the source: a shell command that restores a backup into the directory %d.
    #[arg(long, value_name = "COMMAND", value_parser = secret::command, help_heading = "Source options")]
    pub from_backup: Option<SecretText>,
    /// Command that fetches a WAL file %f from the archive to %p [default: the copy's restore_command].
    #[arg(long, value_name = "COMMAND", value_parser = secret::command, help_heading = "Source options")]
    pub restore_command: Option<SecretText>,
    /// Turn the member in the data directory into such a standby. On the leader, this ends all writes to its cluster.
    #[arg(long, conflicts_with_all = ["from_backup", "port", "listen_addresses"])]
    pub demote: bool,
    /// Change nothing, and exit with 1 unless the standby is known to be current.
    #[arg(long, conflicts_with_all = ["source", "from_backup", "restore_command", "demote", "port", "listen_addresses"])]
    pub check: bool,
    /// With --check: accept a standby that is behind, if its last commit is at most this many seconds old.
    #[arg(long, value_name = "SECONDS", default_value_t = DEFAULT_MAX_LAG.as_secs(), requires = "check")]
    pub max_lag: u64,
    /// Do not ask for confirmation.
    #[arg(short = 'y', long)]
    pub yes: bool,
    /// Port of a new standby [default: that of the source].
    #[arg(short = 'p', long, value_parser = clap::value_parser!(u16).range(1..), help_heading = "Server options")]
    pub port: Option<u16>,
    /// Addresses on which a new standby listens [default: all if the source does, and otherwise localhost].
    #[arg(long, value_name = "LIST", help_heading = "Server options")]
    pub listen_addresses: Option<String>,
    /// With --check: name of a superuser [default: the operating system user].
    #[arg(short = 'U', long, value_name = "NAME", requires = "check", help_heading = "Server options")]
    pub username: Option<String>,
    /// Directory of PostgreSQL's programs.
    #[arg(long, value_name = "DIR", help_heading = "Server options")]
    pub bindir: Option<PathBuf>,
    /// Log file of the server [default: DIR.log beside the data directory].
    #[arg(short = 'l', long, value_name = "FILE", help_heading = "Server options")]
    pub log: Option<PathBuf>,
    /// Seconds to wait for the server or the archive.
    #[arg(short = 't', long, value_name = "SECONDS", default_value_t = 60, help_heading = "Server options")]
    pub timeout: u64,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

impl Follow {
    fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.max(1))
    }

    fn upstream<'a>(&'a self, source: Option<&'a Source>) -> Upstream<'a> {
        Upstream { source, slot: self.slot.as_deref(), restore_command: self.restore_command.as_ref() }
    }

    fn local_settings(&self) -> Vec<(&'static str, String)> {
        let port = self.port.map(|port| ("port", port.to_string()));
        port.into_iter().chain(self.listen_addresses.clone().map(|list| (addresses::SETTING, list))).collect()
    }

    fn start(&self, server: &LocalServer) -> Result<()> {
        ui::say("starting the standby");
        let log = self.log.clone().unwrap_or_else(|| shared::default_log_file(&server.pgdata));
        control::start_server(server, &log, self.timeout(), &[])
    }
}

pub fn run(args: &Follow) -> Result<()> {
    if args.check {
        return progress::check(
            &args.pgdata,
            args.bindir.as_deref(),
            args.username.as_deref(),
            Duration::from_secs(args.max_lag),
            false,
        );
    }
    let mut findings = Findings::default();
    checks::user(&mut findings, &args.pgdata);
    findings.report()?;
    let source = args.source.as_ref().map(|conninfo| Source::parse(conninfo.expose())).transpose()?;
    let dir = DataDir::probe(&args.pgdata)?;
    if args.demote {
        demotion::run(args, source.as_ref())
    } else if dir.standby && !dir.biha && DirectoryState::of(&dir.path).is_empty() {
        change_source(args, source.as_ref(), &dir)
    } else {
        create(args, source.as_ref())
    }
}

/// Restarts an existing standby with the source that the options name.
fn change_source(args: &Follow, source: Option<&Source>, dir: &DataDir) -> Result<()> {
    let server = LocalServer::probe(dir, None, args.bindir.as_deref())?;
    if source.is_none() && args.restore_command.is_none() && args.from_backup.is_none() {
        return Err(refused("the standby has no source").hint("Add --source, --restore-command, or both."));
    }
    if let Some(source) = source {
        let mut session = source.connect()?;
        let theirs: i64 = session.query_one("SELECT system_identifier FROM pg_control_system()", &[])?.get(0);
        if theirs.cast_unsigned() != server.control_data()?.value::<u64>("Database system identifier")? {
            return Err(refused(format!(
                "\"{}\" holds a standby of another database system",
                dir.path.display()
            ))
            .hint("Correct --source, or name another directory."));
        }
        args.slot.iter().try_for_each(|slot| standby::create_slot(&mut session, slot))?;
    }
    ui::say(
        "this is a standby already, so nothing is copied. For a new copy, stop it, and move its directory away",
    );
    report::record_change();
    control::stop(&server, "fast")?;
    standby::configure(dir, &server, &args.upstream(source))?;
    write_settings(dir, &args.local_settings())?;
    args.start(&server)
}

fn create(args: &Follow, source: Option<&Source>) -> Result<()> {
    let from_backup = match (&args.from_backup, source) {
        (Some(command), _) => command.clone(),
        (None, Some(source)) => base_backup_command(args, source)?,
        (None, None) => {
            return Err(refused("the standby has no source").hint("Add --source, --from-backup, or both."));
        }
    };
    let backup = Backup { from_backup: Some(from_backup), restore_command: None };
    let restoration = Restoration {
        pgdata: &args.pgdata,
        config_file: None,
        bindir: args.bindir.as_deref(),
        user: os_user(),
        timeout: args.timeout(),
        recovery: &Recovery { backup, yes: args.yes, ..Recovery::default() },
        fallback_restore_command: None,
        purpose: Purpose::OtherSite,
    };
    restoration.check_directory()?;
    let mut findings = Findings::default();
    if let Some(port) = args.port {
        checks::free_port(&mut findings, port, "--port");
    }
    findings.report()?;
    if let Some(source) = source {
        let mut session = source.connect()?;
        args.slot.iter().try_for_each(|slot| standby::create_slot(&mut session, slot))?;
    }

    let (dir, server) = restoration.restore_for_other_site()?;
    standby::configure(&dir, &server, &args.upstream(source))?;
    if source.is_none() && server.setting("restore_command")?.is_empty() {
        restoration.note_copy();
        return Err(refused("the backup has no restore_command").hint("Add --restore-command or --source."));
    }
    let mut local = args.local_settings();
    if args.listen_addresses.is_none() && !addresses::are_all(&server.setting(addresses::SETTING)?) {
        local.push((addresses::SETTING, "localhost".to_owned()));
    }
    write_settings(&dir, &local)?;
    args.start(&server).inspect_err(|_| restoration.note_copy())?;
    Mark::remove(&dir.path)?;
    ui::say(&format!("the standby runs. To check it: {}", bihactl("follow --check").on(&dir.path)));
    Ok(())
}

/// A command for `--from-backup` that copies the source.
fn base_backup_command(args: &Follow, source: &Source) -> Result<SecretText> {
    let tools = LocalServer::probe(&DataDir::probe(&args.pgdata)?, None, args.bindir.as_deref())?.tools;
    let mut words =
        vec![hint::quoted(tools.bindir.join("pg_basebackup")), "--checkpoint=fast --no-password".to_owned()];
    words.push(format!("--dbname={}", hint::quoted(source.primary_conninfo())));
    words.extend(args.slot.iter().map(|slot| format!("--slot={}", hint::quoted(slot))));
    Ok(format!("{} -D %d", words.join(" ").replace('%', "%%")).into())
}
