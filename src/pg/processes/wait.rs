//! For background workers: waiting, and continuing after an ERROR.

use std::panic::UnwindSafe;
use std::time::{Duration, Instant};

use biha_core::Diagnostic;
use pgrx::pg_sys::panic::CaughtError;
use pgrx::{PgTryBuilder, pg_sys};

/// Waits until this process's latch is set or `timeout` (rounded up to ms) has passed, and resets the latch. Ends the
/// process if the postmaster has died. Only for the main thread.
pub fn latch(timeout: Duration) {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_EXIT_ON_PM_DEATH;
    let ms = timeout.as_micros().div_ceil(1000).try_into().unwrap_or(i64::MAX);
    // SAFETY: every process of the server has a latch of its own, to which MyLatch points.
    unsafe {
        pg_sys::WaitLatch(pg_sys::MyLatch, events as i32, ms, pg_sys::PG_WAIT_EXTENSION);
        pg_sys::ResetLatch(pg_sys::MyLatch);
    }
}

/// Waits until this process's latch is set or `timeout` has passed, and leaves the latch set, for a loop of PostgreSQL's that
/// resets it before it checks what has happened.
pub fn latch_left_set(timeout: Duration) {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_EXIT_ON_PM_DEATH;
    let ms = timeout.as_millis().try_into().unwrap_or(i64::MAX);
    // SAFETY: as in `latch`.
    unsafe { pg_sys::WaitLatch(pg_sys::MyLatch, events as i32, ms, pg_sys::PG_WAIT_EXTENSION) };
}

/// Checks a condition once a millisecond until it holds or `limit` has passed. Returns whether it holds.
pub fn until(limit: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + limit;
    loop {
        if holds() {
            return true;
        }
        if Instant::now() >= end {
            return false;
        }
        latch(Duration::from_millis(1));
    }
}

/// Runs something that may raise an ERROR, in a worker without a transaction. After an ERROR this releases all that may
/// be left behind, as PostgreSQL's auxiliary processes do it, and returns the ERROR's text.
pub fn caught<R>(work: impl FnOnce() -> Result<R, Diagnostic> + UnwindSafe) -> Result<R, Diagnostic> {
    PgTryBuilder::new(work)
        .catch_others(|cause| match cause {
            CaughtError::PostgresError(report) | CaughtError::ErrorReport(report) => {
                clean_up();
                Err(report.message().into())
            }
            panic => panic.rethrow(),
        })
        .execute()
}

fn clean_up() {
    // SAFETY: this process has no transaction and no resource owner. These are the calls with which the error handlers
    // of `CheckpointerMain` and `WalWriterMain` release what biha's workers use, too.
    unsafe {
        pg_sys::LWLockReleaseAll();
        pg_sys::ConditionVariableCancelSleep();
        pg_sys::AtEOXact_Files(false);
        pg_sys::AtEOXact_HashTables(false);
    }
    release_held_slot();
}

/// Releases the slot that this process had acquired when an ERROR was raised, if any.
fn release_held_slot() {
    // SAFETY: MyReplicationSlot is a variable of this process: the slot that it has acquired, or null.
    unsafe {
        if !pg_sys::MyReplicationSlot.is_null() {
            pg_sys::ReplicationSlotRelease();
        }
    }
}

/// Whether this worker was told to end (SIGTERM).
pub fn stop_requested() -> bool {
    // SAFETY: only this process's signal handler writes this variable, so it is read as volatile.
    unsafe { (&raw const pg_sys::ShutdownRequestPending).read_volatile() != 0 }
}
