//! Reports commits that wait long for standbys, and releases those that wait needlessly after `synchronous_standby_names` has changed.
//!
//! PostgreSQL lets a waiting commit go when a standby reports that it has flushed WAL (syncrep.c:SyncRepReleaseWaiters).
//! If the setting asks for fewer standbys, those that are left have reported long ago. They report again only after new
//! WAL, which nobody writes if every session waits, or after `wal_receiver_status_interval` (10 s).

use std::time::{Duration, Instant};

use biha_core::{Lsn, Millis};

use crate::board;
use crate::pg::{backends, clock, recovery, settings, xlog};

/// The WAL senders read the setting each for itself, so this is repeated for a while.
const PERIOD: Duration = Duration::from_millis(50);
const REPEAT_DURATION: Duration = Duration::from_secs(2);

/// Writes a little WAL after such a change, so that the standbys report.
#[derive(Default)]
pub struct SyncWaits {
    names: String,
    changed_at: Option<Instant>,
    /// The position for which the oldest commit waits, and since when.
    oldest: Option<(Lsn, Millis)>,
}

impl SyncWaits {
    /// How soon [`SyncWaits::maintain`] is to be called again; `None` if there is no hurry.
    pub fn next_due(&self) -> Option<Duration> {
        self.changed_at.map(|_| PERIOD)
    }

    pub fn maintain(&mut self) {
        self.oldest = backends::oldest_awaited()
            .map(|lsn| self.oldest.filter(|(known, _)| *known == lsn).unwrap_or((lsn, clock::boottime())));
        if let Some((_, since)) = self.oldest {
            board::commits().note_wait(since);
        }
        let names = settings::get(c"synchronous_standby_names").unwrap_or_default();
        if names != self.names {
            self.names = names;
            self.changed_at = Some(Instant::now());
        }
        if recovery::in_progress() || self.changed_at.is_some_and(|at| at.elapsed() > REPEAT_DURATION) {
            self.changed_at = None;
        }
        if self.changed_at.is_some() && !backends::sessions().waiting.is_empty() {
            xlog::log_running_transactions();
        }
    }
}
