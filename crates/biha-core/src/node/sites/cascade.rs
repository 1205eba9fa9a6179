//! Who receives WAL from another member than the leader. At each other site one member, the relay, receives from the leader, and the
//! others from it. So the WAN link between the sites carries the WAL once.
//!
//! PostgreSQL counts only its own standbys as synchronous. So further voters receive from the leader while commits or consumers would have
//! too few to wait for.
//!
//! Nobody gets WAL in this way that its leader lacks: both members must be on the leader's timeline, on which only that leader has
//! written. After each change of leader a member first receives from the new one, once it is known that its WAL has not diverged.

use std::collections::BTreeMap;

use crate::config::Mode;
use crate::message::NodeState;
use crate::{ClusterConfig, Lsn, Millis, NodeId, Position};

use crate::node::commit::standbys::CAUGHT_UP;
use crate::node::{MemberView, Node};

/// The members that lack some of the leader's WAL: where their own ends, and since when it does.
pub(in crate::node) type Behind = BTreeMap<NodeId, (Option<Position>, Millis)>;

impl Node {
    /// The leader, if members may receive its WAL from each other.
    fn leader_of_cascades(&self) -> Option<NodeId> {
        let leader = self.leader().filter(|id| !self.config.site_of(*id).is_empty());
        // Two leaders of one term would write on timelines of the same number.
        leader.filter(|_| !self.config.two_leaders_possible())
    }

    /// Where a member's WAL ends, as the leader has heard it. All nodes go by this, so that they choose the same relay.
    fn reported_position(&self, id: NodeId) -> Option<Position> {
        match &self.known_leader {
            Some(known) => known.heartbeat.peers.iter().find(|peer| peer.id == id)?.position,
            None if id == self.hard.node => self.position(),
            None => self.peers.get(&id)?.position,
        }
    }

    /// Notes whose WAL stands still. The controller of such a member may answer while its server hangs, or reaches nobody.
    pub(in crate::node) fn tick_cascades(&mut self) {
        let Some(leader) = self.leader_of_cascades() else { return self.behind.clear() };
        let end = self.reported_position(leader);
        let behind = self.config.members.keys().filter_map(|id| {
            let position = self.reported_position(*id);
            let unchanged = self.behind.get(id).copied().filter(|(known, _)| *known == position);
            (position < end).then(|| (*id, unchanged.unwrap_or((position, self.now))))
        });
        self.behind = behind.collect();
    }

    /// Is this node to receive WAL from another member than the leader?
    pub(in crate::node) fn is_cascaded(&self) -> bool {
        self.repair_source().is_some()
            || self.config.is_far(self.hard.node)
                && self.wal_sources(&self.member_views()).contains_key(&self.hard.node)
    }

    /// The members that are to receive WAL from another one than the leader, each with that one.
    pub(in crate::node) fn wal_sources(&self, members: &[MemberView]) -> BTreeMap<NodeId, NodeId> {
        let Some(leader) = self.leader_of_cascades() else { return BTreeMap::new() };
        // Positions come with the heartbeats.
        let period = Millis::from(self.config.settings.heartbeat_send_period);
        let patience = (self.election_timeout() / 2).max(2 * period);
        let receiving =
            members.iter().filter(|member| member.state == NodeState::Follower).filter_map(|member| {
                let position = self.reported_position(member.id)?;
                let is_stalled =
                    self.behind.get(&member.id).is_some_and(|(_, since)| self.now >= since + patience);
                (position.timeline == self.hard.term.0 && !is_stalled).then_some((member.id, position.lsn))
            });
        plan(&self.config, leader, &receiving.collect(), self.server.decodes)
    }
}

/// `receiving` has the members that get the leader's WAL now, and how far they have it. With `decodes` there may be logical slots, which
/// only the leader's own standbys can copy. So whoever may lead next receives from the leader then.
fn plan(
    config: &ClusterConfig,
    leader: NodeId,
    receiving: &BTreeMap<NodeId, Lsn>,
    decodes: bool,
) -> BTreeMap<NodeId, NodeId> {
    let votes = |id: &NodeId| config.members[id].is_voter();
    let mut sources = BTreeMap::new();
    for mut members in config.wal_members_at_other_sites(leader) {
        members.retain(|id| receiving.contains_key(id) && config.members[id].mode == Mode::Regular);
        let most = members.iter().map(|id| receiving[id].0).max().unwrap_or(0);
        let able = members.iter().copied().filter(|id| most - receiving[id].0 <= CAUGHT_UP);
        let Some(relay) = able.min_by_key(|id| (!votes(id), *id)) else { continue };
        members.retain(|id| *id != relay && !(decodes && config.members[id].is_electable()));
        sources.extend(members.into_iter().map(|id| (id, relay)));
    }
    // One more than commits wait for, so that the loss of a standby holds up none of them.
    let for_commits = match config.settings.full_sync_standbys() as usize {
        0 => 0,
        standbys => standbys + 1,
    };
    let for_consumers = config.voters().count().saturating_sub(config.nquorum());
    let (below, direct): (Vec<NodeId>, Vec<NodeId>) =
        config.wal_voters().filter(|id| receiving.contains_key(id)).partition(|id| sources.contains_key(id));
    for id in below.iter().take(for_commits.max(for_consumers).saturating_sub(direct.len())) {
        sources.remove(id);
    }
    sources
}

#[cfg(test)]
mod tests {
    use crate::Member;

    use super::*;

    /// A cluster with a letter for each member's site, a capital one if it has a vote.
    fn config(members: &str) -> ClusterConfig {
        let member = |site: char| Member {
            site: site.to_ascii_lowercase().to_string(),
            can_vote: site.is_uppercase(),
            ..Member::new("db", 5432, 5433, Mode::Regular)
        };
        ClusterConfig {
            members: (1..).map(NodeId).zip(members.chars().map(member)).collect(),
            ..Default::default()
        }
    }

    /// Who receives from whom while node 1 leads, and these nodes are away.
    fn sources(config: &ClusterConfig, away: &[u32], decodes: bool) -> Vec<(u32, u32)> {
        let there = config.members.keys().skip(1).filter(|id| !away.contains(&id.0));
        let planned = plan(config, NodeId(1), &there.map(|id| (*id, Lsn(1))).collect(), decodes);
        planned.into_iter().map(|(id, from)| (id.0, from.0)).collect()
    }

    #[test]
    fn the_line_carries_wal_once() {
        assert_eq!(sources(&config("AaAbbb"), &[], false), [(5, 4), (6, 4)]);
        assert_eq!(sources(&config("AaAbbb"), &[4], false), [(6, 5)]);
        assert_eq!(sources(&config("AAbbBc"), &[], false), [(3, 5), (4, 5)]);
        assert_eq!(sources(&config("AABBCC"), &[], false), [(4, 3), (6, 5)]);
    }

    #[test]
    fn voters_that_are_needed_receive_from_the_leader() {
        let mut config = config("AAABBb");
        assert_eq!(sources(&config, &[2], false), [(5, 4), (6, 4)]);
        assert_eq!(sources(&config, &[2, 3], false), [(6, 4)], "consumers wait for two");
        assert_eq!(sources(&config, &[], true), [(6, 4)], "it copies logical slots");
        config.settings.sync_standbys = 2;
        assert_eq!(sources(&config, &[], false), [(5, 4), (6, 4)]);
        assert_eq!(sources(&config, &[2], false), [(6, 4)], "commits wait for two, and one may fail");
    }

    #[test]
    fn a_member_that_is_far_behind_catches_up_at_its_own_site() {
        let receiving = [(NodeId(2), Lsn(0)), (NodeId(3), Lsn(CAUGHT_UP + 1))].into();
        assert_eq!(plan(&config("Abb"), NodeId(1), &receiving, false), [(NodeId(2), NodeId(3))].into());
    }
}
