//! Tells the postmaster where replay has ended in a PANIC, or that replay has lacked a replication origin.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};

use biha_core::{Lsn, Position};
use pgrx::PgSqlErrorCode::{
    ERRCODE_CONFIGURATION_LIMIT_EXCEEDED, ERRCODE_DATA_CORRUPTED, ERRCODE_INDEX_CORRUPTED,
    ERRCODE_INTERNAL_ERROR,
};

use crate::pg::log_hook::Condition;
use crate::pg::{process, recovery};

/// The replay position at the PANIC of the startup process. All zeros means that there was none.
#[derive(Default)]
#[repr(C)]
pub struct FailedReplay {
    timeline: AtomicU32,
    lsn: AtomicU64,
    lacks_origins: AtomicBool,
}

impl FailedReplay {
    /// A copy does not help against other errors, such as a full or failing disk.
    pub fn note_error(&self, condition: Condition<'_>) {
        if condition.sqlstate == ERRCODE_CONFIGURATION_LIMIT_EXCEEDED as i32
            && [c"replorigin_advance", c"StartupReplicationOrigin"].contains(&condition.routine)
            && process::is_startup()
        {
            self.lacks_origins.store(true, SeqCst);
        }
        let is_corruption = [ERRCODE_INTERNAL_ERROR, ERRCODE_DATA_CORRUPTED, ERRCODE_INDEX_CORRUPTED]
            .into_iter()
            .any(|code| code as i32 == condition.sqlstate);
        if condition.is_panic
            && is_corruption
            && process::is_startup()
            && let Some(replayed) = recovery::replayed()
        {
            self.lsn.store(replayed.lsn.0, SeqCst);
            self.timeline.store(replayed.timeline, SeqCst);
        }
    }

    pub fn lacks_origins(&self) -> bool {
        self.lacks_origins.load(SeqCst)
    }

    pub fn position(&self) -> Option<Position> {
        Some(Position { timeline: self.timeline.load(SeqCst), lsn: Lsn(self.lsn.load(SeqCst)) })
            .filter(|at| at.timeline != 0)
    }
}
