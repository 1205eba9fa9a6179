//! The consequences of the comparison that follows a repair. Until it has passed, the node's WAL is trusted but its data files are not.

use std::collections::BTreeSet;

use crate::hardstate::RewindState;
use crate::{EventKind, RepairCheck, Standing};

use super::{Node, Role};

/// Reasons that contain changing figures must not displace the other events of the history.
const MAX_RECORDED_POSTPONEMENTS: usize = 16;

/// The state of the comparison, as the agent has last reported it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RepairCheckState {
    latest: RepairCheck,
    /// The reasons for a postponed verification that the history has already.
    recorded_postponements: BTreeSet<String>,
}

impl RepairCheckState {
    pub fn new() -> RepairCheckState {
        RepairCheckState { latest: RepairCheck::NotNeeded, recorded_postponements: BTreeSet::new() }
    }

    pub fn latest(&self) -> &RepairCheck {
        &self.latest
    }

    /// Notes the reason, and returns whether the history should get an event for it.
    fn note_postponement(&mut self, reason: &str) -> bool {
        self.recorded_postponements.len() < MAX_RECORDED_POSTPONEMENTS
            && self.recorded_postponements.insert(reason.to_owned())
    }
}

impl Node {
    pub(super) fn on_repair_check(&mut self, check: RepairCheck) {
        if self.repair_check.latest == check {
            return;
        }
        self.repair_check.latest = check.clone();
        match check {
            RepairCheck::NotNeeded | RepairCheck::Pending => {}
            RepairCheck::Postponed(reason) => {
                if self.repair_check.note_postponement(&reason) {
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
        self.repair_check.latest().difference().is_some() && self.heard_leader().is_some()
    }

    pub(super) fn tick_repair_check(&mut self) {
        if self.follows_with_different_data() {
            self.enter_verification_error();
        }
    }

    /// Any other error stays in place, because it also keeps the node from voting.
    fn enter_verification_error(&mut self) {
        let (Some((kind, difference)), None) = (self.repair_check.latest().difference(), &self.hard.error)
        else {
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
