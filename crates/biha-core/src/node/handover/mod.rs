//! Hand-over: the leader passes its role to another node, the *target* (Ongaro 2014, §3.10).
//!
//! An operator's switchover begins in [`Node::set_leader`], where a healthy leader first waits until the target has nearly caught up
//! (`target.rs`). The [`watchdog`] also begins hand-overs. The leader then goes through the phases of [`HandoverPhase`]:
//!
//! | Phase | Writes | What happens | Next step |
//! |---|---|---|---|
//! | `Waiting` | continue | the leader waits until the target streams | [`Node::tick_handover`] |
//! | `Preparing` | continue, then wait | the agent makes a checkpoint and drains the transactions | [`Node::on_handover_prepared`] |
//! | `Announced` | the gate is shut | the heartbeats name the target, which must confirm every commit | [`Node::on_handover_acknowledged`] |
//! | `Leaving` | the gate is shut | the server sends its remaining WAL, and restarts as a standby | the target stands for election |
//!
//! The leader begins its shutdown only when the target has every acknowledged commit, unless its own disk fails and may never deliver
//! them. Until then a timeout or a request cancels the hand-over, and writes resume. The target is elected by an ordinary vote, but
//! without a timeout, because the announcement releases the voters from their promises to the leader, for that target only.
//!
//! Unlike Raft's leadership transfer, each hand-over has a number. After a hand-over is canceled, an acknowledgment that still belongs
//! to it must not open the gate, and its permission to stand must not elect anybody.

use crate::command::{CommandError, CommandResult, RequestId};
use crate::config::Mode;
use crate::event::EventKind;
use crate::message::{Goodbye, NodeState};
use crate::step::Order;
use crate::{Drain, Millis, NodeId, Position};

use super::membership::config_checks::not_a_member;
use super::{Node, Role, invalid};
use crate::node::barrier::FlushBarrier;
use crate::node::origin::Origin;

pub(super) mod backlog;
pub(super) mod readiness;
mod target;
pub(super) mod watchdog;

/// A switchover is aborted after so many attempts in which the target fell behind again. Each may interrupt writes.
const MAX_ATTEMPTS: u8 = 3;
/// While writes are stopped, the target is asked again after this fraction of the time that has passed.
const POLL_DIVISOR: Millis = 8;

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
    /// A checkpoint is being made, so that the shutdown takes less time, and transactions are drained. Commits wait only at its end.
    Preparing,
    /// The gate is shut and the target is named in the heartbeats. It has not acknowledged that yet, or lacks commits.
    Announced,
    /// The server has been ordered to restart. From here on only a failure of that order cancels the hand-over.
    Leaving,
}

/// The result of an attempt to cancel a switchover.
enum Cancellation {
    /// The switchover will not happen. This request had ordered it, and has been answered.
    Canceled(Origin),
    /// The server is already being stopped, and this node will be the leader.
    TooLate(NodeId),
    /// No such switchover is in progress.
    NoSwitchover,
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

    /// What the agent must do in this phase.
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
    /// Handles the command `biha.set_leader()` on the leader.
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

    /// Cancels the switchover if `from` accepts the request that ordered it, and the server has not been told to restart.
    fn cancel_switchover(&mut self, from: impl Fn(Origin) -> bool, why: &str) -> Cancellation {
        if let Some(origin) = self.give_up_awaited_target(&from, why) {
            return Cancellation::Canceled(origin);
        }
        let Role::Leader(leader) = &self.role else { return Cancellation::NoSwitchover };
        let Some(ongoing) = leader.ongoing_handover else { return Cancellation::NoSwitchover };
        match ongoing.origin.filter(|origin| from(*origin)) {
            None => Cancellation::NoSwitchover,
            Some(_) if ongoing.phase == HandoverPhase::Leaving => Cancellation::TooLate(ongoing.target),
            Some(origin) => {
                self.cancel_handover(why);
                Cancellation::Canceled(origin)
            }
        }
    }

    /// Handles a switchover to the current leader, which cancels an earlier switchover. A follower cancels its user's switchover in this way,
    /// with the ID of the original request. The cancellation answers that request, so it needs no second answer.
    fn stay_leader(&mut self, origin: Origin) {
        let result = match self.cancel_switchover(|_| true, "it was canceled") {
            Cancellation::Canceled(ordered) if ordered == origin => return,
            Cancellation::Canceled(_) => Ok(()),
            Cancellation::TooLate(target) => Err(too_late(target)),
            Cancellation::NoSwitchover => match &self.role {
                Role::Leader(leader) if leader.ongoing_handover.is_some() => Err(CommandError::Busy),
                _ => Ok(()),
            },
        };
        self.answer_request(origin, result);
    }

    /// Cancels the switchover that a request at this node has ordered. `Ok` proves that the switchover will not happen.
    pub(super) fn cancel_own_switchover(&mut self, ordered: RequestId) -> CommandResult {
        let own = Origin::User(self.hard.node, ordered);
        match self.cancel_switchover(|origin| origin == own, "it was canceled") {
            Cancellation::Canceled(_) => Ok(()),
            // This node may have become the leader by that very request.
            Cancellation::NoSwitchover => Err(CommandError::Unknown),
            Cancellation::TooLate(target) => Err(too_late(target)),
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
                Mode::Regular if member.joining => "It is still joining. Wait until it has caught up.",
                Mode::Regular if !member.can_be_leader => "Its setting biha.can_be_leader is off.",
                Mode::Regular => "Its setting biha.can_vote is off.",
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

    /// The agent has finished its preparation. Shuts the gate, and names the target to all members.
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
        let is_urgent = self.disk_sick_since.is_some() || ongoing.after_failed_probe;
        if !is_urgent && let Some(obstacle) = self.obstacle_at_target(ongoing.target) {
            self.retry_handover(&obstacle.describe(ongoing.target));
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(ongoing) = &mut leader.ongoing_handover else { return };
        ongoing.phase = HandoverPhase::Announced;
        ongoing.since = now;
        leader.handover.number += 1;
        leader.handover.target = Some(ongoing.target);
        // An announced hand-over has no lease, so this shuts the gate.
        self.renew_lease();
        self.send_heartbeats();
    }

    /// A member has acknowledged a heartbeat. If the target has heard of the hand-over and has every commit, the server can be restarted.
    pub(super) fn on_handover_acknowledged(&mut self, from: NodeId) {
        let now = self.now;
        let own_position = self.position();
        let received = self.peers.get(&from).and_then(|peer| peer.position);
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(ongoing) = &mut leader.ongoing_handover else { return };
        if ongoing.phase != HandoverPhase::Announced {
            return;
        }
        ongoing.end.advance(own_position);
        if from != ongoing.target {
            return;
        }
        // A failed leader has nothing to resume, so each progress of the target restarts the timeout.
        if ongoing.after_failed_probe && received > ongoing.received {
            ongoing.received = received;
            ongoing.since = now;
        }
        let ongoing = *ongoing;
        let Some(ack) = leader.ack(from) else { return };
        if ack.handover != leader.handover.number {
            return;
        }
        let has_commits =
            ack.streaming && received.is_some_and(|received| ongoing.end.is_passed_by(received.lsn));
        // A sick disk may never deliver the last commits, so such a leader does not wait for the target.
        if has_commits || self.disk_sick_since.is_some() {
            self.leave_for_target(ongoing);
        } else {
            // The arrival of WAL does not wake the target's controller, but a heartbeat does.
            leader.hasten_heartbeat(now + 1 + (now - ongoing.since) / POLL_DIVISOR);
        }
    }

    /// Enters the last phase. [`Node::drive`] then orders the restart (see [`OngoingHandover::order`]).
    fn leave_for_target(&mut self, mut ongoing: OngoingHandover) {
        ongoing.phase = HandoverPhase::Leaving;
        ongoing.since = self.now;
        ongoing.may_seal = self.may_seal(ongoing.target);
        let Role::Leader(leader) = &mut self.role else { return };
        leader.ongoing_handover = Some(ongoing);
        let cause = format!("switchover to node {}", ongoing.target);
        self.record_event(EventKind::Demoted, &cause, Vec::new());
        if let Some(origin) = ongoing.origin {
            self.answer_request(origin, Ok(()));
        }
    }

    /// Whether the WAL may be *sealed*, which ends it without waiting for a shutdown checkpoint.
    ///
    /// After a seal this node returns later than after a clean shutdown, so the target must be able to accept writes without it. A seal also
    /// needs a working disk and postmaster.
    fn may_seal(&self, target: NodeId) -> bool {
        let runs =
            |id| self.hears(id) && self.peers.get(&id).is_some_and(|peer| peer.state != NodeState::NodeError);
        let remaining = self.config.contributions(Some(target), |id| id != self.hard.node && runs(id));
        self.disk_sick_since.is_none()
            && self.leader_failure().is_none()
            && self.config.write_needs().unmet_by(&remaining).is_none()
    }

    /// Of the other members that can lead and satisfy the condition, the one with the most WAL, and among equals one at this site. A verified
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

    /// Begins the preparation when the target streams, and applies the timeouts. The agent limits the time of the preparation.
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
                let id = ongoing.target;
                self.retry_handover(&format!("node {id} did not receive the last commits within {limit} ms"));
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
        let target = ongoing.target;
        let drain = ongoing.drain;
        let failed = ongoing.failed_attempts + 1;
        // Without its origin the cancellation does not answer the request, which thus remains open for the next attempt.
        let origin = if failed < MAX_ATTEMPTS { ongoing.origin.take() } else { None };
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
