//! The waits for other nodes that PostgreSQL does not provide: for other sites, for `max_loss`, and for the second check of a commit.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use biha_core::Millis;

use super::{GateState, gate_state, synchronous};
use crate::board;
use crate::pg::processes::wait;
use crate::pg::{clock, process, xact};

/// The longest pause between two polls, in ms.
const MAX_BACKOFF: Millis = 20;
/// The poll interval is the elapsed time divided by this, so that a slow link needs few polls and little more than its round trip.
const BACKOFF_DIVISOR: Millis = 16;

fn backoff(waited: Millis) -> Millis {
    (waited / BACKOFF_DIVISOR).clamp(1, MAX_BACKOFF)
}

/// Before a commit: waits until the condition holds, or the gate is shut. An interrupt raises an ERROR.
pub fn before_commit(holds: impl Fn() -> bool) {
    let must_wait = || !holds() && gate_state(0) != GateState::Shut;
    if !must_wait() {
        return;
    }
    let begun = clock::boottime();
    while must_wait() {
        board::commits().note_wait(begun);
        wait::latch(Duration::from_millis(backoff(clock::boottime() - begun)));
        pgrx::check_for_interrupts();
    }
    // The latch was reset here. Whoever set it may have meant PostgreSQL's own code.
    process::set_latch(process::my_latch());
}

/// After a commit that has passed the gate under this incarnation: waits until the condition holds. False if the leadership ends first,
/// if the lease is not renewed within an election timeout, or if the session is told to end and has waited for as long. No interrupt is served.
pub fn after_commit(passed: u64, holds: impl Fn() -> bool) -> bool {
    let begun = clock::boottime();
    let mut open_at = begun;
    while !holds() {
        let now = clock::boottime();
        let timeout = Millis::from(board::gate().election_timeout.load(Relaxed));
        match gate_state(0) {
            GateState::Open(incarnation) if incarnation == passed => open_at = now,
            // A controller that hangs never shuts the gate.
            GateState::Expired if now < open_at + timeout => {}
            _ => return false,
        }
        if now >= begun + timeout && synchronous::is_told_to_end() {
            return false;
        }
        board::commits().note_wait(begun);
        xact::sleep(backoff(now - begun));
    }
    true
}
