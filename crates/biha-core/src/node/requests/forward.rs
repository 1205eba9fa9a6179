//! Forwarding of commands: a command that is given at another node is sent to the leader, and the leader's
//! answer comes back.

use crate::command::{Command, CommandError, CommandResult, RequestId};
use crate::message::{Message, NodeState};
use crate::step::Output;
use crate::{Millis, NodeId, Term};

use crate::node::origin::Origin;
use crate::node::{Node, Pending, PendingRequest, Role};

/// After this many ms without an answer, the user is told that the outcome is unknown.
const REQUEST_TIMEOUT: Millis = 15_000;
/// A leader may need long to prepare a switchover. It is asked again so often, in case it has not got the order.
const RESEND_INTERVAL: Millis = 5000;
/// How long to wait for the proof that a switchover was called off.
const CALL_OFF_TIMEOUT: Millis = 3000;
/// The most forwarded commands that may wait for an answer at the same time.
const MAX_WAITING: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(in crate::node) struct Forwarded {
    origin: Origin,
    command: Command,
    /// The leader, or the node that was to stand for election.
    to: NodeId,
    /// When the user is told that the outcome is not known.
    until: Millis,
    /// The leader was asked a second time. That it is busy means then that it carries out the command, or another one
    /// first.
    asked_again: bool,
    /// Only for a switchover that the leader has accepted: the new leader, and the term in which the
    /// switchover began. It is done when that node leads.
    new_leader: Option<(NodeId, Term)>,
    /// The user who calls off this switchover.
    called_off: Option<Origin>,
}

impl PendingRequest {
    fn forwarded(&self) -> Option<&Forwarded> {
        match &self.what {
            Pending::Forwarded(forwarded) => Some(forwarded),
            Pending::Target(_) => None,
        }
    }
}

impl Node {
    /// Sends a command to the leader, and keeps the request until its answer comes. If nobody leads, the node that an
    /// operator wants to lead gets the order to stand for election.
    pub(in crate::node) fn forward_command(&mut self, origin: Origin, command: Command) {
        let (to, command) = match (self.heard_leader(), command.new_leader()) {
            (Some(leader), _) => (Ok(leader), command),
            // An election has no transactions to drain.
            (None, Some(target)) => (self.who_shall_lead(target), Command::SetLeader(target)),
            (None, None) => (Err(CommandError::NoLeader), command),
        };
        let to = match to {
            Ok(to) if to == self.hard.node => {
                self.stand_by_order(origin);
                return;
            }
            Ok(to) => to,
            Err(error) => {
                self.reply(origin, Err(error));
                return;
            }
        };
        let Some(message) = message_to_leader(origin, command.clone()) else {
            self.reply(origin, Err(CommandError::NoLeader));
            return;
        };
        if self.pending_requests.len() >= MAX_WAITING {
            self.reply(origin, Err(CommandError::Busy));
            return;
        }
        self.send(to, message);
        let until = self.now + REQUEST_TIMEOUT;
        let deadline = if command.new_leader().is_some() { self.now + RESEND_INTERVAL } else { until };
        let forwarded =
            Forwarded { origin, command, to, until, asked_again: false, new_leader: None, called_off: None };
        self.pending_requests.push(PendingRequest { deadline, what: Pending::Forwarded(forwarded) });
    }

    /// `biha.set_leader()` has ended before its answer came. Its switchover must not happen later, or its user must know
    /// that it may: the answer is `Ok` if it is called off for certain.
    pub(in crate::node) fn cancel_request(&mut self, origin: Origin, ordered: RequestId) {
        if matches!(self.role, Role::Leader(_)) {
            let result = self.cancel_own_switchover(ordered);
            self.reply(origin, result);
            return;
        }
        let (now, leader) = (self.now, self.heard_leader());
        let user = Origin::User(self.hard.node, ordered);
        let is_it = |pending: &PendingRequest| pending.forwarded().is_some_and(|f| f.origin == user);
        let at = self.pending_requests.iter().position(is_it);
        let pending = at.and_then(|at| self.pending_requests.get_mut(at));
        if let Some(PendingRequest { deadline, what: Pending::Forwarded(forwarded) }) = pending
            && let Some(leader) = leader.filter(|leader| *leader == forwarded.to)
            && forwarded.new_leader.is_none()
        {
            forwarded.called_off = Some(origin);
            forwarded.until = now + CALL_OFF_TIMEOUT;
            *deadline = forwarded.until;
            // To say that it shall stay the leader is the way that the released format has.
            self.send(leader, Message::Forward { request: ordered, command: Command::SetLeader(leader) });
            return;
        }
        if let Some(at) = at {
            self.pending_requests.swap_remove(at);
        }
        let result = self.cancel_election(ordered);
        self.reply(origin, result);
    }

    pub(in crate::node) fn on_forward(&mut self, origin: Origin, command: Command) {
        if matches!(self.role, Role::Leader(_)) {
            self.execute(origin, command);
        } else if command.new_leader() == Some(self.hard.node) {
            self.stand_by_order(origin);
        } else {
            self.answer_request(origin, Err(CommandError::NoLeader));
        }
    }

    pub(in crate::node) fn on_forward_reply(&mut self, origin: Origin, result: CommandResult) {
        let (now, term) = (self.now, self.hard.term);
        let is_it = |pending: &PendingRequest| pending.forwarded().is_some_and(|f| f.origin == origin);
        let Some(at) = self.pending_requests.iter().position(is_it) else { return };
        let PendingRequest { deadline, what: Pending::Forwarded(forwarded) } = &mut self.pending_requests[at]
        else {
            return;
        };
        if forwarded.asked_again && result == Err(CommandError::Busy) {
            return;
        }
        if let Some(caller) = forwarded.called_off {
            // An error is the answer to the order itself: it is not carried out. Without one it may have been carried out
            // a moment before, or the leader is of a version that calls nothing off.
            let proven = matches!(&result, Err(error) if *error != CommandError::Unknown);
            self.pending_requests.swap_remove(at);
            self.reply(caller, if proven { Ok(()) } else { Err(CommandError::Unknown) });
            return;
        }
        if result.is_ok()
            && let Some(target) = forwarded.command.new_leader()
        {
            forwarded.new_leader = Some((target, term));
            forwarded.until = now + REQUEST_TIMEOUT;
            *deadline = forwarded.until;
            self.answer_switchovers();
            return;
        }
        self.pending_requests.swap_remove(at);
        self.reply(origin, result);
    }

    /// Answers the users who wait for a switchover, once another leader accepts writes.
    pub(in crate::node) fn answer_switchovers(&mut self) {
        let Some(leader) = self.writable_leader() else { return };
        let term = self.hard.term;
        let mut answers = Vec::new();
        self.pending_requests.retain(|pending| {
            let Some(forwarded) = pending.forwarded() else { return true };
            match forwarded.new_leader {
                Some((target, _)) if target == leader => {
                    answers.push((forwarded.origin, Ok(())));
                    false
                }
                Some((target, began)) if term > began => {
                    let text = format!("node {leader} became leader instead of node {target}");
                    answers.push((forwarded.origin, Err(CommandError::Failed(text))));
                    false
                }
                _ => true,
            }
        });
        for (origin, result) in answers {
            self.reply(origin, result);
        }
    }

    fn writable_leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Leader(leader) if leader.is_open() => Some(self.hard.node),
            _ => self
                .known_leader
                .as_ref()
                .filter(|known| known.heartbeat.state == NodeState::LeaderRw)
                .map(|known| known.id),
        }
    }

    pub(in crate::node) fn tick_requests(&mut self) {
        self.answer_switchovers();
        self.tick_awaited_target();
        let (now, leader) = (self.now, self.heard_leader());
        let (mut late, mut again) = (Vec::new(), Vec::new());
        self.pending_requests.retain_mut(|pending| {
            let PendingRequest { deadline, what: Pending::Forwarded(forwarded) } = pending else {
                return true;
            };
            if now < *deadline {
                return true;
            }
            // As long as the leader that was asked is there, its answer will come: it prepares the switchover. A node that was
            // to stand for election would take the same message for an order to stay the leader.
            if forwarded.command.new_leader().is_some_and(|target| target != forwarded.to)
                && leader == Some(forwarded.to)
                && forwarded.new_leader.is_none()
                && forwarded.called_off.is_none()
            {
                forwarded.asked_again = true;
                forwarded.until = now + REQUEST_TIMEOUT;
                *deadline = now + RESEND_INTERVAL;
                let message = message_to_leader(forwarded.origin, forwarded.command.clone());
                again.extend(message.map(|message| (forwarded.to, message)));
                return true;
            }
            *deadline = forwarded.until;
            let is_late = now >= forwarded.until;
            if is_late {
                late.push(forwarded.called_off.unwrap_or(forwarded.origin));
            }
            !is_late
        });
        for (leader, message) in again {
            self.send(leader, message);
        }
        for origin in late {
            self.reply(origin, Err(CommandError::Unknown));
        }
    }

    /// Sends the outcome of a command to the node at which it was given.
    pub(in crate::node) fn answer_request(&mut self, origin: Origin, result: CommandResult) {
        self.output_commit_rule();
        if origin.node() == self.hard.node {
            self.reply(origin, result);
            return;
        }
        let message = match origin {
            Origin::User(_, request) => Message::ForwardReply { request, result },
            Origin::OwnSetting(_) => Message::OwnSettingReply(result),
            Origin::Address(_) => Message::AddressReply(result),
            // It is always the leader's own command.
            Origin::VotingSite(_) => return,
        };
        self.send(origin.node(), message);
    }

    /// Delivers the outcome of a command that was given at this node.
    pub(in crate::node) fn reply(&mut self, origin: Origin, result: CommandResult) {
        match origin {
            Origin::User(_, request) => self.outputs.push(Output::Reply(request, result)),
            Origin::OwnSetting(_) => self.on_own_setting_answered(result),
            Origin::VotingSite(_) => self.on_votes_handed_over(result),
            // The address is announced again until the configuration has it.
            Origin::Address(_) => {}
        }
    }
}

/// The message that takes a command to the leader; `None` for the commands that only a leader gives, to itself.
fn message_to_leader(origin: Origin, command: Command) -> Option<Message> {
    match (origin, command) {
        (Origin::User(_, request), command) => Some(Message::Forward { request, command }),
        (Origin::OwnSetting(_), Command::SetMember(_, setting)) => Some(Message::OwnSetting(setting)),
        _ => None,
    }
}
