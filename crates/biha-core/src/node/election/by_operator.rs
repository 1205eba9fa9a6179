//! `biha.set_leader()` where nobody leads: the chosen node stands for election at once. All rules of votes apply, so it
//! wins only if a quorum agrees, and if no voter that takes part has WAL that it lacks.

use std::collections::BTreeMap;

use crate::command::{CommandError, CommandResult, RequestId};
use crate::config::{Member, Mode};
use crate::message::Refusal;
use crate::{Millis, NodeId};

use super::candidacy::{Candidacy, Cause};
use crate::node::membership::config_checks::not_a_member;
use crate::node::origin::Origin;
use crate::node::{Node, Role, invalid};

/// After this many ms at the latest the user is told why the node does not lead. That is sooner than the node gives up
/// at which the command was given.
const LONGEST: Millis = 12_000;
/// How long an election may take, in ms, besides the promises that voters have given to the last leader.
const ELECTION: Millis = 1000;

/// An operator's order that this node shall lead.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(in crate::node) struct ElectionOrder {
    origin: Origin,
    given_at: Millis,
    /// When the user is told that the node was not elected.
    pub deadline: Millis,
    /// What the voters have answered last: why they refuse, or `None` if they agree.
    pub answers: BTreeMap<NodeId, Option<Refusal>>,
}

impl Node {
    /// The node that an operator wants to lead, if it can be asked.
    pub(in crate::node) fn who_shall_lead(&self, target: NodeId) -> Result<NodeId, CommandError> {
        if !self.config.members.contains_key(&target) {
            return Err(not_a_member(target));
        }
        // Outside of service mode, nodes that wait for their turn to stand for election say nothing.
        let is_there = match self.in_service_mode() {
            true => self.view().members.iter().any(|member| member.id == target && member.online),
            false => {
                target == self.hard.node || self.peers.get(&target).is_some_and(|peer| !peer.disconnected)
            }
        };
        if !is_there {
            let text = format!("node {} has no contact with a leader or with node {target}", self.hard.node);
            return Err(invalid(
                text,
                "Start its server, run the command on another node, or choose another target.",
            ));
        }
        Ok(target)
    }

    /// Stands for election because an operator has chosen this node.
    pub(in crate::node) fn stand_by_order(&mut self, origin: Origin) {
        if let Err(error) = self.can_stand_by_order() {
            self.answer_request(origin, Err(error));
            return;
        }
        let now = self.now;
        // A starting cluster waits for every position, and restarted voters keep the promises that they gave before.
        let begin = match self.last_leader {
            None => self.startup_wait_until(),
            Some(_) => self.silent_until,
        };
        let end = begin.max(now) + 2 * self.election_timeout() + ELECTION;
        let deadline = end.min(now + LONGEST);
        self.election_order =
            Some(ElectionOrder { origin, given_at: now, deadline, answers: BTreeMap::new() });
        match &mut self.role {
            Role::Follower(follower) => {
                let cause = follower.candidacy.map_or(Cause::Timeout, |candidacy| candidacy.cause);
                self.set_candidacy(Candidacy { at: now, cause });
            }
            Role::Candidate(candidate) => candidate.retry_at = candidate.retry_at.min(now + 1),
            Role::Leader(_) => {}
        }
    }

    /// Refuses the order where this node could not be elected, whatever the others say.
    fn can_stand_by_order(&self) -> Result<(), CommandError> {
        let me = self.hard.node;
        if let Some(leader) = self.heard_leader() {
            let text = format!("node {me} is in contact with a leader, node {leader}");
            return Err(invalid(
                text,
                "Run the command on the leader, or on a node that is in contact with it.",
            ));
        }
        if self.election_order.is_some() {
            return Err(CommandError::Busy);
        }
        if let Some(error) = &self.hard.error {
            return Err(invalid(
                format!("node {me} is in NODE_ERROR and cannot lead: {}", error.text),
                error.kind.remedy(),
            ));
        }
        let Some(member) = self.own_member() else { return Err(not_a_member(me)) };
        let (why, hint) = if member.mode != Mode::Regular {
            ("it is a referee", "A referee votes, but has no data to serve. Choose another node.".to_owned())
        } else if member.joining {
            let hint = "Start the last leader, or choose another node. If the other nodes with data are permanently lost, use \
                 biha.force_quorum().";
            ("it has not caught up since it was added or lost", hint.to_owned())
        } else if !member.can_vote {
            ("its can_vote is off", off("can_vote", me))
        } else if !member.can_be_leader {
            ("its can_be_leader is off", off("can_be_leader", me))
        } else {
            return Ok(());
        };
        Err(invalid(format!("node {me} cannot lead: {why}"), hint))
    }

    /// Tells the user why this node was not elected in time.
    pub(in crate::node) fn tick_election_order(&mut self) {
        let Some(order) = self.election_order.take_if(|order| self.now >= order.deadline) else { return };
        if matches!(self.role, Role::Leader(_)) {
            // It was elected, and does not accept writes yet. It may still do so.
            let end = order.given_at + LONGEST;
            if self.now < end {
                self.election_order = Some(ElectionOrder { deadline: end, ..order });
            } else {
                self.answer_request(order.origin, Err(CommandError::Unknown));
            }
            return;
        }
        let error = self.why_not_elected(&order);
        self.answer_request(order.origin, Err(error));
        // A vote that comes late must not make it the leader after all.
        if matches!(self.role, Role::Candidate(_)) {
            self.become_follower();
        }
    }

    /// Calls off the order to stand for election that a request at this node has given. `Ok` proves that this node is not
    /// elected because of it.
    pub(in crate::node) fn cancel_election(&mut self, ordered: RequestId) -> CommandResult {
        let own = Origin::User(self.hard.node, ordered);
        self.election_order.take_if(|order| order.origin == own).ok_or(CommandError::Unknown)?;
        if matches!(self.role, Role::Candidate(_)) {
            self.become_follower();
        }
        Ok(())
    }

    /// This node leads by the operator's order, and accepts writes.
    pub(in crate::node) fn on_order_fulfilled(&mut self) {
        if let Some(order) = self.election_order.take() {
            self.answer_request(order.origin, Ok(()));
        }
    }

    /// Another node leads, so the order to stand for election has failed.
    pub(in crate::node) fn on_leader_heard(&mut self, leader: NodeId) {
        if let Some(order) = self.election_order.take() {
            let text = format!("node {leader} became leader instead of node {}", self.hard.node);
            self.answer_request(order.origin, Err(CommandError::Failed(text)));
        }
    }

    /// The rule that stood against this node's election, and what to do.
    fn why_not_elected(&self, order: &ElectionOrder) -> CommandError {
        let me = self.hard.node;
        let not = |why: String, hint: String| invalid(format!("node {me} was not elected: {why}"), hint);
        let who = |is: fn(&Refusal) -> bool| {
            let refused = |(id, answer): (&NodeId, &Option<Refusal>)| answer.filter(is).map(|_| *id);
            order.answers.iter().find_map(refused)
        };
        if let Some(wal) = self.awaited_wal() {
            let start =
                if wal.needs_operator() { format!("Start node {}", wal.node) } else { "Wait".to_owned() };
            let hint = format!(
                "{start}, and nothing is lost. To elect a leader without that WAL: bihactl switchover --to {me} --force --reason \
                 'WHY', or biha.accept_loss() on node {me}."
            );
            return not(wal.awaited(), hint);
        }
        if let Some(id) = who(|refusal| matches!(refusal, Refusal::PositionBehind)) {
            let hint = match self.config.members.get(&id).is_some_and(Member::is_electable) {
                true => format!("Nothing is lost if that node leads: SELECT biha.set_leader({id})."),
                false => {
                    format!("That node cannot lead, so node {me} fetches its WAL. Try again in a moment.")
                }
            };
            return not(format!("node {id} has WAL that node {me} lacks"), hint);
        }
        if let Some(id) = who(|refusal| matches!(refusal, Refusal::LeaderAlive(_))) {
            let hint = format!("Run the command on node {id}. The leader then performs a switchover.");
            return not(format!("node {id} is in contact with a leader"), hint);
        }
        let answers = |id: &NodeId| *id == me || order.answers.contains_key(id);
        if !self.config.is_quorum(answers) {
            let silent = self.config.voters().filter(|id| !answers(id)).map(|id| id.to_string());
            let silent = silent.collect::<Vec<_>>().join(", ");
            return not(
                format!("it needs {} votes, and these nodes do not answer: {silent}", self.config.nquorum()),
                "Start their servers. If too many are permanently lost, use biha.force_quorum().".to_owned(),
            );
        }
        let refused = who(|_| true).unwrap_or(me);
        not(
            format!("node {refused} cannot vote for it now"),
            "Try again in a moment. The view biha.status_v shows the state of each node.".to_owned(),
        )
    }
}

/// What to do about a setting that keeps a node from leading. Only a leader can change it.
fn off(setting: &str, id: NodeId) -> String {
    format!(
        "SELECT biha.set_{setting}({id}, true) changes this once there is a leader. Make another node the leader \
         first, or start the last leader. If all electable nodes are permanently lost, use biha.force_quorum()."
    )
}
