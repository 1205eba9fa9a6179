//! What the controller publishes about the cluster, for the SQL functions, the gate's messages and the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::ManuallyDrop;

use biha_core::{
    Ancestry, ClusterConfig, FailoverEstimate, Heard, HistoryEntry, Impairment, Incarnation, Lsn, Millis,
    MissingWal, NodeError, NodeId, NodeState, Position, ProbeFailure, ReplayOutlook, Stamp, Standing,
    SyncRule, Term, ancestry,
};
use biha_health::verification::Summary;
use pgrx::{PgLwLock, pg_shmem_init};
use serde::{Deserialize, Serialize};

use super::max_loss::Exposure;
use super::shared::{Decoded, Shared, SharedValue};

/// One member as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member.
    pub id: NodeId,
    /// Its state now.
    pub state: NodeState,
    /// The state that it was in when it was last heard.
    pub last_known: NodeState,
    /// Whether it was heard within the election timeout.
    pub online: bool,
    /// How long ago it was heard, in ms; `None` for this node itself, and for a member that was never heard.
    pub since_heard: Option<Millis>,
    /// End of its WAL, as it last said.
    pub position: Option<Position>,
    /// The shortest time in which it has answered this leader, in ms; `None` if this node does not lead.
    pub round_trip: Option<Millis>,
    /// State of this node's connection to it, as `biha.nodes_v` names it; `None` for this node itself.
    pub connection: Option<String>,
}

/// The gaps between heartbeats in the last week.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct HeartbeatGaps {
    pub longest_ms: Millis,
    /// For how long the gaps were measured.
    pub observed_ms: Millis,
    /// The silences of an election timeout or longer, which do not count as gaps.
    pub outages: u32,
}

/// The cluster as this node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Status {
    pub node: NodeId,
    pub term: Term,
    /// Its controller's incarnation.
    pub incarnation: Incarnation,
    /// The leader that it knows.
    pub leader: Option<NodeId>,
    /// All members, this node included.
    pub members: Vec<MemberStatus>,
    /// The configuration in use.
    pub config: ClusterConfig,
    /// Why the node is in NODE_ERROR, if it is.
    pub error: Option<NodeError>,
    /// The newest timelines of the leader's history, oldest first; empty on the leader itself.
    pub leader_history: Vec<HistoryEntry>,
    /// This node leads, and a commit that finds the lease expired may wait for its renewal.
    pub lease_renewable: bool,
    /// This node leads, and has begun to hand over. It still accepts writes until the preparations are done.
    pub handover_has_begun: bool,
    /// The member that this node, as leader, is handing its leadership over to.
    pub hands_over_to: Option<NodeId>,
    /// The members that are to receive WAL from another one than the leader, each with that one.
    pub wal_sources: BTreeMap<NodeId, NodeId>,
    /// See [`biha_core::Node::commits_need_stream`].
    pub commits_need_stream: bool,
    /// See [`biha_core::Node::leaders_oldest_wal`].
    pub leaders_oldest_wal: Lsn,
    /// What a commit waits for.
    pub sync: SyncRule,
    /// On a leader that enforces `max_loss`: how near it is to that bound.
    pub exposure: Option<Exposure>,
    /// See [`biha_core::Node::replay_outlook`].
    pub replay: ReplayOutlook,
    /// The WAL that keeps this node from being elected.
    pub awaited_wal: Option<MissingWal>,
    /// This node leads, and was elected without this WAL.
    pub discarded_wal: Option<MissingWal>,
    /// This node leads, and its predecessor has sealed the WAL at this position.
    pub predecessors_seal: Option<Position>,
    /// Why commits are less durable than the configuration says, according to the leader.
    pub impairment: Option<Impairment>,
    /// On a follower: how many commits on the leader have lowered `synchronous_commit`.
    pub leaders_lowered_commits: u64,
    /// The newest comparison of the nodes' data that any member knows, without its detail.
    pub last_comparison: Option<Summary>,
    /// See [`biha_core::Node::standbys_without_replay`].
    pub standbys_without_replay: BTreeSet<NodeId>,
    /// On the leader: the members to which a switchover would have to wait, each with the reason.
    pub switchover_obstacles: BTreeMap<NodeId, String>,
    /// See [`biha_core::Node::active_followers`].
    pub active_followers: BTreeSet<NodeId>,
    /// See [`biha_core::Node::standings`].
    pub standings: BTreeMap<NodeId, Standing>,
    /// See [`biha_core::Doubts::stamp`].
    pub doubts_stamp: Stamp,
    /// The members whose probe has failed.
    pub probe_failures: BTreeMap<NodeId, ProbeFailure>,
    /// Why the probe of this node's own server has failed.
    pub probe_detail: Option<String>,
    /// What this node has measured with the present heartbeat period.
    pub heartbeat_gaps: Option<HeartbeatGaps>,
    /// When this was published (CLOCK_BOOTTIME ms).
    pub published: Millis,
}

impl Status {
    /// Is the leader heard?
    pub fn is_leader_online(&self) -> bool {
        self.members.iter().any(|member| Some(member.id) == self.leader && member.online)
    }

    /// Where WAL that ends at `end` has left the leader's, if that is on the timeline on which it ends.
    pub fn fork_before(&self, end: Position) -> Option<Position> {
        match ancestry(end, &self.leader_history) {
            Ancestry::Diverged(lsn) if lsn > Lsn(0) => Some(Position { lsn, ..end }),
            Ancestry::Diverged(_) | Ancestry::Contained => None,
        }
    }

    /// How far the data of this member is trusted.
    pub fn standing(&self, id: NodeId) -> Standing {
        self.standings.get(&id).copied().unwrap_or_default()
    }

    /// Whether the replaced data may be removed for its disk space. The data may be the only intact copy until the operator has decided
    /// a dispute, or while no node that is free of doubt leads.
    pub fn may_give_up_replaced_data(&self) -> bool {
        let has_trusted_leader = self.leader.is_some_and(|id| !self.standing(id).is_in_doubt());
        let is_settled = |standing: &Standing| {
            !standing.is_in_doubt() || has_trusted_leader && *standing != Standing::Disputed
        };
        self.standings.values().all(is_settled)
    }

    /// Whether this member would leave an election to a follower that replays faster.
    pub fn is_slow(&self, id: NodeId) -> bool {
        self.standings.is_empty() && self.replay.is_slow(id, &self.config.settings)
    }

    /// A member in the form that forecasts take.
    pub fn heard(&self, member: &MemberStatus) -> Heard {
        let &MemberStatus { id, state, position, .. } = member;
        let has_failed = state == NodeState::NodeError || self.is_stalled(id);
        let confirms = !has_failed && !self.standbys_without_replay.contains(&id);
        Heard { id, state, position, confirms, is_slow: self.is_slow(id), standing: self.standing(id) }
    }

    fn all_heard(&self) -> Vec<Heard> {
        self.members.iter().map(|member| self.heard(member)).collect()
    }

    /// The members whose loss would stop writes, each with the reason.
    pub fn indispensable(&self) -> Vec<(NodeId, String)> {
        let losses = self.config.losses(&self.all_heard(), self.impairment);
        losses.into_iter().filter(|(_, loss)| !loss.writes).map(|(id, loss)| (id, loss.text)).collect()
    }

    /// See [`biha_core::ClusterConfig::missing_standbys`].
    pub fn missing_standbys(&self) -> Option<biha_core::MissingStandbys> {
        self.config.missing_standbys(&self.all_heard())
    }

    /// How long a failover would take now; `None` if no follower would take over and accept writes.
    pub fn failover_estimate(&self) -> Option<FailoverEstimate> {
        self.replay_estimate().filter(|_| self.indispensable().iter().all(|(id, _)| Some(*id) != self.leader))
    }

    /// As [`Self::failover_estimate`], but this assumes that enough members would remain.
    pub fn replay_estimate(&self) -> Option<FailoverEstimate> {
        self.replay
            .estimate(&self.config.settings, |id| self.is_slow(id))
            .filter(|_| !self.config.settings.service_mode)
    }

    /// Does `max_loss` hold for all acknowledged commits?
    pub fn max_loss_is_in_force(&self) -> bool {
        self.impairment.is_none() && self.config.max_loss_verdict().is_some_and(|(in_force, _)| in_force)
    }

    /// Does this member receive no WAL from the leader, although it hears the leader?
    pub fn is_stalled(&self, id: NodeId) -> bool {
        self.probe_failures.get(&id) == Some(&ProbeFailure::Wal)
    }

    /// Says what is wrong with a member whose probe has failed. Only the member itself knows the cause.
    pub fn describe_probe_failure(&self, id: NodeId) -> Option<String> {
        let text = format!("node {id} {}", self.probe_failures.get(&id)?.predicate());
        Some(match self.probe_detail.as_ref().filter(|_| id == self.node) {
            Some(detail) => format!("{text}: {detail}"),
            None => text,
        })
    }
}

// SAFETY: no other library uses this name.
static STATUS: Shared<Status, 32768> = unsafe { PgLwLock::new(c"biha status") };

/// Publishes the status.
pub fn publish(status: &Status) {
    STATUS.store(status);
}

/// The status that was last published; `None` if none was since shared memory was made.
pub fn status() -> Option<Status> {
    thread_local! {
        // The status is also read while the process exits, when a variable with a destructor may no longer exist.
        static LAST: ManuallyDrop<Decoded<Status>> = const { ManuallyDrop::new(Decoded::new(None)) };
    }
    LAST.with(|last| STATUS.load_cached(last))
}

pub(super) fn register() {
    pg_shmem_init!(STATUS);
}
