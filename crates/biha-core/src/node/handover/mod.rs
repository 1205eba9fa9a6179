//! Hand-over: the leader passes its role to another node (Ongaro 2014, §3.10). Each hand-over has a number,
//! which Raft's leadership transfer has not. After a hand-over is cancelled, an acknowledgement that still
//! belongs to it must not open the gate, and its permission to stand must not elect anybody.
//!
//! The leader begins its shutdown only when the target has every acknowledged commit. Until then it can resume writes.

use crate::command::{CommandError, CommandResult, RequestId};
use crate::config::Mode;
use crate::event::EventKind;
use crate::message::{Goodbye, NodeState};
use crate::step::Order;
use crate::{Drain, Millis, NodeId, Position, Revision};

use super::commit::barrier::FlushBarrier;
use super::membership::config_checks::not_a_member;
use super::requests::origin::Origin;
use super::{Node, Role, invalid};

pub(super) mod backlog;
pub(super) mod readiness;
mod target;
pub(super) mod watchdog;

/// A switchover is aborted after so many attempts in which the target fell behind again. Each may interrupt writes.
const MAX_ATTEMPTS: u8 = 3;
/// While writes are stopped, the target is asked again after this fraction of the time that has passed.
const POLL_DIVISOR: Millis = 8;
/// A node of an earlier revision would wait for a shutdown checkpoint after a seal.
const SEAL_REVISION: Revision = 4;

/// A hand-over that has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct OngoingHandover {
    pub target: NodeId,
    /// The command that asked for it. `None` if the leader hands over on its own initiative.
    pub origin: Option<Origin>,
    pub drain: Drain,
    pub phase: HandoverPhase,
    pub since: Millis,
    /// Where the acknowledged commits end, once the gate is shut.
    pub end: FlushBarrier,
    /// How many attempts of this switchover have failed before.
    pub failed_attempts: u8,
    /// The leader's probe has failed. The gate stays shut for as long as the target comes closer to the last commit.
    pub after_failed_probe: bool,
    /// After a failed probe: how far the target has received.
    pub received: Option<Position>,
    /// The WAL may be sealed instead of ended by a shutdown checkpoint.
    may_seal: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum HandoverPhase {
    /// The target is not known to stream. It may have begun a moment ago, so the leader waits a little.
    Waiting,
    /// A checkpoint is being made, so that the shutdown takes less time, and transactions are drained. Commits continue meanwhile.
    Preparing,
    /// The gate is shut and the target is named in the heartbeats. It has not acknowledged that yet, or lacks commits.
    Announced,
    /// The server has been ordered to restart. From here on the hand-over cannot be cancelled.
    Leaving,
}

/// What came of calling off a switchover.
enum CalledOff {
    /// It will not happen. This request had ordered it, and has been answered.
    Yes(Origin),
    /// The server is being stopped already, and this node takes over.
    TooLate(NodeId),
    /// There is none.
    Nothing,
}

fn too_late(target: NodeId) -> CommandError {
    CommandError::Failed(format!("a switchover to node {target} is already in progress"))
}

impl OngoingHandover {
    fn new(target: NodeId, origin: Option<Origin>, phase: HandoverPhase, since: Millis) -> Self {
        OngoingHandover {
            target,
            origin,
            drain: Drain::NONE,
            phase,
            since,
            end: FlushBarrier::New,
            failed_attempts: 0,
            after_failed_probe: false,
            received: None,
            may_seal: false,
        }
    }

    /// Is the gate shut because of this hand-over?
    pub(super) fn is_announced(&self) -> bool {
        matches!(self.phase, HandoverPhase::Announced | HandoverPhase::Leaving)
    }

    pub(super) fn order(&self) -> Option<Order> {
        match self.phase {
            HandoverPhase::Preparing => {
                Some(Order::PrepareHandover { target: self.target, drain: self.drain })
            }
            HandoverPhase::Waiting | HandoverPhase::Announced => None,
            HandoverPhase::Leaving if self.may_seal => Some(Order::SealAndRestart),
            HandoverPhase::Leaving => Some(Order::Restart { rewind: None, drain: true }),
        }
    }
}

impl Node {
    pub(super) fn set_leader(&mut self, origin: Origin, target: NodeId, drain: Drain) {
        if let Err(error) = self.may_hand_over_to(target) {
            self.answer_request(origin, Err(error));
            return;
        }
        if target == self.hard.node {
            self.stay_leader(origin);
            return;
        }
        // A leader that serves no clients hands over at once, however long the target needs for its replay.
        if self.disk_sick_since.is_some() || self.leader_failure().is_some() {
            self.begin_handover(origin, target, drain, 0);
        } else {
            self.await_target(origin, target, drain, 0);
        }
    }

    fn begin_handover(&mut self, origin: Origin, target: NodeId, drain: Drain, failed_attempts: u8) {
        let since = self.now;
        let Role::Leader(leader) = &mut self.role else { return };
        let ongoing = OngoingHandover::new(target, Some(origin), HandoverPhase::Waiting, since);
        leader.ongoing_handover = Some(OngoingHandover { drain, failed_attempts, ..ongoing });
        // The promises that this node gave as a follower ended before it was elected. If it kept them on disk, it would
        // not vote for a while after its restart, and the target may need its vote.
        if self.disk_sick_since.is_none() && self.hard.longest_promise > 0 {
            self.hard.longest_promise = 0;
            self.persist();
        }
    }

    /// Has this node, or another one, been heard within the election timeout?
    fn hears(&self, id: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        id == self.hard.node || leader.is_live(id, self.now, self.election_timeout())
    }

    /// Calls off the switchover that was ordered from such a place, as long as the server has not been told to restart.
    fn call_off_switchover(&mut self, from: impl Fn(Origin) -> bool, why: &str) -> CalledOff {
        if let Some(origin) = self.give_up_awaited_target(&from, why) {
            return CalledOff::Yes(origin);
        }
        let Role::Leader(leader) = &self.role else { return CalledOff::Nothing };
        let Some(ongoing) = leader.ongoing_handover else { return CalledOff::Nothing };
        match ongoing.origin.filter(|origin| from(*origin)) {
            None => CalledOff::Nothing,
            Some(_) if ongoing.phase == HandoverPhase::Leaving => CalledOff::TooLate(ongoing.target),
            Some(origin) => {
                self.cancel_handover(why);
                CalledOff::Yes(origin)
            }
        }
    }

    /// The leader shall stay the leader, so a switchover that was ordered before is called off. A node whose user waits
    /// for that switchover no longer sends this with the number of the first order, which has been answered then.
    fn stay_leader(&mut self, origin: Origin) {
        let result = match self.call_off_switchover(|_| true, "it was canceled") {
            CalledOff::Yes(ordered) if ordered == origin => return,
            CalledOff::Yes(_) => Ok(()),
            CalledOff::TooLate(target) => Err(too_late(target)),
            CalledOff::Nothing => match &self.role {
                Role::Leader(leader) if leader.ongoing_handover.is_some() => Err(CommandError::Busy),
                _ => Ok(()),
            },
        };
        self.answer_request(origin, result);
    }

    /// Calls off what a request at this node has ordered. `Ok` proves that it will not happen.
    pub(super) fn call_off_own(&mut self, ordered: RequestId) -> CommandResult {
        let own = Origin::User(self.hard.node, ordered);
        match self.call_off_switchover(|origin| origin == own, "it was canceled") {
            CalledOff::Yes(_) => Ok(()),
            // This node may have become the leader by that very request.
            CalledOff::Nothing => Err(CommandError::Unknown),
            CalledOff::TooLate(target) => Err(too_late(target)),
        }
    }

    fn may_hand_over_to(&self, target: NodeId) -> Result<(), CommandError> {
        let Role::Leader(leader) = &self.role else { return Err(CommandError::NoLeader) };
        let Some(member) = self.config.members.get(&target) else {
            return Err(not_a_member(target));
        };
        if target == self.hard.node {
            return Ok(());
        }
        if !member.is_electable() {
            let why = match member.mode {
                Mode::Regular => "It is still joining, or has can_be_leader or can_vote off.",
                Mode::Referee | Mode::RefereeWithWal => {
                    "It is a referee: it votes, and has no data to serve."
                }
            };
            return Err(invalid(format!("node {target} cannot become leader"), why));
        }
        if let Some(failure) = self.probe_report_of(target).and_then(|report| report.failure) {
            return Err(invalid(
                format!("node {target} {}", failure.predicate()),
                "The server log of that node shows the cause. Correct it, or choose another node.",
            ));
        }
        if leader.ongoing_handover.is_some() || leader.change.is_some() || self.awaits_target() {
            return Err(CommandError::Busy);
        }
        if !leader.is_open() {
            return Err(CommandError::Failed("the leader is not in LEADER_RW now".to_owned()));
        }
        Ok(())
    }

    /// The checkpoint is done: shuts the gate, and names the target to all members.
    pub(super) fn on_handover_prepared(&mut self) {
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(ongoing) = leader.ongoing_handover.filter(|ongoing| !ongoing.is_announced()) else { return };
        let streams = leader.ack(ongoing.target).is_some_and(|ack| ack.streaming);
        if leader.is_open() && !streams && self.config.is_far(ongoing.target) {
            // A member of another site does not stream for a moment when it changes its source.
            leader.ongoing_handover =
                Some(OngoingHandover { phase: HandoverPhase::Waiting, since: now, ..ongoing });
            return;
        }
        if !leader.is_open() || !streams {
            self.cancel_handover("the target is no longer streaming, or the leader was fenced");
            return;
        }
        // The checkpoint may have taken long, and has written WAL itself.
        if let Some(obstacle) = self
            .obstacle_at_target(ongoing.target)
            .filter(|_| self.disk_sick_since.is_none() && !ongoing.after_failed_probe)
        {
            self.retry_handover(&obstacle.describe(ongoing.target));
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(ongoing) = &mut leader.ongoing_handover else { return };
        ongoing.phase = HandoverPhase::Announced;
        ongoing.since = now;
        leader.handover.number += 1;
        leader.handover.target = Some(ongoing.target);
        self.renew_lease();
        self.send_heartbeats();
    }

    /// A member has acknowledged a heartbeat. If the target has heard of the hand-over and has every commit, the server can be restarted.
    pub(super) fn on_handover_acknowledged(&mut self, from: NodeId) {
        let (own, received) = (self.position(), self.peers.get(&from).and_then(|peer| peer.position));
        let Role::Leader(leader) = &mut self.role else { return };
        let number = leader.handover.number;
        let is_announced = |ongoing: &&mut OngoingHandover| ongoing.phase == HandoverPhase::Announced;
        let Some(ongoing) = leader.ongoing_handover.as_mut().filter(is_announced) else { return };
        ongoing.end.advance(own);
        if ongoing.after_failed_probe && from == ongoing.target && received > ongoing.received {
            (ongoing.received, ongoing.since) = (received, self.now);
        }
        let ongoing = *ongoing;
        let Some(ack) = leader.ack(from).filter(|ack| from == ongoing.target && ack.handover == number)
        else {
            return;
        };
        let has_commits =
            ack.streaming && received.is_some_and(|received| ongoing.end.is_passed_by(received.lsn));
        if !has_commits && self.disk_sick_since.is_none() {
            // The arrival of WAL does not wake the target's controller, but a heartbeat does.
            leader.hasten_heartbeat(self.now + 1 + (self.now - ongoing.since) / POLL_DIVISOR);
            return;
        }
        let (since, may_seal) = (self.now, self.may_seal(ongoing.target));
        let Role::Leader(leader) = &mut self.role else { return };
        leader.ongoing_handover =
            Some(OngoingHandover { phase: HandoverPhase::Leaving, since, may_seal, ..ongoing });
        let cause = format!("switchover to node {}", ongoing.target);
        self.record_event(EventKind::Demoted, &cause, Vec::new());
        if let Some(origin) = ongoing.origin {
            self.answer_request(origin, Ok(()));
        }
    }

    /// After a seal this node returns later than after a clean shutdown, so the target must be able to accept writes without it. A seal also
    /// needs a working disk and postmaster.
    fn may_seal(&self, target: NodeId) -> bool {
        let runs =
            |id| self.hears(id) && self.peers.get(&id).is_some_and(|peer| peer.state != NodeState::NodeError);
        self.disk_sick_since.is_none()
            && self.leader_failure().is_none()
            && self.config.members.keys().all(|id| !self.hears(*id) || self.revision_of(*id) >= SEAL_REVISION)
            && self.config.pause_without(self.hard.node, target, runs).is_none()
    }

    /// Of the other members that can lead and satisfy the condition, the one with the most WAL, if possible at this site. A verified
    /// member comes first, unless a sick disk may keep the rest of the WAL from reaching it.
    pub(super) fn best_successor(&self, passes: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        let position = |id: &NodeId| self.peers.get(id).and_then(|peer| peer.position);
        let able = self.config.members.iter().filter(|(_, member)| member.is_electable()).map(|(id, _)| *id);
        able.filter(|id| *id != self.hard.node && passes(id)).max_by_key(|id| {
            let standing = std::cmp::Reverse(self.standing(*id));
            let preference = self.disk_sick_since.is_none().then(|| (standing, !self.is_disfavored(*id)));
            (preference, position(id), standing, !self.config.is_far(*id), std::cmp::Reverse(*id))
        })
    }

    pub(super) fn tick_handover(&mut self) {
        let timeout = self.election_timeout();
        self.tick_watchdog();
        let Role::Leader(leader) = &self.role else { return };
        let Some(ongoing) = leader.ongoing_handover else { return };
        if let Some(origin) = ongoing.origin
            && !ongoing.is_announced()
            && !self.hears(origin.node())
        {
            self.cancel_handover(&target::origin_is_lost(origin));
            return;
        }
        let limit = if ongoing.after_failed_probe { timeout } else { timeout / 2 };
        let late = self.now >= ongoing.since + limit;
        let streams = leader.ack(ongoing.target).is_some_and(|a| a.streaming);
        let answers = leader.ack(ongoing.target).is_some_and(|a| a.handover == leader.handover.number);
        match ongoing.phase {
            HandoverPhase::Waiting if streams => {
                if let Role::Leader(leader) = &mut self.role
                    && let Some(ongoing) = &mut leader.ongoing_handover
                {
                    ongoing.phase = HandoverPhase::Preparing;
                }
            }
            HandoverPhase::Waiting if late => self.cancel_handover("the target is not streaming"),
            HandoverPhase::Announced if late && answers => {
                let (id, ms) = (ongoing.target, limit);
                self.retry_handover(&format!("node {id} did not receive the last commits within {ms} ms"));
            }
            HandoverPhase::Announced if late => self.cancel_handover("the target does not answer"),
            // Normally the restart ends this process. If the agent or the postmaster hangs, the leader gives
            // up by itself.
            HandoverPhase::Leaving if self.now >= ongoing.since + timeout => {
                // After a clean stop the members know where the commits end, and elect no node that lacks some of them.
                let goodbye = if ongoing.after_failed_probe { Goodbye::CleanStop } else { Goodbye::Fault };
                self.resign("the server did not stop for the switchover", goodbye);
            }
            _ => {}
        }
    }

    /// The target has fallen behind again. The leader resumes writes, and waits for the target once more.
    fn retry_handover(&mut self, why: &str) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(ongoing) = &mut leader.ongoing_handover else { return };
        let (target, drain, failed) = (ongoing.target, ongoing.drain, ongoing.failed_attempts + 1);
        let origin = ongoing.origin.take_if(|_| failed < MAX_ATTEMPTS);
        self.cancel_handover(why);
        if let Some(origin) = origin {
            self.await_target(origin, target, drain, failed);
        }
    }

    /// Cancels a hand-over. The gate opens again only on acknowledgements that carry the new hand-over
    /// number.
    pub(super) fn cancel_handover(&mut self, why: &str) {
        let again = self.now + self.election_timeout();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(ongoing) = leader.ongoing_handover.take() else { return };
        leader.no_handover_before = again;
        // The next hand-over needs a preparation of its own, with its own drain, and must not get the result of this one.
        self.orders.withdraw_handover_preparation();
        if ongoing.is_announced() {
            leader.handover.number += 1;
            leader.handover.target = None;
            leader.drop_all_acks();
            self.set_gate(0);
        }
        // A command that was given at this node has already been answered when the restart was ordered.
        if let Some(origin) = ongoing.origin
            && (ongoing.phase != HandoverPhase::Leaving || origin.node() != self.hard.node)
        {
            let text = format!("the switchover was aborted: {why}");
            self.answer_request(origin, Err(CommandError::Failed(text)));
        }
        self.renew_lease();
        self.send_heartbeats();
    }
}
