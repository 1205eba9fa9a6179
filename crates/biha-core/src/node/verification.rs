//! The consequences of the comparison that follows a repair. Until it has passed, the node's WAL is trusted but its data files are not.

use crate::hardstate::RewindState;
use crate::{EventKind, RepairCheck, Standing};

use super::{Node, Role};

/// Reasons that contain changing figures must not displace the other events of the history.
const MAX_RECORDED_POSTPONEMENTS: usize = 16;

impl Node {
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
        let text = failure(difference);
        // Damage before the point of consistency comes from what the cluster did during the copy, so another copy can succeed.
        if !self.server.consistent && self.hard.rewind == RewindState::Recloned(self.hard.term) {
            self.hard.rewind = RewindState::PutOff(self.hard.term);
        }
        self.enter_node_error(kind, text);
        if matches!(self.role, Role::Candidate(_)) {
            self.become_follower();
        }
    }

    /// Called when this node begins to accept writes.
    pub(super) fn record_unverified_leader(&mut self) {
        let me = self.hard.node;
        match self.standing(me) {
            Standing::Trusted => {}
            Standing::Pending => self.record_verification(&format!(
                "an unverified node leads: the last repair of node {me} is not verified"
            )),
            standing => {
                self.record_verification(&format!("a node in doubt leads: {}", standing.describe(me)))
            }
        }
    }

    fn record_verification(&mut self, text: &str) {
        self.record_event(EventKind::Repair, text, Vec::new());
    }
}

fn failure(difference: &str) -> String {
    format!("the verification of the repair failed: {difference}")
}
