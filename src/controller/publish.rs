//! Publishes the core's view of the cluster in shared memory.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use biha_core::{
    ConfigVersion, HistoryEntry, Impairment, Millis, NodeId, NodeState, ProbeFailure, Stamp, Standing,
    SyncRule, Term, View,
};
use pgrx::log;

use super::Controller;
use crate::board::{self, MemberStatus, Status};
use crate::pg::clock;
use crate::session::gate::logins;

/// How old, in ms, the published status may become while nothing essential changes.
const PUBLISH_PERIOD: Millis = 500;

/// How many timelines of the leader's history are published.
const TIMELINES: usize = 32;

/// The part of the status whose changes are published at once, and for which the agent is woken.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Essentials {
    term: Term,
    leader: Option<NodeId>,
    leader_timeline: Option<HistoryEntry>,
    config: ConfigVersion,
    service_mode: bool,
    lease_renewable: bool,
    handover_has_begun: bool,
    pub(super) impairment: Option<Impairment>,
    wal_sources: BTreeMap<NodeId, NodeId>,
    sync: SyncRule,
    standings: BTreeMap<NodeId, Standing>,
    doubts_stamp: Stamp,
    probe_failures: BTreeMap<NodeId, ProbeFailure>,
    members: Vec<(NodeId, NodeState, bool, Option<&'static str>)>,
}

/// Logs on every node that service mode has begun or ended, and at each start that it is on.
fn log_service_mode(on: bool) {
    match on {
        true => log!(
            "biha: service mode is on: automatic failover, rewinds, re-clones and restarts are suspended until \
             biha.service_mode(false) is called"
        ),
        false => log!("biha: service mode is off"),
    }
}

impl Controller {
    /// Publishes the status and the problems, whether or not anything essential has changed.
    pub(super) fn publish_now(&mut self) {
        self.published_at = 0;
        self.publish();
    }

    /// Publishes the status if something essential has changed, or if the published one is old.
    pub(super) fn publish(&mut self) {
        self.publish_others();
        let now = clock::boottime();
        let view = self.node.view();
        self.limit_writers(&view);
        let essentials = self.essentials(&view);
        if essentials == self.published && now < self.published_at + PUBLISH_PERIOD {
            return;
        }
        let status = self.status(view, now);
        let gate = board::gate();
        let timeout = status.config.settings.election_timeout();
        gate.lease_renewable.store(status.lease_renewable, Ordering::SeqCst);
        gate.leader.store(status.leader.map_or(0, |id| id.0), Ordering::SeqCst);
        gate.term.store(status.term.0, Ordering::SeqCst);
        gate.election_timeout.store(u32::try_from(timeout).unwrap_or(u32::MAX), Ordering::SeqCst);
        self.publish_problems(&status);
        board::publish(&status);
        if status.leader != self.published.leader {
            logins::note_leader_change(status.node, self.published.leader, status.leader);
        }
        // The released transactions must find that the lease is renewable again, or their writes would be refused.
        if !status.handover_has_begun {
            board::hold().set_current(None);
        }
        self.note_members_for_secrets(&status);
        self.published_at = now;
        self.warn_if_history_fails();
        if essentials.service_mode != self.published.service_mode {
            log_service_mode(essentials.service_mode);
        }
        if essentials != self.published {
            self.published = essentials;
            board::latches().wake_agent();
            board::latches().wake_web();
            board::latches().wake_events();
        }
    }

    /// Tells the agent whether another member could lead. It keeps `standby.signal` accordingly: see
    /// [`crate::files::standby_signal`].
    fn publish_others(&self) {
        let nobody = !self.node.others_could_lead();
        if board::agent().nobody_else_can_lead.swap(nobody, Ordering::SeqCst) != nobody {
            board::latches().wake_agent();
        }
    }

    /// The end of the leader's history. There is no space for all of a long one.
    fn leader_history(&self) -> Vec<HistoryEntry> {
        let history = self.node.leader_history();
        history[history.len().saturating_sub(TIMELINES)..].to_vec()
    }

    /// The state of the connection to another member.
    fn connection(&self, id: NodeId) -> Option<&'static str> {
        (id != self.node.hard().node).then(|| self.network.connection_state(id).name())
    }

    /// This runs in each turn of the controller, and the whole status is built only for a publication.
    fn essentials(&self, view: &View) -> Essentials {
        let config = self.node.config();
        Essentials {
            term: view.term,
            leader: view.leader,
            leader_timeline: self.node.leader_history().last().copied(),
            config: config.version,
            service_mode: config.settings.service_mode,
            lease_renewable: view.lease_renewable,
            handover_has_begun: view.handover_has_begun,
            impairment: self.observe_durability(view).impairment,
            wal_sources: view.wal_sources.clone(),
            sync: view.sync.clone(),
            standings: self.node.standings(),
            doubts_stamp: self.node.doubts().stamp(view.term),
            probe_failures: self.node.probe_failures(),
            members: view.members.iter().map(|m| (m.id, m.state, m.online, self.connection(m.id))).collect(),
        }
    }

    fn status(&self, view: View, now: Millis) -> Status {
        let hard = self.node.hard();
        let durability = self.observe_durability(&view);
        let max_loss = self.commit_rule.max_loss.as_ref().filter(|_| view.state.is_leader());
        let members = view.members.into_iter().map(|m| MemberStatus {
            id: m.id,
            state: m.state,
            last_known: m.last_known,
            online: m.online,
            since_heard: m.since_heard,
            position: m.position,
            round_trip: m.round_trip,
            connection: self.connection(m.id).map(str::to_owned),
        });
        Status {
            node: hard.node,
            term: view.term,
            incarnation: hard.incarnation,
            leader: view.leader,
            members: members.collect(),
            config: self.node.config().clone(),
            error: hard.error.clone(),
            leader_history: self.leader_history(),
            lease_renewable: view.lease_renewable,
            handover_has_begun: view.handover_has_begun,
            hands_over_to: view.hands_over_to,
            wal_sources: view.wal_sources,
            commits_need_stream: self.node.commits_need_stream(),
            leaders_oldest_wal: self.node.leaders_oldest_wal(),
            sync: view.sync,
            replay: self.node.replay_outlook(),
            exposure: max_loss.map(|rule| board::max_loss::exposure(rule.bound)),
            awaited_wal: view.awaited_wal,
            discarded_wal: view.discarded_wal,
            predecessors_seal: view.predecessors_seal,
            impairment: durability.impairment,
            last_comparison: self.health.last_comparison(),
            leaders_lowered_commits: durability.lowered_commits,
            standbys_without_replay: self.node.standbys_without_replay(),
            switchover_obstacles: self.node.switchover_obstacles(),
            active_followers: self.node.active_followers(),
            standings: self.node.standings(),
            doubts_stamp: self.node.doubts().stamp(view.term),
            probe_failures: self.node.probe_failures(),
            probe_detail: self.probe.detail.clone(),
            heartbeat_gaps: self.observer.gaps.summary(now),
            published: now,
        }
    }
}
