//! Reports commits that wait long for standbys, and releases those that wait needlessly after `synchronous_standby_names` has changed.
//!
//! PostgreSQL lets a waiting commit go when a standby reports that it has flushed WAL (syncrep.c:SyncRepReleaseWaiters).
//! If the setting asks for fewer standbys, those that are left have reported long ago. They report again only after new
//! WAL, which nobody writes if every session waits, or after `wal_receiver_status_interval` (10 s).
//!
//! A leader that is cut off never learns that it has been replaced. Its waiting commits would keep their clients from the new leader, so
//! those clients are disconnected. The processes keep waiting, and their rows stay invisible, until the standbys have the commits or
//! the server restarts.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use biha_core::{Lsn, Millis};

use crate::board;
use crate::pg::sessions::backends;
use crate::pg::{clock, recovery, settings, xlog};

/// The WAL senders read the setting each for itself, so this is repeated for a while.
const PERIOD: Duration = Duration::from_millis(50);
const REPEAT_DURATION: Duration = Duration::from_secs(2);
/// The clients of waiting commits are disconnected after so many election timeouts without a lease.
const FENCED_TIMEOUTS: Millis = 3;

/// Writes a little WAL after such a change, so that the standbys report.
#[derive(Default)]
pub struct SyncWaits {
    names: String,
    changed_at: Option<Instant>,
    /// The position for which the oldest commit waits, and since when.
    oldest: Option<(Lsn, Millis)>,
    /// Since when commits wait without a lease, and the sessions whose clients were disconnected in that time.
    fenced: Option<(Millis, Vec<i32>)>,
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
        self.release_clients();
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

    /// Disconnects the clients of commits that wait on a leader without a lease, and cancels the statements that wait for locks
    /// behind such commits.
    fn release_clients(&mut self) {
        let (gate, now) = (board::gate(), clock::boottime());
        if self.oldest.is_none() || gate.seems_open() || gate.sync_standbys.load(SeqCst) == 0 {
            self.fenced = None;
            return;
        }
        let (since, released) = self.fenced.get_or_insert((now, Vec::new()));
        if now < *since + FENCED_TIMEOUTS * Millis::from(gate.election_timeout.load(SeqCst)) {
            return;
        }
        // A background worker has no client, and PostgreSQL might never start it again.
        let has_client = |pid: &i32| backends::worker_type(*pid).is_none();
        let mut waiting = backends::sessions().waiting;
        waiting.retain(|pid| has_client(pid) && !released.contains(pid));
        if !waiting.is_empty() {
            pgrx::log!(
                "biha: disconnecting the clients of {} commits that wait for standbys, because this node has no quorum",
                waiting.len()
            );
        }
        let blocked = backends::waiting_for_locks().into_iter().filter(has_client);
        waiting.iter().copied().chain(blocked).for_each(backends::cancel);
        released.extend(waiting);
    }
}
