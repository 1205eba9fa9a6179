//! Lets a login wait for a promotion that is about to complete.
//!
//! A client that searches for the writable server would otherwise find none, and would report an error or pause before its next attempt.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use biha_core::Millis;

use crate::board;
use crate::pg::{clock, wait};

/// Logins wait until this many ms after the start of a promotion, so a long replay does not keep readers out.
const LIMIT: Millis = 500;
const POLL_INTERVAL: Duration = Duration::from_millis(3);

/// Called by the agent when this node has won an election.
pub fn note_promotion() {
    board::gate().logins_wait_until.store(clock::boottime() + LIMIT, SeqCst);
}

/// Waits until the gate opens, if a promotion has just begun. An interrupt ends the session.
pub fn await_promotion() {
    let gate = board::gate();
    while !gate.seems_open() && clock::boottime() < gate.logins_wait_until.load(SeqCst) {
        wait::latch(POLL_INTERVAL);
        pgrx::check_for_interrupts!();
    }
}
