//! How long the process that has requested a switchover on this server can wait for the target's prewarming.

use std::sync::atomic::{AtomicI32, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use biha_core::Millis;
use pgrx::{PGRXSharedMemory, PgAtomic, pg_guard, pg_shmem_init, pg_sys};

use crate::pg::{backends, clock, postmaster};

/// Prewarming may use this fraction of the requester's timeout. The drain and the promotion need the rest.
const TIMEOUT_DIVISOR: u64 = 3;

/// Only the process in `pid` writes `deadline`, and does so before it submits its request.
#[derive(Default)]
struct Words {
    pid: AtomicI32,
    /// CLOCK_BOOTTIME ms.
    deadline: AtomicU64,
}

// SAFETY: there are only atomics.
unsafe impl PGRXSharedMemory for Words {}

// SAFETY: no other library uses this name.
static WORDS: PgAtomic<Words> = unsafe { PgAtomic::new(c"biha switchover requester") };

/// Marks this process as the requester until it is dropped, or the process ends.
pub struct Requester(());

impl Requester {
    /// For a session, whose `statement_timeout` cancels the switchover. `None` if another process was first.
    pub fn session() -> Option<Requester> {
        // SAFETY: this is a plain variable of this process.
        let timeout = u64::from(unsafe { pg_sys::StatementTimeout }.unsigned_abs());
        Self::with_timeout(if timeout == 0 { Millis::MAX } else { timeout })
    }

    /// For a process that cancels the switchover after `timeout` ms.
    pub fn with_timeout(timeout: Millis) -> Option<Requester> {
        let deadline = clock::boottime() + timeout / TIMEOUT_DIVISOR;
        let words = super::exists().then(|| WORDS.get())?;
        words
            .pid
            .fetch_update(SeqCst, SeqCst, |pid| (!backends::exists(pid)).then(postmaster::my_pid))
            .ok()?;
        words.deadline.store(deadline, SeqCst);
        Some(Requester(()))
    }
}

impl Drop for Requester {
    fn drop(&mut self) {
        WORDS.get().pid.store(0, SeqCst);
    }
}

/// The time that is left for prewarming; `None` if no process of this server has requested the switchover.
pub fn time_left() -> Option<Duration> {
    let words = WORDS.get();
    backends::exists(words.pid.load(SeqCst))
        .then(|| Duration::from_millis(words.deadline.load(SeqCst).saturating_sub(clock::boottime())))
}

pub(super) fn register() {
    pg_shmem_init!(WORDS);
}
