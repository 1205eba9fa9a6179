//! Orders to the server: compares what it should be doing with the last order.

use std::mem::discriminant;

use crate::event::EventKind;
use crate::hardstate::{NodeErrorKind, PromotionIntent, RepairFailure, RewindState, TimelineEntry};
use crate::step::{Order, OrderId, OrderResult, Output};
use crate::{Lsn, Position, Timeline};

use super::{Node, Role, Wal};

impl Node {
    /// Gives the next order, if one is needed. This is the last act of every step, and no other code gives
    /// orders.
    pub(super) fn drive(&mut self) {
        if self.restarting || self.orders.pause_end(self.now).is_some() {
            return;
        }
        if self.orders.outstanding().is_some_and(|order| !order.may_be_replaced()) {
            return;
        }
        let Some(wanted) = self.wanted_order() else { return };
        let is_in_progress =
            self.orders.outstanding().is_some_and(|order| discriminant(order) == discriminant(&wanted));
        if !is_in_progress {
            self.issue_order(wanted);
        }
    }

    fn wanted_order(&mut self) -> Option<Order> {
        if let Some(order) = self.requested_reclone_order().or_else(|| self.stall_order()) {
            return Some(order);
        }
        // Before replay has begun, nothing is known about the server. It need not be consistent yet: a node
        // that was rewound becomes consistent only through the WAL that it receives next.
        if !self.stores_wal() || !self.server.in_production && self.server.position_hint.is_none() {
            return None;
        }
        if matches!(self.role, Role::Leader(_)) {
            return self.leader_order();
        }
        if self.server.in_production {
            // A leadership never continues in another incarnation, and a demoted leader must become a
            // standby. Both need a restart.
            return Some(Order::Restart { rewind: None, drain: false });
        }
        if self.wal == Wal::Unknown || self.server.has_archived_wal {
            return Some(Order::StopReceiving);
        }
        // Never stream again from the leader of a lower term. It could have commits acknowledged by this node
        // that the next leader lacks.
        if matches!(self.wal, Wal::Receiving { term, .. } if term < self.hard.term) {
            return Some(Order::StopReceiving);
        }
        // After a failed order this node refuses pre-votes until another one succeeds, and a candidate may have no other to give.
        let has_failed = self.orders.has_last_failed();
        if has_failed && matches!(self.role, Role::Candidate(_)) && !matches!(self.wal, Wal::Stopped { .. }) {
            return Some(Order::StopReceiving);
        }
        if self.wal == Wal::Fetching {
            let goes_on = matches!(&self.role, Role::Candidate(candidate) if candidate.is_in_pre_vote());
            return (!goes_on).then_some(Order::StopReceiving);
        }
        let receiving = matches!(self.wal, Wal::Receiving { .. });
        let must_stop = match &self.role {
            Role::Follower(follower) => follower.pending_vote.is_some() || follower.must_read_position,
            Role::Candidate(candidate) => candidate.must_stop_receiving(),
            Role::Leader(_) => false,
        };
        if receiving && (must_stop || self.hard.error.is_some()) {
            return Some(Order::StopReceiving);
        }
        if matches!(self.role, Role::Follower(_)) { self.follow_order() } else { self.fetch_order() }
    }

    /// The server is out of recovery although this node was not elected: somebody promoted it by hand. That is
    /// recorded.
    pub(super) fn record_unelected_promotion(&mut self) {
        let Some(position) = self.server.position_hint else { return };
        match self.hard.record_unelected_promotion(position) {
            Ok(false) => {}
            Ok(true) => {
                self.known_terms.note_timeline(position.timeline);
                self.record_event(
                    EventKind::Demoted,
                    "the server was promoted without an election",
                    Vec::new(),
                );
                self.persist();
            }
            Err(text) => self.enter_node_error(NodeErrorKind::TimelineConflict, text.into()),
        }
    }

    fn issue_order(&mut self, order: Order) {
        match &order {
            // Recorded at once, because WAL may arrive from the moment the order is given.
            Order::Follow { leader } => {
                self.stream.note_new_stream();
                self.wal = Wal::Receiving {
                    leader: *leader,
                    term: self.hard.term,
                    advanced_at: self.now,
                    last_hint: self.server.position_hint,
                    failed: false,
                };
            }
            Order::Fetch { .. } => self.on_fetch_started(),
            Order::Restart { .. } | Order::SealAndRestart | Order::Reclone { .. } | Order::InstallRestore => {
                self.restarting = true
            }
            Order::Promote { timeline, first_placeholder, .. } => {
                self.hard.promotion =
                    Some(PromotionIntent { timeline: *timeline, first_placeholder: *first_placeholder });
                // Recorded before the promotion begins. Even if it fails, no other leader may open a timeline
                // of this number.
                let fork = self.position().map_or(Lsn(0), |p| p.lsn);
                let entry = TimelineEntry { term: self.hard.term, leader: self.hard.node, fork };
                self.hard.timelines.insert(*timeline, entry);
                self.persist();
            }
            _ => {}
        }
        let id = self.orders.issue(order.clone(), self.now);
        self.outputs.push(Output::Order(id, order));
    }

    pub(super) fn on_done(&mut self, id: OrderId, result: OrderResult) {
        let Some(order) = self.orders.finish(id, &result) else { return };
        match (order, result) {
            (
                Order::StopReceiving | Order::AwaitEnd | Order::AwaitSealedEnd(_) | Order::Fetch { .. },
                OrderResult::Stopped { position, complete, max_timeline, history },
            ) => {
                self.elected_end = self.find_elected_end(&history);
                self.on_receiver_stopped(position, complete, max_timeline);
            }
            (Order::Promote { .. }, OrderResult::Promoted { history }) => self.on_promoted(history),
            (Order::Promote { .. }, OrderResult::Failed(text)) => self.on_promotion_failed(&text),
            (Order::PrepareHandover { .. }, OrderResult::Done) => self.on_handover_prepared(),
            (Order::PrepareHandover { .. }, OrderResult::Failed(text)) => self.cancel_handover(&text),
            (Order::Follow { leader }, OrderResult::Done) => {
                self.record_event(EventKind::Follow, &format!("follows node {leader}"), Vec::new());
            }
            (order, OrderResult::Failed(text)) => self.on_order_failed(&order, &text),
            // EndWalsenders needs no answer. Any other combination would be an error of the agent, and is
            // ignored.
            (_, _) => {}
        }
    }

    fn on_order_failed(&mut self, order: &Order, text: &str) {
        if matches!(order, Order::Restart { .. } | Order::SealAndRestart | Order::InstallRestore) {
            self.restarting = false;
            if matches!(self.role, Role::Leader(_)) {
                self.cancel_handover(text);
            }
            // The rewind has not begun, so the data directory is intact. This node may be needed for a
            // quorum.
            if matches!(self.hard.rewind, RewindState::Requested(_)) {
                self.hard.rewind = RewindState::None;
                self.persist();
            }
        }
        if matches!(order, Order::Reclone { .. }) {
            self.restarting = false;
            let (kind, said) =
                self.reclone_failed(&RepairFailure { text: text.to_owned(), transient: false });
            self.record_event(kind, &said, Vec::new());
            self.persist();
        }
        if matches!(order, Order::Fetch { .. }) {
            // WAL may still be arriving, so the position must be read again.
            self.wal = Wal::Unknown;
        }
        if matches!(order, Order::Follow { .. })
            && let Wal::Receiving { failed, .. } = &mut self.wal
        {
            *failed = true;
        }
        self.orders.pause_after_failure(self.now);
    }

    /// The receiver has stopped and the end of the WAL is known: elections that waited for it continue.
    fn on_receiver_stopped(&mut self, position: Position, complete: bool, max_timeline: Timeline) {
        let first = self.wal == Wal::Unknown;
        self.wal = Wal::Stopped { position };
        if let Role::Follower(follower) = &mut self.role {
            follower.must_read_position = false;
        }
        self.known_terms.note_timeline(max_timeline.max(position.timeline));
        self.on_fetch_ended(position);
        if first {
            self.check_first_position(position);
        }
        let ended = self.known_leader.as_ref().is_some_and(|known| {
            known.death.is_some_and(|d| d.clean) || known.heartbeat.handover.target == Some(self.hard.node)
        });
        let complete = complete || self.sealed_end() == Some(position);
        self.cast_pending_vote();
        if complete && ended && matches!(self.role, Role::Follower(_)) {
            self.on_stream_ended();
        }
        self.repeat_outdated_pre_vote();
        self.start_vote();
    }

    /// Checks at the first reading after a start that the WAL is as long as recorded. If it is shorter,
    /// flushed WAL was lost.
    fn check_first_position(&mut self, position: Position) {
        self.report_lost_wal(position);
        if let Some(bound) = self.hard.lower_bound
            && position < bound
        {
            let text = format!("the WAL ends at {position}, but this node had flushed {bound}");
            self.enter_node_error(NodeErrorKind::WalShorter, text);
        }
        if matches!(self.role, Role::Follower(_)) {
            self.schedule_candidacy();
        }
    }
}
