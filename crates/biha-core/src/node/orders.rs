//! The orders that the agent has been given.
//!
//! The agent executes one order at a time. A new order may replace only an order that can be interrupted safely, and the result of a replaced order is
//! ignored. `drive.rs` decides which order is needed.

use crate::step::{Order, OrderId, OrderResult};
use crate::{Incarnation, Millis};

/// After an order other than a promotion or the preparation of a hand-over has failed, no other order is given for so many ms.
const PAUSE_AFTER_FAILURE: Millis = 1000;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Orders {
    /// The order whose result has not arrived yet.
    outstanding: Option<(OrderId, Order)>,
    next_id: OrderId,
    paused_until: Millis,
    agent_busy_since: Option<Millis>,
}

impl Orders {
    /// The agent may still execute an order of an earlier incarnation, so each incarnation has its own range of IDs.
    pub(super) fn new(incarnation: Incarnation) -> Orders {
        Orders {
            outstanding: None,
            next_id: (incarnation.0 << 32) + 1,
            paused_until: 0,
            agent_busy_since: None,
        }
    }

    /// The order whose result has not arrived yet.
    pub(super) fn outstanding(&self) -> Option<&Order> {
        self.outstanding.as_ref().map(|(_, order)| order)
    }

    /// The end of the pause after a failure; `None` if there is no pause now.
    pub(super) fn pause_end(&self, now: Millis) -> Option<Millis> {
        (now < self.paused_until).then_some(self.paused_until)
    }

    /// Since when the agent has had orders to execute, and has not succeeded with any. Orders that only wait do not count.
    pub(super) fn agent_busy_since(&self) -> Option<Millis> {
        self.agent_busy_since
    }

    /// Whether the last order has failed, and no further order has been given.
    pub(super) fn has_last_failed(&self) -> bool {
        self.outstanding.is_none() && self.agent_busy_since.is_some()
    }

    /// Records that this order is given now, and returns its ID.
    pub(super) fn issue(&mut self, order: Order, now: Millis) -> OrderId {
        let id = self.next_id;
        self.next_id += 1;
        if !order.may_be_replaced() {
            self.agent_busy_since.get_or_insert(now);
        }
        self.outstanding = Some((id, order));
        id
    }

    /// Returns the order that has this result; `None` if that order has been replaced or withdrawn.
    pub(super) fn finish(&mut self, id: OrderId, result: &OrderResult) -> Option<Order> {
        let (_, order) = self.outstanding.take_if(|(outstanding, _)| *outstanding == id)?;
        if !matches!(result, OrderResult::Failed(_)) {
            self.agent_busy_since = None;
        }
        Some(order)
    }

    pub(super) fn pause_after_failure(&mut self, now: Millis) {
        self.paused_until = now + PAUSE_AFTER_FAILURE;
    }

    /// Stops waiting for the preparation of a hand-over, if that is the outstanding order.
    pub(super) fn withdraw_handover_preparation(&mut self) {
        self.outstanding.take_if(|(_, order)| matches!(order, Order::PrepareHandover { .. }));
    }
}
