//! Lets a login on a follower wait briefly for the next leader.
//!
//! A client that tries each host for a writable server would otherwise find none, and would report an error or pause before its next
//! attempt. Repeated attempts would also take CPU time from the election and the promotion.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use biha_core::{Millis, NodeId};

use crate::board;
use crate::pg::clock;
use crate::pg::processes::wait;

/// Logins wait for at most this many ms after the leader's loss or this node's election, so a missing quorum or a long replay does not
/// keep readers out.
const LIMIT: Millis = 500;
const POLL_INTERVAL: Duration = Duration::from_millis(3);

/// Called by the controller of node `own` when the known leader has changed.
pub fn note_leader_change(own: NodeId, old: Option<NodeId>, new: Option<NodeId>) {
    let may_lead_soon = old != Some(own) && new.is_none_or(|new| new == own);
    board::gate().logins_wait_until.store(if may_lead_soon { clock::boottime() + LIMIT } else { 0 }, SeqCst);
}

/// During a change of leader, waits until another node is elected or this node accepts writes. An interrupt ends the session.
pub fn await_leader() {
    let (gate, end) = (board::gate(), clock::boottime() + LIMIT);
    while !gate.seems_open() && clock::boottime() < gate.logins_wait_until.load(SeqCst).min(end) {
        wait::latch(POLL_INTERVAL);
        pgrx::check_for_interrupts();
    }
}
