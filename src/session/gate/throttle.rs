//! Slows this session by the WAL that it has written, while `max_replay_lag` limits the writers.
//!
//! A session waits before a statement that writes, and before its commit. Waiting only afterwards would miss clients that connect for each
//! statement, and behind a pooler it would delay another client.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use biha_core::{Lsn, Millis, Turn, WalRate};
use pgrx::pg_guard;

use super::hold;
use crate::board;
use crate::pg::processes::wait;
use crate::pg::{clock, process, xact};

/// The longest single wait.
const MAX_WAIT: Millis = 30_000;
/// A waiting session checks this often whether the limit still applies.
const POLL_INTERVAL: Millis = 50;

/// The WAL for which a session has yet to wait. The amounts are values of [`xact::wal_bytes`].
struct Debt {
    /// The session owes no wait up to this amount.
    accounted: AtomicU64,
    /// The amount at the previous call of [`Self::update`], and the position at which that WAL ends.
    previous: (AtomicU64, AtomicU64),
}

static DEBT: Debt = Debt::new();

impl Debt {
    const fn new() -> Debt {
        Debt { accounted: AtomicU64::new(0), previous: (AtomicU64::new(0), AtomicU64::new(0)) }
    }

    /// Cancels the debt for WAL that is replayed, and so delays no failover. The session has `written` so many bytes up to `end`.
    /// The previous values count too, because otherwise one new record would make all old WAL seem recent.
    fn update(&self, written: u64, end: Lsn, replayed: Lsn) {
        let previous = (self.previous.0.swap(written, Relaxed), self.previous.1.swap(end.0, Relaxed));
        for (written, end) in [previous, (written, end.0)] {
            self.accounted.fetch_max(written.saturating_sub(end.saturating_sub(replayed.0)), Relaxed);
        }
    }
}

/// Updates this session's debt, and returns whether writers are limited. It is also called at the end of each transaction, because
/// readers and rollbacks write WAL too. It raises no ERROR.
#[inline]
pub fn update_debt() -> bool {
    let gate = board::gate();
    let is_limited = gate.write_rate.load(Relaxed) != 0;
    if is_limited {
        DEBT.update(xact::wal_bytes(), xact::last_record(), Lsn(gate.replayed.load(Relaxed)));
    } else {
        DEBT.accounted.store(xact::wal_bytes(), Relaxed);
    }
    is_limited
}

/// Waits if writers are limited. An interrupt raises an ERROR, which may jump over the caller: it needs no pgrx error boundary.
#[inline]
pub fn pace() {
    if update_debt() {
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
    limit().map(Turn::bytes).filter(|bytes| DEBT.accounted.load(Relaxed) + bytes <= xact::wal_bytes())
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
            .try_update(Relaxed, Relaxed, |last| Some(next(last)).filter(|end| *end <= deadline));
        let Ok(last) = taken else { break };
        DEBT.accounted.fetch_add(bytes, Relaxed);
        while let (Some(remaining @ 1..), Some(_)) = (next(last).checked_sub(clock::boottime()), limit()) {
            wait::latch(Duration::from_millis(remaining.min(POLL_INTERVAL)));
            pgrx::check_for_interrupts();
        }
        commits.throttled_ms.fetch_add(clock::boottime() - now, Relaxed);
    }
    // Otherwise each statement after a huge statement would wait as long again, and so would its commit, which holds locks.
    if owed_turn().is_some() {
        DEBT.accounted.store(xact::wal_bytes(), Relaxed);
    }
    // The latch was reset here. Whoever set it may have meant PostgreSQL's own code.
    process::set_latch(process::my_latch());
}

/// How long this session may wait now. The second half of a timeout is left to the work, so that a wait rarely fails a statement.
fn allowed_wait() -> Millis {
    xact::time_until_half_timeout().map_or(MAX_WAIT, |time| time.min(MAX_WAIT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unreplayed_wal_is_owed() {
        let debt = Debt::new();
        let owed = |written, end, replayed| {
            debt.update(written, Lsn(end), Lsn(replayed));
            written - debt.accounted.load(Relaxed)
        };
        assert_eq!(owed(500, 2000, 1000), 500);
        assert_eq!(owed(500, 2000, 1800), 200, "a part is replayed");
        assert_eq!(owed(510, 9000, 2000), 10, "a new record follows the replayed WAL");
        assert_eq!(owed(510, 9000, 0), 10, "the fastest follower is gone");
    }
}
