//! The consequences of the comparison that follows a repair. Until it has passed, the node's WAL is trusted but its data files are not.
//! `election/last_resort.rs` has the rules for elections.

use std::collections::BTreeSet;

use crate::{EventKind, NodeId, RepairCheck};

use super::{Node, Role};

/// Reasons that contain changing figures must not displace the other events of the history.
const MAX_RECORDED_POSTPONEMENTS: usize = 16;

impl Node {
    /// Is this member's last repair not verified, as far as this node knows?
    pub(super) fn is_unverified(&self, id: NodeId) -> bool {
        if id != self.hard.node {
            return self.peers.get(&id).is_some_and(|peer| peer.is_unverified);
        }
        self.repair_check.is_unverified()
            || self.hard.error.as_ref().is_some_and(|error| error.kind.is_difference())
    }

    /// The members whose verification is pending or has failed, as far as this node knows.
    pub fn unverified_members(&self) -> BTreeSet<NodeId> {
        self.config.members.keys().copied().filter(|id| self.is_unverified(*id)).collect()
    }

    pub(super) fn on_repair_check(&mut self, check: RepairCheck) {
        if std::mem::replace(&mut self.repair_check, check.clone()) == check {
            return;
        }
        match check {
            RepairCheck::NotNeeded | RepairCheck::Pending => {}
            RepairCheck::Postponed(reason) => {
                let recorded = &mut self.recorded_postponements;
                if recorded.len() < MAX_RECORDED_POSTPONEMENTS && recorded.insert(reason.clone()) {
                    self.record_verification(&format!("the repair is not verified: {reason}"));
                }
            }
            RepairCheck::Passed(scope) => {
                self.record_verification(&format!("the repair is verified: {scope}"))
            }
            RepairCheck::Failed(difference) | RepairCheck::Undecided(difference)
                if matches!(self.role, Role::Leader(_)) =>
            {
                self.record_verification(&failure(&difference));
            }
            RepairCheck::Failed(_) | RepairCheck::Undecided(_) => self.enter_verification_error(),
        }
        // A switchover may be waiting for this result.
        self.acknowledge_again();
    }

    /// Does this node follow a leader although its data is known to differ? Without a leader an operator may reset the error, because
    /// this node may be the only one left.
    pub(super) fn follows_with_different_data(&self) -> bool {
        self.repair_check.difference().is_some() && self.heard_leader().is_some()
    }

    pub(super) fn tick_repair_check(&mut self) {
        if self.follows_with_different_data() {
            self.enter_verification_error();
        }
    }

    /// Any other error stays in place, because it also keeps the node from voting.
    fn enter_verification_error(&mut self) {
        let (Some((kind, difference)), None) = (self.repair_check.difference(), &self.hard.error) else {
            return;
        };
        self.enter_node_error(kind, failure(difference));
        if matches!(self.role, Role::Candidate(_)) {
            self.become_follower();
        }
    }

    /// Called when this node begins to accept writes.
    pub(super) fn record_unverified_leader(&mut self) {
        let me = self.hard.node;
        if self.is_unverified(me) {
            self.record_verification(&format!(
                "an unverified node leads: the last repair of node {me} is not verified"
            ));
        }
    }

    fn record_verification(&mut self, text: &str) {
        self.record_event(EventKind::Repair, text, Vec::new());
    }
}

fn failure(difference: &str) -> String {
    format!("the verification of the repair failed: {difference}")
}
