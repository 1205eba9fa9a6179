//! The order that the agent is to carry out, and the result that it reports to the controller.
//!
//! There is space for one order: a newer one takes the place of the one before, which the agent then gives up if it only
//! waits for something.

use biha_core::{Order, OrderId, OrderResult};
use pgrx::{PGRXSharedMemory, PgLwLock, pg_shmem_init};

use super::latches;
use super::shared::Encoded;

/// Room for a result, in bytes. The longest is that of a promotion, with a history of
/// [`biha_core::MAX_HISTORY`] timelines.
const RESULT_SIZE: usize = 16 * 1024;

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct OrderSlot {
    id: OrderId,
    order: Encoded<Order, 256>,
    /// The newest order that has a result.
    finished: OrderId,
    /// The order whose result is below; 0 once the controller has taken it.
    result_for: OrderId,
    result: Encoded<OrderResult, RESULT_SIZE>,
}

// SAFETY: there are only plain bytes.
unsafe impl PGRXSharedMemory for OrderSlot {}

// SAFETY: no other library uses this name.
static ORDER: PgLwLock<OrderSlot> = unsafe { PgLwLock::new(c"biha order") };

pub(super) fn register() {
    pg_shmem_init!(ORDER);
}

/// Gives the agent an order, in place of an older one. Called by the controller.
pub fn give(id: OrderId, order: &Order) {
    let encoded = Encoded::new(order);
    {
        let mut slot = ORDER.exclusive();
        slot.id = id;
        slot.order = encoded;
    }
    latches().wake_agent();
}

/// The current order, if it is newer than `done`. Called by the agent.
pub fn newer_than(done: OrderId) -> Option<(OrderId, Order)> {
    let (id, encoded) = {
        let slot = ORDER.share();
        (slot.id, slot.order)
    };
    if id <= done {
        return None;
    }
    encoded.decode().map(|order| (id, order))
}

/// Reports an order that a former agent did not finish as failed, and returns the number of the newest order given so
/// far. An agent that has just started must not carry that order out again: nobody knows how far the former one came.
pub fn fail_unfinished() -> OrderId {
    let (id, finished) = {
        let slot = ORDER.share();
        (slot.id, slot.finished)
    };
    if finished < id {
        report_result(id, &OrderResult::Failed("the agent was restarted meanwhile".to_owned()));
    }
    id
}

/// Whether an order waits for the agent. Long maintenance ends early then, because an election may depend on the order.
pub fn is_pending() -> bool {
    let slot = ORDER.share();
    slot.id > slot.finished
}

/// Whether a newer order than `id` has been given.
pub fn is_superseded(id: OrderId) -> bool {
    ORDER.share().id > id
}

/// Tells the controller the result of an order. Called by the agent. A result that does not fit is reported as a
/// failure, because the controller gives no further order before it has a result.
pub fn report_result(id: OrderId, result: &OrderResult) {
    let encoded = Encoded::new(result);
    {
        let mut slot = ORDER.exclusive();
        slot.finished = id;
        slot.result_for = id;
        slot.result = encoded;
    }
    latches().wake_controller();
}

/// The result of an order, if there is one that was not taken yet. Called by the controller.
pub fn take_result() -> Option<(OrderId, OrderResult)> {
    let (id, encoded) = {
        let mut slot = ORDER.exclusive();
        if slot.result_for == 0 {
            return None;
        }
        let taken = (slot.result_for, slot.result);
        slot.result_for = 0;
        taken
    };
    let too_long = || OrderResult::Failed("the agent's result was too long to be reported".to_owned());
    Some((id, encoded.decode().unwrap_or_else(too_long)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use biha_core::{HistoryEntry, Lsn, MAX_HISTORY, newest_timelines};

    use super::*;

    #[test]
    fn the_longest_history_fits() {
        let entry = |timeline: u32| HistoryEntry { timeline, fork: Lsn(u64::MAX) };
        let history = newest_timelines((1..=10 * MAX_HISTORY as u32).map(entry).collect());
        let result = OrderResult::Promoted { history };
        assert_eq!(Encoded::<_, RESULT_SIZE>::try_new(&result).unwrap().decode(), Some(result));
    }
}
