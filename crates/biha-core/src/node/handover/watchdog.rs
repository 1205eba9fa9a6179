//! The watchdog replaces a leader that sends heartbeats but serves no clients: its disk accepts no writes, or its probe fails.
//!
//! The leader hands over without a checkpoint. After a failed probe the target must first have every acknowledged commit; a disk that
//! hangs may never deliver them. If no hand-over is possible, the leader resigns, provided that the other members can replace it.

use std::collections::BTreeMap;

use crate::config::{ClusterConfig, Mode};
use crate::event::EventKind;
use crate::message::{Goodbye, NodeState};
use crate::{Millis, NodeId, ProbeFailure, ProbeReport, ProbeSummary, Standing};

use super::{HandoverPhase, OngoingHandover};
use crate::node::{Node, Role};

/// After this many cancelled hand-overs, a leader whose probe fails resigns although a member streams.
const HANDOVER_ATTEMPTS: u8 = 2;
/// If the last two leaders were replaced because of their probes, the failure probably follows the clients. The next leader then stays
/// for at least this many ms, and each further one twice as long.
const FIRST_BACKOFF: Millis = 30_000;
/// The backoff is doubled at most this many times.
const BACKOFF_DOUBLINGS: u8 = 4;
/// A leader that has lasted this many ms resets the backoff.
const STABLE_TENURE: Millis = 600_000;
/// The port may have been open until the heartbeat after the last report that it answers. Commits are noticed up to this many ms late.
const PORT_CHECK_MARGIN: Millis = 500;
/// A member may report for this many ms that a port answers, after it has ceased to.
const PORT_REPORT_AGE: Millis = 3500;
/// With the default of `biha.watchdog_timeout`, a fault fails the probe within this many ms.
const PROBE_VERDICT_TIME: Millis = 10_000;

/// What a node knows of its own probe and of the other members' probes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Probes {
    /// `None` if the probe is turned off.
    pub(in crate::node) own: Option<ProbeReport>,
    /// When a commit last completed on this server.
    last_commit_at: Millis,
    /// On the leader: the last report of each member, and when it arrived.
    reports: BTreeMap<NodeId, (Millis, ProbeReport)>,
    /// The sender of the last heartbeat and its summary, unless that is empty.
    announced: Option<(NodeId, ProbeSummary)>,
}

/// The watchdog's state during one term as leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct LeaderWatch {
    /// The probe has been free of failures at some time in this term.
    was_healthy: bool,
    /// Since when the probe fails and no hand-over is possible, although the other members could elect a leader.
    stuck_since: Option<Millis>,
    /// Hand-overs that the watchdog has begun since the probe last passed.
    attempts: u8,
    /// When a member last showed that it reaches this leader's PostgreSQL port.
    reached_at: Millis,
    /// See [`ProbeSummary::replaced_leaders`].
    replaced_leaders: u8,
}

impl Probes {
    pub(in crate::node) fn own_failure(&self) -> Option<ProbeFailure> {
        self.own.as_ref()?.failure
    }

    pub(in crate::node) fn note_heartbeat(&mut self, from: NodeId, summary: &ProbeSummary) {
        self.announced = (*summary != ProbeSummary::default()).then(|| (from, summary.clone()));
    }

    /// This node has been elected.
    pub(in crate::node) fn begin_term(&mut self) -> LeaderWatch {
        self.reports.clear();
        let failed = self.announced.take().filter(|(leader, summary)| summary.failures.contains_key(leader));
        LeaderWatch {
            was_healthy: self.own_failure().is_none(),
            replaced_leaders: failed.map_or(0, |(_, summary)| summary.replaced_leaders.saturating_add(1)),
            ..LeaderWatch::default()
        }
    }
}

impl Node {
    pub(in crate::node) fn on_probe(&mut self, report: Option<ProbeReport>, last_commit_at: Millis) {
        let before = self.probes.own_failure();
        (self.probes.own, self.probes.last_commit_at) = (report, last_commit_at);
        // The delay before a candidacy depends on the result. While a leader is known, each heartbeat sets the delay again.
        if before != self.probes.own_failure()
            && matches!(&self.role, Role::Follower(follower) if follower.candidacy.is_some())
            && self.known_leader.is_none()
        {
            self.schedule_candidacy();
        }
    }

    /// The probe's report, completed by what only the core knows.
    pub(in crate::node) fn own_probe_report(&self) -> Option<ProbeReport> {
        let mut report = self.probes.own.clone();
        if self.is_stream_failing() {
            report.get_or_insert_default().failure.get_or_insert(ProbeFailure::Wal);
        }
        report
    }

    /// Records the report in a member's acknowledgement, and whether the member streams and [`Node::makes_progress`].
    pub(in crate::node) fn on_probe_report(
        &mut self,
        from: NodeId,
        report: Option<&ProbeReport>,
        receives_wal: bool,
    ) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(report) = report else {
            self.probes.reports.remove(&from);
            return;
        };
        let me = self.hard.node;
        // The port may close before its first check in this term. Until a check has a result, the stream shows that the port is open.
        let is_streamed = receives_wal && !report.unreachable.contains(&me);
        if let Some(member) = self.config.members.get(&from).filter(|member| member.is_wal_voter())
            && (report.reached.contains(&me) || is_streamed && member.mode == Mode::Regular)
        {
            leader.watch.reached_at = self.now;
        }
        self.probes.reports.insert(from, (self.now, report.clone()));
    }

    /// The report of another member, if that was heard within the election timeout.
    pub(super) fn probe_report_of(&self, id: NodeId) -> Option<&ProbeReport> {
        let (at, report) = self.probes.reports.get(&id)?;
        (self.now < *at + self.election_timeout()).then_some(report)
    }

    fn probe_reports(&self) -> impl Iterator<Item = (NodeId, &ProbeReport)> {
        self.config.members.keys().filter_map(|id| Some((*id, self.probe_report_of(*id)?)))
    }

    /// Why this node, if it leads, does not serve clients.
    pub(super) fn leader_failure(&self) -> Option<ProbeFailure> {
        let Role::Leader(leader) = &self.role else { return None };
        let (me, own) = (self.hard.node, self.probes.own.as_ref()?);
        if own.failure.is_some() {
            return own.failure;
        }
        let misses = |id: &NodeId| self.probe_report_of(*id).is_some_and(|r| r.unreachable.contains(&me));
        // A server whose listen queue overflows does not answer its own probe either. That is overload, not a closed port.
        let is_closed = own.passes
            && self.config.is_quorum(misses)
            && !self.probe_reports().any(|(_, report)| report.reached.contains(&me))
            && leader.acks.iter().all(|(id, ack)| !ack.streaming || misses(id));
        is_closed.then_some(ProbeFailure::Port)
    }

    /// The leader's summary for its heartbeats.
    pub(in crate::node) fn probe_summary(&self) -> ProbeSummary {
        let Role::Leader(leader) = &self.role else { return ProbeSummary::default() };
        let is_stable = self.now >= leader.promoted_at() + STABLE_TENURE;
        let replaced_leaders = if is_stable { 0 } else { leader.watch.replaced_leaders };
        ProbeSummary { failures: self.probe_failures(), replaced_leaders }
    }

    /// The members whose probe has failed, as far as this node knows.
    pub fn probe_failures(&self) -> BTreeMap<NodeId, ProbeFailure> {
        let me = self.hard.node;
        if matches!(self.role, Role::Leader(_)) {
            let others = self.probe_reports().filter_map(|(id, report)| Some((id, report.failure?)));
            return others.chain(self.leader_failure().map(|failure| (me, failure))).collect();
        }
        let announced = self.probes.announced.iter().filter(|(from, _)| Some(*from) == self.heard_leader());
        let others = announced.flat_map(|(_, summary)| summary.failures.clone()).filter(|(id, _)| *id != me);
        let own = self.own_probe_report().and_then(|report| report.failure);
        others.chain(own.map(|failure| (me, failure))).collect()
    }

    pub(super) fn tick_watchdog(&mut self) {
        self.hand_over_if_disk_sick();
        self.give_up_if_disk_sick();
        self.hand_over_if_data_differs();
        let failure = self.leader_failure();
        let Role::Leader(leader) = &mut self.role else { return };
        match failure {
            None => {
                leader.watch =
                    LeaderWatch { was_healthy: true, stuck_since: None, attempts: 0, ..leader.watch };
            }
            Some(failure) if self.disk_sick_since.is_none() => self.replace_failing_leader(failure),
            Some(_) => {}
        }
    }

    fn streams_from_leader(&self, id: NodeId) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.ack(id).is_some_and(|ack| ack.streaming))
    }

    /// A leader whose disk accepts no writes hands over at once to the streaming member with the most WAL.
    /// Commits would wait for that disk, and so would the checkpoint that otherwise prepares a hand-over. In service
    /// mode only a hand-over that an operator has ordered is hastened.
    fn hand_over_if_disk_sick(&mut self) {
        if self.disk_sick_since.is_none() {
            return;
        }
        let serves = |id: NodeId| self.probe_report_of(id).is_none_or(|report| report.failure.is_none());
        let best = (self.best_successor(|id| self.streams_from_leader(*id) && serves(*id)))
            .or_else(|| self.best_successor(|id| self.streams_from_leader(*id)));
        if self.hand_over_at_once(best.filter(|_| !self.in_service_mode()), false) {
            // Recorded only now, because writing the event may hang on the same disk.
            self.record_event(EventKind::Demoted, "a disk of the leader is not writable", Vec::new());
        }
    }

    /// A leader whose repair has failed its verification hands over as soon as a trusted member is ready, and leads until then. It also
    /// hands over to its opponent in a dispute: as a follower it stops replaying, so that both copies stay as they are.
    fn hand_over_if_data_differs(&mut self) {
        let may_leave = self.repair_check.latest().difference().is_some()
            && matches!(&self.role, Role::Leader(leader) if leader.is_free_to_change())
            && !self.in_service_mode()
            && self.others_can_take_over();
        let is_ready = |id: &NodeId| {
            self.streams_from_leader(*id)
                && matches!(self.standing(*id), Standing::Trusted | Standing::Disputed)
                && self.obstacle_at_target(*id).is_none()
                && self.probe_report_of(*id).is_none_or(|report| report.failure.is_none())
        };
        if may_leave && self.hand_over_at_once(self.best_successor(is_ready), false) {
            self.record_event(
                EventKind::Demoted,
                "the verification of the leader's repair failed",
                Vec::new(),
            );
        }
    }

    /// Announces a hand-over without preparing it: the one that an operator has ordered, or else one to `successor`. Returns false if
    /// that is not possible now.
    fn hand_over_at_once(&mut self, successor: Option<NodeId>, after_failed_probe: bool) -> bool {
        let now = self.now;
        let Role::Leader(leader) = &self.role else { return false };
        let target = match leader.ongoing_handover {
            _ if now < leader.no_handover_before || !leader.is_open() => None,
            Some(ongoing) => {
                Some(ongoing.target).filter(|id| !ongoing.is_announced() && self.streams_from_leader(*id))
            }
            None => successor,
        };
        let (Some(target), Role::Leader(leader)) = (target, &mut self.role) else { return false };
        let origin = leader.ongoing_handover.and_then(|ongoing| ongoing.origin);
        let ongoing = OngoingHandover::new(target, origin, HandoverPhase::Preparing, now);
        leader.ongoing_handover = Some(OngoingHandover { after_failed_probe, ..ongoing });
        self.on_handover_prepared();
        true
    }

    /// If the disk of a leader stays sick and no hand-over was possible, the leader gives up: its walsenders
    /// may hang on the same disk, so that no member streams. It stays if the others cannot elect a leader
    /// without it. It also stays if its disk was sick when it was elected, because then no other candidate
    /// was better. A full disk does not stop the walsenders: the followers' disks are then probably full too,
    /// and the administrator needs this leader to remove data.
    fn give_up_if_disk_sick(&mut self) {
        let Some(since) = self.disk_sick_since else { return };
        let Role::Leader(leader) = &self.role else { return };
        let hands_over = leader.ongoing_handover.is_some_and(|ongoing| ongoing.is_announced());
        if self.now < since + self.election_timeout()
            || hands_over
            || self.in_service_mode()
            || !leader.disk_was_healthy
            || self.server.disk_full
            || !self.others_can_take_over()
        {
            return;
        }
        self.resign("a disk of the leader is not writable, and no follower took over", Goodbye::Fault);
    }

    /// Hands over to a member whose probe passes. If none of them receives the WAL for an election timeout, the leader resigns.
    fn replace_failing_leader(&mut self, failure: ProbeFailure) {
        let Role::Leader(leader) = &self.role else { return };
        let (now, watch) = (self.now, leader.watch);
        if leader.ongoing_handover.is_some_and(|ongoing| ongoing.is_announced()) {
            return;
        }
        let backoff = match self.probe_summary().replaced_leaders.checked_sub(2) {
            Some(doublings) => FIRST_BACKOFF << doublings.min(BACKOFF_DOUBLINGS),
            None => 0,
        };
        let may_leave =
            !self.in_service_mode() && now >= leader.promoted_at() + backoff && self.others_can_take_over();
        let passes = |id: &NodeId| self.would_serve(*id, failure);
        // Clients that still commit reach this leader, and the commits that the other members cannot receive would be lost.
        let closed_by =
            watch.reached_at + Millis::from(self.config.settings.heartbeat_send_period) + PORT_CHECK_MARGIN;
        let serves_clients = failure == ProbeFailure::Port && self.probes.last_commit_at > closed_by;
        let may_resign =
            may_leave && watch.was_healthy && !serves_clients && self.best_successor(passes).is_some();
        // A member that has not reported a probe yet is the second choice, and never a reason to resign.
        let is_unprobed = |id: &NodeId| failure != ProbeFailure::Port && self.probe_report_of(*id).is_none();
        let successor = (self.best_successor(|id| self.streams_from_leader(*id) && passes(id)))
            .or_else(|| self.best_successor(|id| self.streams_from_leader(*id) && is_unprobed(id)))
            .filter(|_| may_leave && !(may_resign && watch.attempts >= HANDOVER_ATTEMPTS));
        let stuck_since = (may_resign && successor.is_none()).then(|| watch.stuck_since.unwrap_or(now));

        let has_begun = self.hand_over_at_once(successor, true);
        let Role::Leader(leader) = &mut self.role else { return };
        leader.watch.stuck_since = stuck_since;
        leader.watch.attempts = watch.attempts.saturating_add(u8::from(has_begun));
        let cause = format!("the leader {}", failure.predicate());
        if has_begun {
            self.record_event(EventKind::Demoted, &cause, Vec::new());
        } else if stuck_since.is_some_and(|since| now >= since + self.election_timeout()) {
            self.resign(&format!("{cause}, and no follower took over"), Goodbye::Fault);
        }
    }

    /// May the watchdog still replace this leader because of a fault that began at `since`? That is ruled out once its own probe passes
    /// and a later check has reached its port.
    pub(in crate::node) fn may_be_replaced(&self, since: Millis) -> bool {
        let (Role::Leader(leader), Some(own)) = (&self.role, &self.probes.own) else { return false };
        let is_cleared = own.passes
            && own.failure.is_none()
            && self.disk_sick_since.is_none()
            && leader.watch.reached_at >= since + PORT_REPORT_AGE;
        let awaits_verdict =
            self.now < since + PROBE_VERDICT_TIME + self.election_timeout() && self.others_can_take_over();
        // A cancelled hand-over has discarded the members' acknowledgements. The next attempt or the resignation is still to come.
        let tries_again = (1..=HANDOVER_ATTEMPTS).contains(&leader.watch.attempts)
            && self.now < leader.no_handover_before + self.election_timeout();
        !is_cleared && !self.in_service_mode() && (awaits_verdict || tries_again)
    }

    /// Is this member known to be free of the leader's failure, and of any other?
    fn would_serve(&self, id: NodeId, failure: ProbeFailure) -> bool {
        let mut reports = self.probe_reports().map(|(_, report)| report).chain(&self.probes.own);
        // That a member receives no WAL may well be the leader's fault.
        let passes =
            |report: &ProbeReport| report.passes && matches!(report.failure, None | Some(ProbeFailure::Wal));
        self.probe_report_of(id).is_some_and(passes)
            && (failure != ProbeFailure::Port || reports.any(|report| report.reached.contains(&id)))
    }

    /// Could the other members elect a leader among themselves, and accept writes, without this one?
    fn others_can_take_over(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let (now, timeout) = (self.now, self.election_timeout());
        let fit = |id: &NodeId| {
            let up = |state| {
                matches!(state, NodeState::Follower | NodeState::FollowerOffered | NodeState::Referee)
            };
            leader.ack(*id).is_some_and(|ack| now < ack.heard_at + timeout)
                && self.peers.get(id).is_some_and(|peer| up(peer.state))
        };
        let me = self.hard.node;
        let mut old = leader.change.iter().flat_map(|change| change.old_quorums(&self.config));
        let elect = |config: &ClusterConfig| config.is_quorum(|id| *id != me && fit(id));
        let live = self.config.members.iter().filter(|(id, m)| **id != me && !m.joining && fit(id)).count();
        elect(&self.config)
            && old.all(elect)
            && live >= self.config.minnodes()
            && self.best_successor(fit).is_some()
    }
}
