//! The commits that are being made.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

use biha_core::Millis;
use pgrx::{PGRXSharedMemory, PgAtomic, pg_shmem_init};

use crate::pg::clock;

/// Counters of commits. Sessions change them at each commit, without a lock, for the reason given at
/// [`super::gate::CommitGate`].
///
/// They are apart from the gate because PostgreSQL begins each part of shared memory on a cache line of its own: a
/// session that counts its commit does not take the gate's words out of the other processors' caches.
#[derive(Default)]
pub struct Commits {
    /// Commits that have passed the gate and are not confirmed yet.
    pub in_progress: AtomicU32,
    /// How many commits have ended. The probe takes a change as progress.
    pub ended: AtomicU64,
    /// New commits wait until this CLOCK_BOOTTIME millisecond, because the gate is about to be shut; 0 if it never was.
    pub held_back_until: AtomicU64,
    /// Commits whose session did not wait for standbys (`synchronous_commit`) although the cluster's configuration
    /// says that commits are synchronous; counted since shared memory was made.
    pub lowered: AtomicU64,
    /// Where the WAL of the last commit ends whose `synchronous_commit` was below `on`. It may not be flushed yet.
    pub lowered_end: AtomicU64,
    /// Under `max_loss`: no acknowledged commit ends after this position.
    pub acknowledged_end: AtomicU64,
    /// Under `max_loss`: every later leader has the WAL up to this position.
    pub replicated_end: AtomicU64,
    /// How often a commit has waited because of `max_loss`.
    pub loss_waits: AtomicU64,
    /// The end of the last [`biha_core::Turn`] that a session has taken.
    pub last_turn: AtomicU64,
    /// How long all sessions together have waited for their turns, in ms.
    pub throttled_ms: AtomicU64,
    /// When the oldest commit that waits long began to wait, and when that wait was last observed (CLOCK_BOOTTIME ms).
    long_wait: [AtomicU64; 2],
    /// When a commit last began with `synchronous_commit = remote_apply` (CLOCK_BOOTTIME ms); 0 if none has.
    remote_apply_at: AtomicU64,
    /// The same for a commit whose database or role has a default below `on`.
    lowered_default_at: AtomicU64,
}

/// After a commit with another `synchronous_commit` than the server's, further ones are expected for so many ms.
const REPETITION_EXPECTED: Millis = 60_000;

/// A commit that has waited for other nodes for so many ms is reported, and the report lasts as long.
const LONG_WAIT: Millis = 3000;

impl Commits {
    /// To be called repeatedly while a commit waits for other nodes.
    pub fn note_wait(&self, since: Millis) {
        let now = clock::boottime();
        if now >= since + LONG_WAIT {
            if self.long_wait().is_none() {
                self.long_wait[0].store(since, Relaxed);
            }
            self.long_wait[1].store(now, Relaxed);
        }
    }

    /// To be called before a commit that waits until standbys have replayed it.
    pub fn note_remote_apply(&self) {
        self.remote_apply_at.store(clock::boottime(), Relaxed);
    }

    /// Whether a session uses `remote_apply`, which it may have from its role, its database or its own `SET`.
    pub fn uses_remote_apply(&self) -> bool {
        let at = self.remote_apply_at.load(Relaxed);
        let since = self.long_wait().map_or_else(clock::boottime, |wait| wait.start);
        at > 0 && since < at + REPETITION_EXPECTED
    }

    /// To be called before a commit that waits for no standby, by the default of its database or role.
    pub fn note_lowered_default(&self) {
        self.lowered_default_at.store(clock::boottime(), Relaxed);
    }

    /// Whether such a default is in use. The controller cannot read the catalogs, and a session keeps a default that has been reset.
    pub fn uses_lowered_default(&self) -> bool {
        let at = self.lowered_default_at.load(Relaxed);
        at > 0 && clock::boottime() < at + REPETITION_EXPECTED
    }

    /// The period for which commits are known to have waited, if that period has just ended or continues.
    pub fn long_wait(&self) -> Option<Range<Millis>> {
        let [since, observed] = self.long_wait.each_ref().map(|time| time.load(Relaxed));
        (observed > 0 && clock::boottime() < observed + LONG_WAIT).then_some(since..observed)
    }
}

// SAFETY: there are only atomics.
unsafe impl PGRXSharedMemory for Commits {}

// SAFETY: no other library uses this name.
static COMMITS: PgAtomic<Commits> = unsafe { PgAtomic::new(c"biha commits") };

/// The commits that are being made.
pub fn commits() -> &'static Commits {
    COMMITS.get()
}

pub(super) fn register() {
    pg_shmem_init!(COMMITS);
}
