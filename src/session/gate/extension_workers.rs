//! Makes the background workers of other extensions wait where a client would be refused.
//!
//! An error ends a worker, and many workers are never restarted. A worker cannot turn to another node either. If this node loses the
//! leadership, its server restarts, which ends the wait.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use biha_core::Millis;
use once_cell::sync::OnceCell;

use super::{GateState, drain, gate_state, synchronous};
use crate::board;
use crate::pg::processes::{postmaster, wait};
use crate::pg::{process, recovery, xact};

const POLL_INTERVAL: Millis = 20;

/// Tells whether the server is being shut down.
static IS_STOPPING: OnceCell<fn() -> bool> = OnceCell::new();

pub fn init(is_stopping: fn() -> bool) {
    IS_STOPPING.get_or_init(|| is_stopping);
}

/// A worker with its own handler for SIGTERM gets no interrupt at a shutdown, so the wait has to notice the shutdown itself.
fn may_wait() -> bool {
    process::is_extension_worker()
        && !recovery::in_progress()
        && IS_STOPPING.get().is_some_and(|is_stopping| !is_stopping())
        && !postmaster::has_died()
}

/// In place of a refusal: waits until the gate is open for another `reserve` ms. Returns false if this process must be refused. An
/// interrupt raises an ERROR.
pub fn await_open(reserve: Millis) -> bool {
    while may_wait() {
        if matches!(gate_state(reserve), GateState::Open(_)) && !drain::holds_back() {
            // The latch was reset here, but may have been set for the worker's own loop.
            process::set_latch(process::my_latch());
            return true;
        }
        wait::latch(Duration::from_millis(POLL_INTERVAL));
        pgrx::check_for_interrupts();
    }
    false
}

/// After a commit that has passed the gate under this incarnation and could not be confirmed: waits until the confirmation can be
/// tried again. Returns false if this process must end. No interrupt is served.
pub fn await_reopening(passed: u64) -> bool {
    while may_wait() && board::gate().incarnation.load(SeqCst) == passed && !synchronous::is_told_to_end() {
        xact::sleep(POLL_INTERVAL);
        if gate_state(0) == GateState::Open(passed) {
            return true;
        }
    }
    false
}
