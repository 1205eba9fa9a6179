//! Slows this session by the WAL that it has written, while `max_replay_lag` limits the writers.
//!
//! A session waits before a statement that writes, and before its commit. Waiting only afterwards would miss clients that connect for each
//! statement, and behind a pooler it would delay another client.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use biha_core::{Millis, Turn, WalRate};
use pgrx::pg_guard;

use super::hold;
use crate::board;
use crate::pg::{clock, process, wait, xact};

/// The longest single wait.
const MAX_WAIT: Millis = 30_000;
/// A waiting session checks this often whether the limit still applies.
const POLL_INTERVAL: Millis = 50;

/// The value of [`xact::wal_bytes`] up to which this session owes no wait.
static ACCOUNTED: AtomicU64 = AtomicU64::new(0);

/// Waits if writers are limited. An interrupt raises an ERROR, which may jump over the caller: it needs no pgrx error boundary.
#[inline]
pub fn pace() {
    if board::gate().write_rate.load(Relaxed) == 0 {
        ACCOUNTED.store(xact::wal_bytes(), Relaxed);
    } else {
        take_turns();
    }
}

/// The present limit. A switchover waits for the open transactions, so they must not wait then.
fn limit() -> Option<WalRate> {
    let gate = board::gate();
    WalRate::new(gate.write_rate.load(Relaxed)).filter(|_| gate.seems_open() && !board::hold().is_on())
}

/// The bytes of one turn, if this session owes that many.
fn owed_turn() -> Option<u64> {
    limit().map(Turn::bytes).filter(|bytes| ACCOUNTED.load(Relaxed) + bytes <= xact::wal_bytes())
}

#[pg_guard]
extern "C-unwind" fn take_turns() {
    // A transaction that blocks readers leaves its wait to the session's next transaction.
    if owed_turn().is_none()
        || process::is_maintenance_worker()
        || hold::is_administrative()
        || xact::blocks_readers()
    {
        return;
    }
    let (commits, start) = (board::commits(), clock::boottime());
    let deadline = start + allowed_wait();
    while let Some(bytes) = owed_turn().filter(|_| clock::boottime() < deadline) {
        let now = clock::boottime();
        let next = |end| Turn { end }.next(now).end;
        // A turn that this session could not await would only delay the other sessions.
        let taken = commits
            .last_turn
            .fetch_update(Relaxed, Relaxed, |last| Some(next(last)).filter(|end| *end <= deadline));
        let Ok(last) = taken else { break };
        ACCOUNTED.fetch_add(bytes, Relaxed);
        while let (Some(remaining @ 1..), Some(_)) = (next(last).checked_sub(clock::boottime()), limit()) {
            wait::latch(Duration::from_millis(remaining.min(POLL_INTERVAL)));
            pgrx::check_for_interrupts!();
        }
        commits.throttled_ms.fetch_add(clock::boottime() - now, Relaxed);
    }
    // Otherwise each statement after a huge statement would wait as long again, and so would its commit, which holds locks.
    if owed_turn().is_some() {
        ACCOUNTED.store(xact::wal_bytes(), Relaxed);
    }
    // The latch was reset here. Whoever set it may have meant PostgreSQL's own code.
    process::set_latch(process::my_latch());
}

/// How long this session may wait now. The second half of a timeout is left to the work, so that a wait rarely fails a statement.
fn allowed_wait() -> Millis {
    xact::time_until_half_timeout().map_or(MAX_WAIT, |time| time.min(MAX_WAIT))
}
