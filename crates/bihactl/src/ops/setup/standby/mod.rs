//! A plain PostgreSQL standby at another site, which becomes a cluster at a takeover.
//!
//! The standby has no state of its own. Its source is in `primary_conninfo` and `restore_command`, and the members and settings of a biha
//! source are in the files that the removal of biha has kept. So any standby can be checked and promoted, whoever has set it up.

pub mod archive;
pub mod last_config;
pub mod progress;
pub mod proof;
pub mod source;

use std::fs;

use anyhow::Result;
use biha_core::wal::{SegmentSize, timeline_of_file};
use biha_core::{Lsn, Position, Timeline, image};
use biha_io::files::entries;
use biha_io::secret_text::SecretText;
use biha_pgdata::paths;

use self::source::Source;
use crate::conf::{RECOVERY_TARGETS, STANDBY_LIMITS};
use crate::hint::bihactl;
use crate::host::datadir::{Content, DataDir};
use crate::local_server::LocalServer;
use crate::ops::setup::removal;
use crate::ops::setup::restore::{remove_settings, set_signal, with_own_directory, write_settings};
use crate::outcome::{Advice, refused};
use crate::plan::Step;
use crate::sql::{Client, Login, server_error, superuser_session};
use crate::steps::{self, Addition};

/// Has the source's `archive_mode` in postgresql.auto.conf. A standby that somebody promotes by hand must not write to the source's archive.
const SOURCES_ARCHIVE_MODE: &str = "bihactl.archive_mode";

/// The settings that a demotion and a promotion need, besides the limits, the recovery targets, and those that the files have.
const NEEDED_IN_PAUSE: [&str; 13] = [
    "archive_cleanup_command",
    "archive_command",
    "archive_mode",
    "data_directory",
    "hba_file",
    "hot_standby",
    "ident_file",
    "listen_addresses",
    "primary_conninfo",
    "primary_slot_name",
    "recovery_end_command",
    "recovery_target_timeline",
    "restore_command",
];

/// Lets [`LocalServer::setting`] learn its answers while a site still accepts writes.
pub fn read_settings_before_pause(server: &LocalServer) -> Result<()> {
    let lines = server.sources();
    // The settings of libraries are unknown to `postgres -C`.
    let configured = lines.iter().map(|line| line.name.as_str()).filter(|name| !name.contains('.'));
    let limits = STANDBY_LIMITS.map(|(_, name)| name);
    let mut names = configured.chain(NEEDED_IN_PAUSE).chain(RECOVERY_TARGETS).chain(limits);
    names.try_for_each(|name| server.setting(name).map(drop))
}

/// The term that the server knew when it lost biha, in a demotion or as a copy.
pub fn last_term(dir: &DataDir) -> Option<Timeline> {
    let content = fs::read(removal::kept_files(dir)?.join(paths::STATE)).ok()?;
    image::decode_state(&content).ok().map(|state| state.term.0)
}

/// Where a standby gets its WAL.
pub struct Upstream<'a> {
    pub source: Option<&'a Source>,
    pub slot: Option<&'a str>,
    /// `None` keeps the server's own command.
    pub restore_command: Option<&'a SecretText>,
}

/// Makes a stopped server without biha follow its source from its next start on.
pub fn configure(dir: &DataDir, server: &LocalServer, upstream: &Upstream<'_>) -> Result<()> {
    set_signal(dir, "standby.signal")?;
    let restore_command = match upstream.restore_command {
        Some(given) => given.expose().to_owned(),
        None => server.setting("restore_command")?,
    };
    let wanted = [
        ("restore_command", with_own_directory(&restore_command).unwrap_or(restore_command)),
        ("primary_conninfo", upstream.source.map(Source::primary_conninfo).unwrap_or_default()),
        ("primary_slot_name", upstream.slot.unwrap_or_default().to_owned()),
        ("recovery_target_timeline", "latest".to_owned()),
        ("hot_standby", "on".to_owned()),
    ];
    // A member's commands would act on the source's archive, and a target would promote the standby.
    let unset = ["archive_cleanup_command", "recovery_end_command"].into_iter().chain(RECOVERY_TARGETS);
    let mut settings = Vec::new();
    // A needless line would override the cluster's parameter when the standby becomes a member.
    for (name, value) in unset.map(|name| (name, String::new())).chain(wanted) {
        if server.setting(name)? != value {
            settings.push((name, value));
        }
    }
    let archive_mode = server.setting("archive_mode")?;
    if archive_mode != "off" {
        settings.extend([(SOURCES_ARCHIVE_MODE, archive_mode), ("archive_mode", "off".to_owned())]);
    }
    let control = server.control_data()?;
    for (recorded, name) in STANDBY_LIMITS {
        let needed: u32 = control.value(&format!("{recorded} setting"))?;
        if server.setting(name)?.parse::<u32>()? < needed {
            settings.push((name, needed.to_string()));
        }
    }
    write_settings(dir, &settings)
}

/// Creates a slot on the source, unless it exists.
pub fn create_slot(source: &mut Client, name: &str) -> Result<()> {
    let statement = "SELECT pg_create_physical_replication_slot($1::text, true) \
                     WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1::text)";
    source.change(statement, &[&name]).map(drop).map_err(|error| server_error(&error))
}

/// The `archive_mode` that the source has.
pub fn sources_archive_mode(server: &LocalServer) -> Result<String> {
    match server.sources().into_iter().rfind(|line| line.name == SOURCES_ARCHIVE_MODE) {
        Some(line) => Ok(line.value),
        None => server.setting("archive_mode"),
    }
}

/// Undoes what [`configure`] has done to `archive_mode`. Can be repeated.
pub fn resume_archiving(dir: &DataDir, server: &LocalServer) -> Result<()> {
    if !server.sources().iter().any(|line| line.name == SOURCES_ARCHIVE_MODE) {
        return Ok(());
    }
    let wanted = sources_archive_mode(server)?;
    if server.setting("archive_mode")? != wanted {
        remove_settings(dir, &["archive_mode"])?;
    }
    if server.setting("archive_mode")? != wanted {
        write_settings(dir, &[("archive_mode", wanted)])?;
    }
    remove_settings(dir, &[SOURCES_ARCHIVE_MODE])
}

/// [`resume_archiving`] as a step of a conversion.
pub fn resumption_of_archiving() -> Addition {
    Addition::new(Some(Step::CleanAutoConf), "", |work| {
        resume_archiving(&DataDir::probe(&work.server.pgdata)?, &work.server)
    })
}

/// A running standby on this host.
pub struct Standby {
    pub dir: DataDir,
    pub server: LocalServer,
    /// A superuser's session.
    pub session: Client,
    login: Login,
    size: SegmentSize,
}

impl Standby {
    pub fn connect(dir: &DataDir, server: &LocalServer, superuser: Option<&str>) -> Result<Standby> {
        if !matches!(dir.content, Content::Cluster(_)) {
            return Err(refused(format!("\"{}\" is not a PostgreSQL data directory", dir.path.display()))
                .hint("Name the standby's directory with -D."));
        }
        if dir.biha {
            return Err(refused("this server is a member of a cluster")
                .hint(format!("To see its state: {}", bihactl("status"))));
        }
        let running = dir.running.as_ref().ok_or_else(|| {
            refused("the standby is not running")
                .hint(format!("To start it: {}", server.pg_ctl().words("start")))
        })?;
        let login = steps::local_login(running, superuser);
        let mut session = superuser_session(&login)?;
        if !session.query_one("SELECT pg_is_in_recovery()", &[])?.get::<_, bool>(0) {
            return Err(refused("this server is not a standby: it accepts writes"));
        }
        let size = server.control_data()?.segment_size()?;
        Ok(Standby { dir: dir.clone(), server: server.clone(), session, login, size })
    }

    pub fn setting(&mut self, name: &str) -> Result<String> {
        Ok(self.session.query_one("SELECT current_setting($1)", &[&name])?.get(0))
    }

    pub fn is_streaming(&mut self) -> Result<bool> {
        Ok(!self
            .session
            .query("SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming'", &[])?
            .is_empty())
    }

    pub fn replayed(&mut self) -> Result<Lsn> {
        Ok(self.session.query_one("SELECT pg_last_wal_replay_lsn()::text", &[])?.get::<_, &str>(0).parse()?)
    }

    /// The timeline of the WAL that ends at `end`. No function shows it, but PostgreSQL reads the newest file of a segment.
    pub fn position(&self, end: Lsn) -> Result<Position> {
        let names = entries(&self.dir.file("pg_wal"))?;
        let files = names.iter().filter_map(|name| name.to_str());
        let files = files.filter(|name| self.size.number_of(name) == Some(self.size.ending_at(end)));
        let timeline = match files.filter_map(timeline_of_file).max() {
            Some(timeline) => timeline,
            // A restartpoint has removed the file.
            None => self.server.control_data()?.timeline()?,
        };
        Ok(Position { timeline, lsn: end })
    }
}
