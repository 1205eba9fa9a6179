//! `bihactl restore`.

mod rehearsal;
mod replaced;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;

use crate::checks::{self, Findings};
use crate::local_server::control;
use crate::local_server::temporary::confinement;
use crate::ops::setup::options::Recovery;
use crate::ops::setup::receipt::Receipt;
use crate::ops::setup::restore::{Place, Purpose, write_settings};
use crate::outcome::incomplete;
use crate::secret::ConnectionString;
use crate::sql::os_user;
use crate::steps::inherited::Successor;
use crate::steps::restore_mark::Mark;
use crate::{datadir, hint, report, ui};

/// Restore a backup into a standalone server, for point-in-time recovery.
///
/// The server is not a member of the cluster, archives nothing, and accepts only local connections. When you are done,
/// stop it and delete its directory.
#[derive(Debug, Args)]
#[command(mut_arg("from_backup", |arg| arg.required_unless_present("from_replaced")))]
pub struct Restore {
    /// Data directory of the new server, which must be missing or empty.
    #[arg(short = 'D', long, value_name = "DIR", help_heading = "Server options")]
    pub pgdata: PathBuf,
    /// Port of the new server.
    #[arg(short = 'p', long, value_parser = clap::value_parser!(u16).range(1..), required_unless_present = "verify", help_heading = "Server options")]
    pub port: Option<u16>,
    /// What it is made from.
    #[command(flatten)]
    pub recovery: Recovery,
    /// Instead of a backup, restore the data that a rewind or a re-clone has replaced: a directory in the node's pg_biha/pgsql_tmp.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["from_backup", "restore_command", "target", "target_timeline", "if_not_exists"], help_heading = "Backup options")]
    pub from_replaced: Option<PathBuf>,
    /// Rehearse the restore: recover the backup in DIR to the end of the archive, compare it with the cluster, and delete it.
    /// Exit status: 0 equal; 1 different, or the restore has failed; 2 the rehearsal could not run; 4 not all data was compared.
    #[arg(long, conflicts_with_all = ["from_replaced", "target", "if_not_exists", "log"], help_heading = "Rehearsal options")]
    pub verify: bool,
    /// With --verify: the data directory of a local member, or a superuser's connection string [default: the members and the
    /// password that the backup names].
    #[arg(long, value_name = "DIR|CONNINFO", requires = "verify", help_heading = "Rehearsal options")]
    pub cluster: Option<ConnectionString>,
    /// If this restore has already been completed in the data directory, succeed and change nothing.
    #[arg(long)]
    pub if_not_exists: bool,
    /// Name of a superuser of the backup [default: the operating system user].
    #[arg(short = 'U', long, value_name = "NAME", help_heading = "Server options")]
    pub username: Option<String>,
    /// Directory of PostgreSQL's programs [default: found through PATH, pg_config or the standard locations].
    #[arg(long, value_name = "DIR", help_heading = "Server options")]
    pub bindir: Option<PathBuf>,
    /// Log file of the server [default: DIR.log beside the data directory].
    #[arg(short = 'l', long, value_name = "FILE", help_heading = "Server options")]
    pub log: Option<PathBuf>,
    /// Seconds to wait for the server to start. Recovery may take as long as it needs.
    #[arg(short = 't', long, value_name = "SECONDS", default_value_t = 60, help_heading = "Server options")]
    pub timeout: u64,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// Restores a backup beside the cluster, for point-in-time recovery.
pub fn run(args: &Restore) -> Result<()> {
    let mut findings = Findings::default();
    checks::user(&mut findings, &args.pgdata);
    findings.report()?;
    let place = Place {
        pgdata: &args.pgdata,
        config_file: None,
        bindir: args.bindir.as_deref(),
        user: args.username.clone().unwrap_or_else(os_user),
        timeout: Duration::from_secs(args.timeout.max(1)),
        recovery: &args.recovery,
        purpose: Purpose::Look,
    };
    let Some(port) = args.port.filter(|_| !args.verify) else {
        return rehearsal::run(Place { purpose: Purpose::Rehearsal, ..place }, args.cluster.as_ref());
    };
    let Recovery { target_time, target_timeline, .. } = &args.recovery;
    let mut request = json!({"restore": place.command().expose(), "target_time": target_time, "port": port});
    // The receipts of earlier versions have only the keys above.
    let other_target = args.recovery.target().filter(|target| target_time.is_none() || target.is_exclusive);
    if other_target.is_some() || target_timeline.is_some() {
        request["target"] = json!([other_target, target_timeline]);
    }
    let receipt = Receipt { pgdata: &args.pgdata, request };
    if args.if_not_exists && receipt.exists()? && Mark::read(&args.pgdata)?.is_none() {
        ui::say(&format!("this backup is restored in \"{}\" already", args.pgdata.display()));
        if datadir::running(&args.pgdata)?.is_none() {
            ui::note("its server is not running, and is not started");
        }
        return Ok(());
    }
    place.check_directory()?;
    checks::free_port(&mut findings, port, "--port");
    findings.report()?;
    let (former, is_exact) = match &args.from_replaced {
        Some(set) => (None, replaced::restore(set, &place)?),
        None => (Some(place.bring_back()?), true),
    };
    let (dir, server) = place.probe()?;
    let overrides = beside(port);
    write_settings(&dir, &overrides)?;
    let log = args.log.clone().unwrap_or_else(|| {
        let mut name = dir.path.components().as_path().as_os_str().to_owned();
        name.push(".log");
        PathBuf::from(name)
    });
    control::start_server(&server, &log, place.timeout, &[])?;
    receipt.write()?;
    Mark::remove(&dir.path)?;
    let disabled: Vec<&str> =
        overrides.iter().map(|(name, _)| *name).filter(|name| *name != "port").collect();
    if let Some(former) = former {
        former.inherited.tell(Successor::Standalone, &disabled);
    }
    // The pg_hba.conf that is made for a backup without one admits only the socket.
    let (host, port) = datadir::running(&dir.path)?.context("the server has stopped")?.address();
    ui::say(&format!(
        "the server runs separately from the cluster, and archives nothing. To connect: {}",
        hint::client("psql", host, port).option("-U", &place.user).database("postgres")
    ));
    ui::say(&format!(
        "to remove it: {} && {}",
        server.pg_ctl().words("stop"),
        hint::program("rm").option("-r", &dir.path)
    ));
    if is_exact {
        Ok(())
    } else {
        Err(incomplete("the server runs, but some of its files are newer than the rewind"))
    }
}

/// Settings of a server that must be isolated from the cluster. Its configuration is that of a member, whose files, archive,
/// clients and publishers are none of its business.
fn beside(port: u16) -> Vec<(&'static str, String)> {
    let fixed = [("listen_addresses", "localhost"), confinement::NO_ARCHIVING, confinement::NO_WORKERS]
        .into_iter()
        .chain(confinement::SETTINGS);
    let fixed = fixed.map(|(name, value)| (name, value.to_owned()));
    std::iter::once(("port", port.to_string())).chain(fixed).collect()
}
