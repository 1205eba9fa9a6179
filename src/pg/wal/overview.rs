//! What monitoring wants to know of the server: from shared memory alone, without a file and without a database.

use biha_core::wal::Flushed;
use biha_core::{Lsn, Position};
use pgrx::pg_sys;

use super::walreceiver;
use crate::pg::{recovery, xlog};

/// The server, as it was a moment ago.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Overview {
    /// It replays WAL, of its leader or after a crash.
    pub in_recovery: bool,
    /// Sessions are let in, if only to read.
    pub accepts_sessions: bool,
    /// A WAL receiver streams.
    pub streaming: bool,
    /// Replay was paused by an operator.
    pub replay_paused: bool,
    /// End of the WAL that this server has written, or received and flushed.
    pub written: Option<Position>,
    /// End of the last record replayed, while in recovery.
    pub replayed: Option<Position>,
    /// End of the sender's WAL as it last said, while in recovery.
    pub sender_end: Option<Lsn>,
    /// When the last transaction replayed was committed at the leader: microseconds since 1970-01-01 UTC.
    pub replayed_commit: Option<i64>,
    /// When the server was started: microseconds since 1970-01-01 UTC.
    pub started: i64,
    /// `max_slot_wal_keep_size` in bytes; `None` is without a limit.
    pub slot_budget: Option<u64>,
    /// The same for the members' slots, which biha limits if that parameter is not set.
    pub member_slot_budget: Option<u64>,
}

/// Looks at the server now. Main thread only.
pub fn read() -> Overview {
    let in_recovery = recovery::in_progress();
    let replayed = recovery::replayed().filter(|_| in_recovery);
    // SAFETY: plain values of this process, set before it was forked or when the configuration is read.
    let (started, budget) = unsafe { (pg_sys::PgStartTime, pg_sys::max_slot_wal_keep_size_mb) };
    let slot_budget = u64::try_from(budget).ok().map(|mb| mb << 20);
    let common = Overview {
        in_recovery,
        accepts_sessions: recovery::accepts_sessions(),
        started: since_1970(started),
        slot_budget,
        member_slot_budget: slot_budget.or(xlog::member_wal_limit()),
        ..Overview::default()
    };
    if !in_recovery {
        let mut timeline = 0;
        // SAFETY: recovery has ended; reads shared memory.
        let lsn = unsafe { pg_sys::GetFlushRecPtr(&mut timeline) };
        return Overview { written: Some(Position { timeline, lsn: Lsn(lsn) }), ..common };
    }
    // SAFETY: both read shared memory under its spinlock.
    let (commit, pause) = unsafe { (pg_sys::GetLatestXTime(), pg_sys::GetRecoveryPauseState()) };
    let Flushed { timeline, lsn } = walreceiver::received();
    Overview {
        streaming: walreceiver::is_streaming(),
        replay_paused: pause != pg_sys::RecoveryPauseState::RECOVERY_NOT_PAUSED,
        written: (lsn.0 != 0).then_some(Position { timeline, lsn }).max(replayed),
        replayed,
        sender_end: walreceiver::sender_end(),
        replayed_commit: (commit != 0).then(|| since_1970(commit)),
        ..common
    }
}

/// PostgreSQL counts from the year 2000.
pub fn since_1970(time: pg_sys::TimestampTz) -> i64 {
    const DIFFERENCE: i64 = 946_684_800 * 1_000_000;
    time.saturating_add(DIFFERENCE)
}
