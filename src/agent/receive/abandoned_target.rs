//! Restarts a standby whose recovery target is a timeline that the cluster has abandoned.
//!
//! A standby receives a new leader's history file before that leader's WAL, and makes the timeline its target. If the leader is lost at
//! that moment, the next timeline forks from an older one. The startup process switches only to descendants of its target
//! (`rescanLatestTimeLine` in xlogrecovery.c), whereas a new startup process chooses the newest timeline.
//!
//! The core notices only a follower that requests WAL of such a timeline, and waits for an election timeout first.

use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use biha_core::Diagnostic;
use biha_core::standby::Reason;

use super::force;
use crate::board::{self, Status};
use crate::pg::recovery;
use crate::wal::history;

/// Restarts the server if replay waits for WAL of an abandoned timeline, and could continue after a restart.
pub fn restart_if_needed(status: &Status) -> Result<(), Diagnostic> {
    let target = board::agent().recovery_target.load(SeqCst);
    let Some(replayed) = recovery::replayed().filter(|replayed| replayed.timeline < target) else {
        return Ok(());
    };
    if !recovery::awaits_wal() {
        return Ok(());
    }
    // PostgreSQL's search for the newest timeline also ends at the first missing file.
    let newer = (target + 1..).take_while(|timeline| Path::new(&history::path(*timeline)).exists());
    let Some(newest) = newer.last().filter(|newest| *newest <= status.term.0) else { return Ok(()) };
    let chain = history::read_as_postgresql(newest).map_err(Diagnostic::of)?;
    if history::contains(&chain, replayed) && chain.iter().all(|entry| entry.timeline != target) {
        force::restart(
            Reason::WrongTimeline,
            &format!("recovery targets timeline {target}, which is not an ancestor of timeline {newest}"),
        )?;
    }
    Ok(())
}
