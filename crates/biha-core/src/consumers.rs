//! Consumers of WAL outside of the cluster, such as a backup server or a subscriber. They receive only WAL that every possible next
//! leader has: a consumer that is ahead of the new leader cannot continue there, or misses changes.
//!
//! The rule depends on which members can be elected, not on which members are reachable. A member that is down can return after the
//! leader has failed, and win the election with the WAL that it had.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{ClusterConfig, Lsn, Node, NodeId, NodeState};

/// Which members must have flushed WAL before a consumer receives it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConsumerRule {
    /// The member that wrote the WAL, and therefore has all of it.
    leader: NodeId,
    /// All voters, referees included.
    voters: Vec<NodeId>,
    /// The voters that can be elected.
    electable: Vec<NodeId>,
    nquorum: usize,
    /// The members of each site other than the leader's.
    sites: Vec<Vec<NodeId>>,
    /// How many of those sites must have the WAL (`sync_sites`).
    site_count: usize,
    /// Members whose flush position proves nothing. A member that is being re-cloned streams through its slot, too.
    ignored: Vec<NodeId>,
    /// No further WAL is released: it is not known which configuration would elect the next leader.
    suspended: bool,
}

impl ClusterConfig {
    /// The rule for the WAL of this leader, provided that a quorum has this configuration.
    pub fn consumer_rule(&self, leader: NodeId) -> ConsumerRule {
        let electable = self.members.iter().filter(|(_, member)| member.is_electable());
        let sites = self.settings.sync_sites_now as usize;
        ConsumerRule {
            leader,
            voters: self.voters().collect(),
            electable: electable.map(|(id, _)| *id).collect(),
            nquorum: self.nquorum(),
            sites: self.wal_members_at_other_sites(leader),
            // A leader without a site may be at any of them, so one more is needed.
            site_count: sites + usize::from(sites > 0 && self.site_of(leader).is_empty()),
            ignored: Vec::new(),
            suspended: false,
        }
    }
}

impl Node {
    /// The rule for this node's WAL; `None` if the node does not lead. The last rule of a leader stays valid after its leadership
    /// has ended, because a voter stops receiving WAL before it votes.
    pub fn consumer_rule(&self) -> Option<ConsumerRule> {
        if !self.state().is_leader() {
            return None;
        }
        let members = self.view().members.into_iter();
        let absent = members.filter(|m| matches!(m.state, NodeState::Unknown | NodeState::NodeError));
        Some(ConsumerRule {
            ignored: absent.map(|member| member.id).collect(),
            suspended: self.is_changing(),
            ..self.config().consumer_rule(self.hard().node)
        })
    }
}

impl ConsumerRule {
    /// Whether every possible next leader has WAL that the leader and these other members have flushed.
    ///
    /// A voter refuses a candidate that has less WAL. So a member that lacks the WAL can only be elected by a quorum of voters that
    /// lack it, too.
    pub fn survives_election(&self, has_flushed: impl Fn(NodeId) -> bool) -> bool {
        let has = |id: &NodeId| *id == self.leader || has_flushed(*id);
        self.electable.iter().all(has) || self.voters.iter().filter(|id| !has(id)).count() < self.nquorum
    }

    fn is_met(&self, has_flushed: impl Fn(NodeId) -> bool) -> bool {
        let has = |id: NodeId| !self.ignored.contains(&id) && has_flushed(id);
        let sites = self.sites.iter().filter(|members| members.iter().any(|id| has(*id))).count();
        !self.suspended && self.survives_election(has) && sites >= self.site_count
    }

    /// The position up to which a consumer may receive WAL, given the members' flush positions on the leader's timeline, which begins at
    /// `fork`.
    ///
    /// A position counts only if it is past `fork`. Until then the member could vote for a candidate on another timeline that lacks
    /// the WAL which this leader inherited (Ongaro 2014, §3.6.2).
    pub fn safe_end(&self, flushed: &BTreeMap<NodeId, Lsn>, fork: Lsn) -> Lsn {
        let ends = flushed.values().copied().chain([Lsn(u64::MAX)]).filter(|end| *end > fork);
        let is_safe = |end: &Lsn| self.is_met(|id| flushed.get(&id).is_some_and(|flushed| flushed >= end));
        ends.filter(is_safe).max().unwrap_or(Lsn(0))
    }
}

#[cfg(test)]
mod tests {
    use crate::Mode::{Referee, RefereeWithWal, Regular};
    use crate::{Member, Mode};

    use super::*;

    const ALL: u64 = u64::MAX;

    fn config(modes: &[Mode]) -> ClusterConfig {
        let member = |(id, mode): (u32, &Mode)| (NodeId(id), Member::new("db", 5432, 5433, *mode));
        ClusterConfig { members: (1..).zip(modes).map(member).collect(), ..ClusterConfig::default() }
    }

    /// Node 1 leads a timeline that begins at 10. The flush positions are those of node 2 and the following nodes.
    fn safe_end(rule: &ConsumerRule, flushed: &[u64]) -> u64 {
        rule.safe_end(&(2..).map(NodeId).zip(flushed.iter().copied().map(Lsn)).collect(), Lsn(10)).0
    }

    #[test]
    fn a_consumer_receives_only_what_every_electable_quorum_has() {
        let end =
            |modes: &[Mode], flushed: &[u64]| safe_end(&config(modes).consumer_rule(NodeId(1)), flushed);
        assert_eq!(end(&[Regular], &[]), ALL);
        assert_eq!(end(&[Regular; 2], &[]), ALL, "no leader is elected without node 1");
        assert_eq!(end(&[Regular; 3], &[20, 30]), 30);
        assert_eq!(end(&[Regular; 3], &[]), 0);
        assert_eq!(end(&[Regular; 5], &[20, 50, 40, 30]), 40);
        assert_eq!(end(&[Regular, Regular, Referee], &[]), 0, "the referee would elect node 2");
        assert_eq!(end(&[Regular, Regular, Referee], &[20]), 20);
        assert_eq!(end(&[Regular, Regular, RefereeWithWal], &[0, 30]), 30);
        assert_eq!(end(&[Regular; 3], &[10, 5]), 0, "no follower is on the leader's timeline yet");
    }

    #[test]
    fn a_member_that_cannot_be_elected_is_not_awaited() {
        let changes: [fn(&mut Member); 3] =
            [|m| m.can_be_leader = false, |m| m.can_vote = false, |m| m.joining = true];
        for change in changes {
            let mut config = config(&[Regular, Regular, Referee]);
            config.members.entry(NodeId(2)).and_modify(change);
            assert_eq!(safe_end(&config.consumer_rule(NodeId(1)), &[]), ALL);
        }
    }

    #[test]
    fn other_sites_are_awaited_if_commits_wait_for_them() {
        let mut config = config(&[Regular; 3]);
        for (member, site) in config.members.values_mut().zip(["north", "north", "south"]) {
            member.site = site.to_owned();
        }
        assert_eq!(safe_end(&config.consumer_rule(NodeId(1)), &[30, 20]), 30);
        config.settings.sync_sites_now = 1;
        assert_eq!(safe_end(&config.consumer_rule(NodeId(1)), &[30, 20]), 20);
    }

    #[test]
    fn absent_members_and_unsettled_configurations_release_nothing() {
        let rule = config(&[Regular; 3]).consumer_rule(NodeId(1));
        assert_eq!(safe_end(&ConsumerRule { ignored: vec![NodeId(3)], ..rule.clone() }, &[20, 30]), 20);
        assert_eq!(safe_end(&ConsumerRule { suspended: true, ..rule }, &[20, 30]), 0);
    }
}
