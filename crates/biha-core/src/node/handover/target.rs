//! Before a hand-over the leader waits until the target has received and replayed nearly all WAL, because nobody can write while it
//! receives and replays the rest. It also waits for the target's copies of the replication slots, and for the verification of its last
//! repair. The leader accepts writes as long as it waits here.

use crate::command::CommandError;
use crate::message::Message;
use crate::{Drain, Lsn, NodeId, Standing, Use};

use super::readiness::{AwaitedTarget, Judgement, Obstacle};
use crate::node::origin::Origin;
use crate::node::{Node, Role};
use crate::node::{Pending, PendingRequest};

impl Node {
    /// Begins to wait for the target of a switchover.
    pub(super) fn await_target(&mut self, origin: Origin, target: NodeId, drain: Drain, failed_attempts: u8) {
        let now = self.now;
        let waiting = AwaitedTarget::new(origin, target, drain, now, failed_attempts);
        self.pending_requests.push(PendingRequest { deadline: now, what: Pending::Target(waiting) });
    }

    /// What the target's last acknowledgement shows against a switchover now.
    pub(super) fn obstacle_at_target(&self, target: NodeId) -> Option<Obstacle> {
        let Role::Leader(leader) = &self.role else { return None };
        let ack = leader.ack(target)?;
        // Writes are resumed after half an election timeout. The forecast may be wrong by a factor of two.
        if ack.backlog.forecast().is_none_or(|ms| ms > self.election_timeout() / 4) {
            return Some(Obstacle::Backlog(ack.backlog));
        }
        let data = match self.standing(target) {
            Standing::Pending => Some(Obstacle::Unverified),
            // An operator must be able to leave a leader that is at least as much in doubt.
            standing if !standing.allows(Use::Lead) && standing > self.standing(self.hard.node) => {
                Some(Obstacle::InDoubt(standing))
            }
            _ => None,
        };
        data.or(ack.lacks_slots.then_some(Obstacle::Slots)).filter(|_| !self.accepts_loss())
    }

    /// Why a switchover to this member would have to wait now, apart from its replay.
    pub(in crate::node) fn switchover_obstacle(&self, target: NodeId) -> Option<String> {
        self.obstacle_at_target(target).map(|obstacle| obstacle.describe(target))
    }

    /// Does a switchover wait for its target?
    pub(in crate::node) fn awaits_target(&self) -> bool {
        self.awaited_target().is_some()
    }

    fn awaited_target(&self) -> Option<&AwaitedTarget> {
        self.pending_requests.iter().find_map(|pending| match &pending.what {
            Pending::Target(awaited) => Some(awaited),
            Pending::Forwarded(_) => None,
        })
    }

    /// Asks the awaited target how far it has come, if it is time for that.
    pub(in crate::node) fn tick_awaited_target(&mut self) {
        let (now, timeout) = (self.now, self.election_timeout());
        let Some(AwaitedTarget { origin, target, heard_at, since, failed_attempts, .. }) =
            self.awaited_target().cloned()
        else {
            return;
        };
        let Role::Leader(leader) = &self.role else { return };
        let streams = leader.ack(target).is_some_and(|ack| ack.streaming);
        // A cancelled attempt drops all acknowledgements.
        let has_acks = failed_attempts == 0 || now >= since + timeout / 2;
        if leader.ongoing_handover.is_some() {
            self.give_up_awaited_target(|_| true, "a switchover is already in progress");
        } else if has_acks && !self.hears(origin.node()) {
            self.give_up_awaited_target(|_| true, &origin_is_lost(origin));
        } else if now >= heard_at + timeout / 2 {
            let why = if streams { "the target does not answer" } else { "the target is not streaming" };
            self.give_up_awaited_target(|_| true, why);
        } else if streams {
            let due = |pending: &&mut PendingRequest| {
                now >= pending.deadline && matches!(pending.what, Pending::Target(_))
            };
            let Some(pending) = self.pending_requests.iter_mut().find(due) else { return };
            pending.deadline = now + (timeout / 8).max(1);
            self.send(target, Message::ReplayQuery);
        }
    }

    /// The awaited target has answered. Begins the hand-over if it is ready.
    pub(in crate::node) fn on_replay_reply(&mut self, from: NodeId, replayed: Lsn) {
        let (now, end) = (self.now, self.position().map_or(Lsn(0), |own| own.lsn));
        let Role::Leader(leader) = &self.role else { return };
        // The leader may be fenced, or change the configuration: the hand-over begins when that is over.
        let free = leader.is_open() && leader.change.is_none() && leader.ongoing_handover.is_none();
        // After a failed attempt, clients can write for a while before the next attempt interrupts them again.
        let may_retry = now >= leader.no_handover_before;
        let obstacle = self.awaited_target().and_then(|awaited| self.obstacle_at_target(awaited.target));
        let asked =
            self.pending_requests.iter_mut().enumerate().find_map(|(at, pending)| match &mut pending.what {
                Pending::Target(awaited) if awaited.target == from => Some((at, awaited)),
                _ => None,
            });
        let Some((at, awaited)) = asked else { return };
        awaited.heard_at = now;
        let AwaitedTarget { origin, target, drain, since, failed_attempts, .. } = *awaited;
        let mut replay = || awaited.judge(now, replayed, end);
        let judgement = match obstacle {
            Some(first @ (Obstacle::Backlog(_) | Obstacle::InDoubt(_))) => awaited.judge_obstacle(now, first),
            Some(obstacle) => match replay() {
                Judgement::Ready => awaited.judge_obstacle(now, obstacle),
                other => other,
            },
            None => replay(),
        };
        match judgement {
            Judgement::Ready if free && (failed_attempts == 0 || may_retry) => {
                self.pending_requests.swap_remove(at);
                // An earlier attempt has used an unknown part of the budget.
                let drain = if failed_attempts == 0 {
                    drain.after(now - since)
                } else {
                    Drain { budget: 0, ..drain }
                };
                self.begin_handover(origin, target, drain, failed_attempts);
            }
            Judgement::Ready | Judgement::Wait => {}
            Judgement::Refuse(error) => {
                self.pending_requests.swap_remove(at);
                self.answer_request(origin, Err(error));
            }
        }
    }

    /// Ends the wait for the target if `from` accepts the origin of the request, and returns that origin.
    pub(in crate::node) fn give_up_awaited_target(
        &mut self,
        from: impl Fn(Origin) -> bool,
        why: &str,
    ) -> Option<Origin> {
        let is_meant = |pending: &PendingRequest| match &pending.what {
            Pending::Target(awaited) => from(awaited.origin),
            Pending::Forwarded(_) => false,
        };
        let at = self.pending_requests.iter().position(is_meant)?;
        let Pending::Target(awaited) = self.pending_requests.swap_remove(at).what else { return None };
        let text = format!("the switchover was aborted: {why}");
        self.answer_request(awaited.origin, Err(CommandError::Failed(text)));
        Some(awaited.origin)
    }
}

/// Why a switchover is aborted when the node at which it was ordered is lost.
pub(super) fn origin_is_lost(origin: Origin) -> String {
    format!("node {}, which requested it, is no longer responding", origin.node())
}
