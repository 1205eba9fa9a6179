//! Replays all WAL with which this node was elected, before its promotion is requested.
//!
//! After that request, PostgreSQL ends recovery at the first record that it cannot read, and does not look for newer timelines
//! (`WaitForWALToBecomeAvailable` in xlogrecovery.c). The commits in the remaining WAL would be lost without an error.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use biha_core::standby::Reason;
use biha_core::{Diagnostic, Position, Replay, failure};

use super::{force, raised_settings};
use crate::board;
use crate::pg::processes::wait;
use crate::pg::recovery;
use crate::pg::sessions::backends;

/// How long a promotion may take after the last progress of the replay.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a startup process that is woken repeatedly may fail to find the next record.
const UNREADABLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Bounds of the pause between two checks. It grows without progress, because the startup process logs each failed attempt.
const POLL_BOUNDS: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(100));

/// Waits until replay has reached `end`, or a record that cannot be read, and returns the replay position. No source of WAL may be
/// configured.
pub fn advance_to(end: Position, is_canceled: impl Fn() -> bool) -> Result<Position, Diagnostic> {
    let mut delay = None;
    let (mut last, mut progress, mut awaits_since) = (None, Instant::now(), None);
    loop {
        let replayed = recovery::replayed().ok_or("replay has not begun")?;
        if replayed >= end {
            return Ok(replayed);
        }
        if is_canceled() {
            return Err("another election has begun, or the server is being stopped".into());
        }
        if last.replace(replayed) != Some(replayed) {
            (progress, awaits_since) = (Instant::now(), None);
        }
        if progress.elapsed() > STALL_TIMEOUT {
            return Err(failure!("replay has stopped at {replayed}, before the end of the WAL at {end}"));
        }
        if recovery::awaits_wal() {
            if awaits_since.get_or_insert_with(Instant::now).elapsed() > UNREADABLE_TIMEOUT {
                return Ok(replayed);
            }
            recovery::wake();
        }
        crate::replay::may_lead()?;
        free_replay()?;
        if delay.is_none() {
            delay = recovery::in_apply_delay().map(SuspendedDelay::new);
        }
        let pause = progress.elapsed().clamp(POLL_BOUNDS.0, POLL_BOUNDS.1);
        wait::until(pause, || recovery::replayed() >= Some(end));
    }
}

/// Ends a pause and cancels conflicting queries, as the promotion would. Fails if that does not help.
fn free_replay() -> Result<(), Diagnostic> {
    const CAUSE: &str = "this node was elected";
    // Ending a pause for an insufficient setting would shut the server down, so the check must come after the pause was seen.
    let is_paused = recovery::activity() == Replay::Paused;
    raised_settings::check()?;
    if is_paused {
        force::resume_replay(Reason::Promotion, CAUSE)?;
    }
    force::unblock_startup(Reason::Promotion, CAUSE);
    Ok(())
}

/// While this value exists, the startup process ignores `recovery_min_apply_delay`, as it would after a request for promotion.
struct SuspendedDelay {
    startup_pid: i32,
}

impl SuspendedDelay {
    fn new(startup_pid: i32) -> Self {
        board::agent().suspends_apply_delay.store(true, SeqCst);
        backends::reload(startup_pid);
        SuspendedDelay { startup_pid }
    }
}

impl Drop for SuspendedDelay {
    fn drop(&mut self) {
        board::agent().suspends_apply_delay.store(false, SeqCst);
        backends::reload(self.startup_pid);
    }
}
