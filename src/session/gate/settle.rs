//! For answers that rest on the WAL of this node, and must hold as long as an acknowledged commit does.

use std::time::Duration;

use super::{GateState, gate_state, max_loss, sites, synchronous, wait_until_open};
use crate::pg::processes::wait;
use crate::pg::xlog;

/// Pause between two polls of the standbys.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Waits until this node may confirm commits, if that may come soon. False if it may not. An interrupt raises an ERROR.
pub fn await_open() -> bool {
    wait_until_open(0).is_some()
}

/// Waits until all WAL that this server has written by now is as safe as an acknowledged commit. False if this node may not
/// confirm commits. An interrupt raises an ERROR.
///
/// The caller's own commit would wait for the same, if it wrote something. But a client sees the rows of a query before the
/// commit, and there may be many statements in between. And PostgreSQL's wait for standbys, which a commit makes, cannot fail:
/// if it is cancelled, it says that the transaction is committed.
pub fn settle() -> bool {
    let Some(incarnation) = wait_until_open(0) else { return false };
    let end = xlog::flush();
    loop {
        let state = gate_state(0);
        if state == GateState::Open(incarnation)
            && max_loss::acknowledges(end)
            && synchronous::is_on_configured_standbys(end)
            && sites::have(end)
        {
            return true;
        }
        if state != GateState::Open(incarnation) && state != GateState::Expired {
            return false;
        }
        wait::latch(POLL_INTERVAL);
        pgrx::check_for_interrupts();
    }
}
