//! Finds out how far a standby is behind its source. Only positions count, because a standby whose replay is stuck still answers queries.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::Serialize;

use super::Standby;
use super::archive::ArchiveFault;
use super::source::{Host, Source, State};
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::ops::setup::restore::duration;
use crate::outcome::refused;
use crate::terminal::render::bytes;
use crate::{interrupt, report, ui};

pub const DEFAULT_MAX_LAG: Duration = Duration::from_secs(300);
/// A standby asks the archive every 5 seconds by default (`wal_retrieve_retry_interval`).
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(7);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const LOCAL: &str = "\
SELECT pg_get_wal_replay_pause_state() <> 'not paused', extract(epoch FROM clock_timestamp() - pg_last_xact_replay_timestamp())::float8";

/// The state of a standby.
#[derive(Debug, Serialize)]
pub struct Progress {
    pub replay_lsn: String,
    pub timeline: u32,
    pub is_streaming: bool,
    /// The WAL that the source's primary or its archive had when the check began, and that is not replayed. For an archive it is a lower bound.
    pub behind_bytes: Option<u64>,
    /// The age of the last transaction that was replayed.
    pub last_commit_seconds: Option<f64>,
    /// Why the standby does not follow, or why that is unknown.
    pub fault: Option<String>,
}

impl Progress {
    pub fn describe(&self) -> String {
        let way = if self.is_streaming { "streams from its source" } else { "does not stream" };
        let behind = match self.behind_bytes {
            Some(0) if self.is_streaming => "it has all WAL of the source".to_owned(),
            Some(0) => "it has all WAL of the archive".to_owned(),
            Some(behind) => format!("it is at least {} behind", bytes(behind.cast_signed())),
            None => "it is unknown how far it is behind".to_owned(),
        };
        let commit = self
            .last_commit_seconds
            .map(|age| format!("; its last commit is {} old", duration(age)))
            .unwrap_or_default();
        format!(
            "this standby {way}, and has replayed up to {} on timeline {}; {behind}{commit}",
            self.replay_lsn, self.timeline
        )
    }

    /// Why the standby is not current. A standby that is behind counts as current while its last commit is younger than `max_lag`.
    pub fn objection(&self, max_lag: Duration) -> Option<String> {
        let is_recent = self.last_commit_seconds.is_some_and(|age| age <= max_lag.as_secs_f64());
        let is_late = self.behind_bytes != Some(0) && !is_recent;
        self.fault.clone().or_else(|| {
            is_late.then(|| format!("replay is more than {} behind", duration(max_lag.as_secs_f64())))
        })
    }
}

/// Prints the state of the standby in this directory, and fails unless it is known to be current.
pub fn check(
    pgdata: &Path,
    bindir: Option<&Path>,
    superuser: Option<&str>,
    max_lag: Duration,
    as_json: bool,
) -> Result<()> {
    let dir = DataDir::probe(pgdata)?;
    let progress = Standby::connect(&dir, &LocalServer::probe(&dir, None, bindir)?, superuser)?.progress()?;
    let values = serde_json::to_value(&progress)?;
    ui::result(&if as_json {
        serde_json::json!({"standby": values}).to_string()
    } else {
        progress.describe()
    });
    report::set("standby", values);
    progress.objection(max_lag).map_or(Ok(()), |objection| Err(refused(objection)))
}

impl Standby {
    pub fn progress(&mut self) -> Result<Progress> {
        let start = self.replayed()?;
        let is_paused: bool = self.session.query_one(LOCAL, &[])?.get(0);
        let is_streaming = self.is_streaming()?;
        let source = Source::of_standby(&self.setting("primary_conninfo")?)?;
        let hosts = Host::ask_all(source.as_ref(), &source.as_ref().map(Source::hosts).unwrap_or_default());
        let primary =
            hosts.iter().find_map(|host| if let State::Primary(end) = host.state { Some(end) } else { None });
        let goal = match primary {
            Some(end) if is_streaming => Ok(end),
            None if is_streaming => Err("no host of the source answers as a primary".to_owned()),
            _ => self.end_of_archive(start)?.map_err(|fault| match fault {
                ArchiveFault::Absent => {
                    "the standby does not stream, and has no restore_command; its log shows why".to_owned()
                }
                fault => fault.describe(),
            }),
        };
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut replayed = start;
        while goal.as_ref().is_ok_and(|goal| replayed < *goal) && !is_paused && Instant::now() < deadline {
            interrupt::pause(POLL_INTERVAL)?;
            replayed = self.replayed()?;
        }
        let behind_bytes = goal.as_ref().ok().map(|goal| goal.0.saturating_sub(replayed.0));
        let fault = match goal {
            _ if is_paused => Some("replay is paused, perhaps because a limit such as max_connections is lower than on the source".to_owned()),
            Err(fault) => Some(fault),
            Ok(_) if source.is_some() && !is_streaming => Some("the standby does not stream from its source; its log shows why".to_owned()),
            Ok(goal) if replayed == start && replayed < goal => Some("replay does not advance; the standby's log shows why".to_owned()),
            Ok(_) => None,
        };
        Ok(Progress {
            replay_lsn: replayed.to_string(),
            timeline: self.position(replayed)?.timeline,
            is_streaming,
            behind_bytes,
            last_commit_seconds: self.session.query_one(LOCAL, &[])?.get(1),
            fault,
        })
    }
}
