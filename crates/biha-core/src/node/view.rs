//! What a node shows of itself and of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::Mode;
use crate::message::NodeState;
use crate::wal::history::HistoryEntry;
use crate::{Millis, MissingWal, NodeId, Position, Term};

use super::commit::sync::SyncRule;
use super::{Node, Role, Wal};

/// A member, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberView {
    /// The member's number.
    pub id: NodeId,
    /// Its state; UNKNOWN if it was not heard within the election timeout.
    pub state: NodeState,
    /// The last state that it reported, to this node or to the leader.
    pub last_known: NodeState,
    /// It was heard within the election timeout.
    pub online: bool,
    /// How long ago it was heard, in ms; `None` for this node itself, and for a member that was never heard.
    pub since_heard: Option<Millis>,
    /// The end of its WAL, as it last reported it.
    pub position: Option<Position>,
    /// The shortest time in which it has answered this node's heartbeats, in ms; `None` if this node does not lead.
    pub round_trip: Option<Millis>,
}

/// The cluster, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// This node's term.
    pub term: Term,
    /// The leader, if one is known and not known to be dead.
    pub leader: Option<NodeId>,
    /// This node's state.
    pub state: NodeState,
    /// This node leads, and a commit that finds the gate shut may wait for it to open again.
    pub lease_renewable: bool,
    /// This node leads, and has begun to hand over. Its gate is open until the preparations are done.
    pub handover_has_begun: bool,
    /// This node leads, and has shut its gate to hand over to this member.
    pub hands_over_to: Option<NodeId>,
    /// All members, this node included.
    pub members: Vec<MemberView>,
    /// The members that are to receive WAL from another one than the leader, each with that one.
    pub wal_sources: BTreeMap<NodeId, NodeId>,
    /// What a commit waits for.
    pub sync: SyncRule,
    /// The WAL that keeps this node from being elected.
    pub awaited_wal: Option<MissingWal>,
    /// This node leads, and was elected without this WAL.
    pub discarded_wal: Option<MissingWal>,
    /// This node leads, and its predecessor has sealed the WAL at this position.
    pub predecessors_seal: Option<Position>,
    /// This node leads and has raised the durability, but standbys may still lack commits that were acknowledged before.
    pub raises_durability: bool,
    /// This node leads, and only referees are known to have a usable copy of its commits.
    pub relies_on_referees: bool,
}

impl Node {
    /// Does this node lead, and is a change of the configuration not settled yet, or about to begin?
    pub fn is_changing(&self) -> bool {
        matches!(&self.role, Role::Leader(leader)
            if leader.change.is_some() || leader.admission.is_some() || leader.former_count.is_some())
    }

    /// On the leader: the members to which a switchover would have to wait now, each with the reason. Replay is not considered.
    pub fn switchover_obstacles(&self) -> BTreeMap<NodeId, String> {
        self.config.members.keys().filter_map(|id| Some((*id, self.switchover_obstacle(*id)?))).collect()
    }

    /// On the leader: the members that answer its heartbeats, and stream WAL unless they are referees without WAL.
    pub fn active_followers(&self) -> BTreeSet<NodeId> {
        let Role::Leader(leader) = &self.role else { return BTreeSet::new() };
        let active = self.config.members.iter().filter(|(id, member)| {
            leader.is_live(**id, self.now, self.election_timeout())
                && leader.ack(**id).is_some_and(|ack| ack.streaming || member.mode == Mode::Referee)
        });
        active.map(|(id, _)| *id).collect()
    }

    /// This node's state, as users see it.
    pub fn state(&self) -> NodeState {
        if self.hard.error.is_some() {
            return NodeState::NodeError;
        }
        match &self.role {
            Role::Leader(leader) if leader.is_open() => return NodeState::LeaderRw,
            Role::Leader(_) => return NodeState::LeaderRo,
            Role::Candidate(_) => return NodeState::Candidate,
            Role::Follower(_) => {}
        }
        if self.own_member().is_some_and(|m| m.mode == Mode::Referee) {
            return NodeState::Referee;
        }
        match (self.wal, &self.known_leader) {
            (Wal::Unknown, _) if self.server == Default::default() => NodeState::PreStartup,
            (Wal::Unknown, _) => NodeState::Startup,
            (Wal::Receiving { .. }, _) => NodeState::Follower,
            (Wal::Stopped { .. } | Wal::Fetching, Some(_)) => NodeState::FollowerOffered,
            (Wal::Stopped { .. } | Wal::Fetching, None) => NodeState::Forming,
        }
    }

    /// The timeline history of the leader that this node has heard, oldest first; empty if it knows none.
    pub fn leader_history(&self) -> &[HistoryEntry] {
        self.known_leader.as_ref().map_or(&[], |known| &known.heartbeat.history)
    }

    /// The leader, if one is known and not known to be dead.
    pub(super) fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Leader(_) => Some(self.hard.node),
            Role::Candidate(_) => None,
            Role::Follower(_) => self.heard_leader(),
        }
    }

    /// The cluster as this node sees it now.
    pub fn view(&self) -> View {
        let leader = self.leader();
        let members = self.member_views();
        let leading = match &self.role {
            Role::Leader(leader) => Some(leader),
            _ => None,
        };
        let lease_renewable =
            leading.is_some_and(|leader| leader.lease_renewable(self.now, self.election_timeout()));
        let handover = leading.and_then(|leader| leader.ongoing_handover);
        let handover_has_begun = handover.is_some();
        let hands_over_to = handover.filter(|handover| handover.is_announced()).map(|ongoing| ongoing.target);
        let (term, state, sync) = (self.hard.term, self.state(), self.standby_rules().0);
        let mut wal_sources = self.wal_sources(&members);
        wal_sources.extend(self.repair_source().map(|source| (self.hard.node, source)));
        View {
            term,
            leader,
            state,
            lease_renewable,
            handover_has_begun,
            hands_over_to,
            members,
            wal_sources,
            sync,
            awaited_wal: self.awaited_wal(),
            discarded_wal: leading.and_then(|leader| leader.discarded_wal),
            predecessors_seal: leading.and_then(|leader| leader.predecessors_seal),
            relies_on_referees: leading.is_some()
                && self.config.wal_voters().any(|id| self.is_referee(id))
                && !self.has_data_follower(),
            raises_durability: (leading.and_then(|leader| leader.change.as_ref()?.old.first())).is_some_and(
                |old| {
                    self.config.quorums_limit_loss()
                        && (!old.quorums_limit_loss()
                            || old.settings.max_loss != self.config.settings.max_loss)
                },
            ),
        }
    }

    pub(super) fn member_views(&self) -> Vec<MemberView> {
        self.config.members.keys().map(|id| self.member_view(*id)).collect()
    }

    fn member_view(&self, id: NodeId) -> MemberView {
        if id == self.hard.node {
            let state = self.state();
            let position = self.position();
            let (last_known, online) = (state, true);
            return MemberView {
                id,
                state,
                last_known,
                online,
                since_heard: None,
                position,
                round_trip: None,
            };
        }
        let ack = match &self.role {
            Role::Leader(leader) => leader.ack(id),
            Role::Follower(_) | Role::Candidate(_) => None,
        };
        let peer = self.peers.get(&id);
        let since_heard = peer.and_then(|p| p.heard_at).map(|at| self.now.saturating_sub(at));
        let online = since_heard.is_some_and(|ms| ms < self.election_timeout());
        MemberView {
            id,
            state: peer.filter(|_| online).map_or(NodeState::Unknown, |p| p.state),
            last_known: peer.map_or(NodeState::Unknown, |p| p.last_known_state()),
            online,
            since_heard,
            position: peer.and_then(|p| p.position),
            round_trip: ack.map(|ack| ack.round_trip),
        }
    }
}
