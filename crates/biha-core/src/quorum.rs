//! The arithmetic of quorums: how many votes elect a leader and renew its lease, when two leaders are possible, and
//! when every electing quorum holds every acknowledged commit.

use crate::config::{ClusterConfig, Member};
use crate::settings::Lossless;
use crate::{Millis, NodeId};

impl ClusterConfig {
    /// Number of votes that elect a leader, and of acknowledgements that renew its lease.
    pub fn nquorum(&self) -> usize {
        match self.settings.nquorum {
            Some(n) if self.awaited_nquorum().is_none() => n as usize,
            _ => self.voters().count() / 2 + 1,
        }
    }

    /// Number of live nodes, the leader included, that a leader needs to accept writes.
    pub fn minnodes(&self) -> usize {
        match self.settings.minnodes {
            Some(n) if self.awaited_minnodes().is_none() => n as usize,
            _ => self.nquorum(),
        }
    }

    /// The explicit nquorum, if there are too few voters for it yet. Until then the majority is used. The explicit
    /// number takes effect when the cluster has as many voters. At that moment a quorum consists of all voters, so
    /// it shares a voter with each majority before. Version 0.1.0 uses the number at once, and so elects nobody
    /// until then.
    pub fn awaited_nquorum(&self) -> Option<u32> {
        self.settings.nquorum.filter(|n| *n as usize > self.voters().count())
    }

    /// The explicit minnodes, if there are too few members for it yet.
    pub fn awaited_minnodes(&self) -> Option<u32> {
        self.settings.minnodes.filter(|n| *n as usize > self.full_members())
    }

    /// Number of members that have joined in full.
    pub(crate) fn full_members(&self) -> usize {
        self.members.values().filter(|member| !member.joining).count()
    }

    /// Is there a quorum of voters among these members?
    pub fn is_quorum(&self, includes: impl Fn(&NodeId) -> bool) -> bool {
        self.voters().filter(includes).count() >= self.nquorum()
    }

    /// The latest time that a quorum of voters has reached, if `reached` tells how far each voter has come; 0
    /// if too few have come anywhere. Raft finds its commit index in the same way.
    pub(crate) fn reached_by_quorum(&self, reached: impl Fn(NodeId) -> Option<Millis>) -> Millis {
        let mut all: Vec<Millis> = self.voters().filter_map(reached).collect();
        all.sort_unstable_by(|a, b| b.cmp(a));
        all.get(self.nquorum().saturating_sub(1)).copied().unwrap_or(0)
    }

    /// Can an explicit nquorum elect two leaders, because two quorums need not share a voter?
    pub fn disjoint_quorums(&self) -> bool {
        2 * self.nquorum() <= self.voters().count()
    }

    /// Can two leaders be elected, by this version or by an older one that a member may still use?
    pub fn two_leaders_possible(&self) -> bool {
        self.stale_quorums || self.disjoint_quorums()
    }

    /// Could a quorum of this configuration elect a leader of which no quorum of `new` knows? After a change
    /// of one voter the quorums overlap, but after a change of nquorum they may not. If two leaders were
    /// possible before, there is nothing to protect. And after a removal the old quorum is not asked, since a
    /// dead node must be removable.
    pub fn may_elect_beside(&self, new: &ClusterConfig) -> bool {
        let removal = new.members.len() < self.members.len();
        let promised = !self.two_leaders_possible() || !self.disjoint_quorums() && new.disjoint_quorums();
        !removal && promised && self.settings.nquorum != new.settings.nquorum
    }

    /// Do both configurations have the same voters and the same nquorum?
    pub(crate) fn has_same_quorums(&self, other: &ClusterConfig) -> bool {
        self.nquorum() == other.nquorum() && self.voters().eq(other.voters())
    }

    /// Does each quorum of this configuration include a quorum of `old`? It then has whatever all of those have.
    pub(crate) fn quorums_include_those_of(&self, old: &ClusterConfig) -> bool {
        let added = self.voters().filter(|id| !old.voters().any(|voter| voter == *id)).count();
        let keeps_voters = self.voters().count() == old.voters().count() + added;
        keeps_voters && self.nquorum() == old.nquorum() + added
    }

    /// Do commits wait for the same standbys as in `other`, and do the same quorums rely on them?
    pub(crate) fn protects_commits_as(&self, other: &ClusterConfig) -> bool {
        let (own, others) = (&self.settings, &other.settings);
        self.has_same_quorums(other)
            && self.wal_voters().eq(other.wal_voters())
            && (own.sync_standbys, own.lossless, own.max_loss)
                == (others.sync_standbys, others.lossless, others.max_loss)
    }

    /// Are commits acknowledged although these voters confirm none, at the latest after relaxed mode has lowered their number?
    pub(crate) fn commits_continue_without(&self, failed: &[NodeId]) -> bool {
        let left = u32::try_from(self.max_sync_standbys().saturating_sub(failed.len())).unwrap_or(u32::MAX);
        let may_relax = u32::try_from(self.settings.sync_standbys_min).is_ok_and(|min| left >= min);
        left >= self.settings.sync_standbys || may_relax && !self.next_relaxations(left, failed).is_empty()
    }

    /// The number of synchronous standbys that there can be: all voters that receive WAL, except the leader.
    pub(crate) fn max_sync_standbys(&self) -> usize {
        self.wal_voters().count().saturating_sub(1)
    }

    /// As [`ClusterConfig::max_sync_standbys`], once the members that were lost in relaxed mode are back.
    pub(crate) fn max_full_sync_standbys(&self) -> usize {
        let relaxed = self.settings.is_relaxed();
        let back =
            |member: &&Member| if relaxed { member.becomes_wal_voter() } else { member.is_wal_voter() };
        self.members.values().filter(back).count().saturating_sub(1)
    }

    /// Does every quorum that can elect a leader include a node that has every acknowledged commit? That is so if k +
    /// 1 + nquorum is more than the number of voters (R + W > N).
    pub(crate) fn quorums_have_commits(&self) -> bool {
        let k = self.settings.sync_standbys as usize;
        !self.two_leaders_possible() && k + 1 + self.nquorum() > self.voters().count()
    }

    /// The next configurations on the way to `count` standbys; none if there is no way. Five voters reach no standby only through four voters.
    pub(crate) fn next_relaxations(&self, count: u32, missing: &[NodeId]) -> Vec<ClusterConfig> {
        let direct = self.relaxed(count, missing);
        if !direct.is_empty() || count + 1 >= self.settings.sync_standbys {
            return direct;
        }
        let reaches_count = |step: &ClusterConfig| {
            let missing: Vec<NodeId> = step.wal_voters().filter(|id| missing.contains(id)).collect();
            !step.relaxed(count, &missing).is_empty()
        };
        // The steps differ only in who loses the vote.
        let steps = self.relaxed(count + 1, missing);
        if steps.first().is_some_and(reaches_count) { steps } else { Vec::new() }
    }

    /// The configurations in which commits wait for only `count` standbys, because these voters are missing; the best
    /// one first. If every quorum has every commit now, it has in them, too: where the lower number alone would not
    /// do, a missing voter loses its vote, as a joining member, until it has caught up. Of four voters two must lose
    /// their votes. That does not work with more voters, whose quorums could then lack an earlier commit.
    fn relaxed(&self, count: u32, missing: &[NodeId]) -> Vec<ClusterConfig> {
        let without_votes = |ids: &[NodeId]| {
            let mut config = self.clone();
            config.settings.relax_to(count);
            ids.iter().for_each(|id| config.suspend_vote(*id));
            config
        };
        let is_safe = |new: &ClusterConfig| new.quorums_overlap(self) && !self.may_lose_commits(&[], new);
        let without_two = missing.get(..2).map(without_votes).filter(is_safe);
        let all = std::iter::once(without_votes(&[]))
            .chain(missing.chunks(1).map(without_votes))
            .chain(without_two);
        all.filter(|new| !self.quorums_have_commits() || new.quorums_have_commits()).collect()
    }

    /// Does each quorum share a voter with each quorum of `larger`, which has all these voters?
    pub(crate) fn quorums_overlap(&self, larger: &ClusterConfig) -> bool {
        let is_part = self.voters().all(|id| larger.voters().any(|voter| voter == id));
        is_part && self.nquorum() + larger.nquorum() > larger.voters().count()
    }

    /// Takes the vote of a member that lacks commits in relaxed mode.
    pub(crate) fn suspend_vote(&mut self, id: NodeId) {
        self.members.entry(id).and_modify(|member| member.joining = true);
        self.settings.former_voters.insert(id);
    }

    /// Must commits wait for standbys, and does biha enforce that? Not while a new cluster still has fewer
    /// standbys than configured: its leader could commit nothing, and so add no member.
    pub fn enforces_sync_commit(&self) -> bool {
        let k = self.settings.sync_standbys as usize;
        k > 0 && self.settings.lossless != Lossless::Off && self.wal_voters().count() > k
    }

    /// Is every acknowledged commit on a member of every quorum that can elect a leader? Also returns the reason.
    pub fn lossless(&self) -> (bool, String) {
        if let Some((_, verdict)) = self.max_loss_verdict() {
            return (false, verdict);
        }
        let (k, nquorum, voters) =
            (self.settings.sync_standbys as usize, self.nquorum(), self.voters().count());
        if self.disjoint_quorums() {
            return (false, format!("two leaders possible: nquorum {nquorum} of {voters} voters"));
        }
        if self.stale_quorums {
            return (false, "two leaders possible: not every member has the new nquorum yet".to_owned());
        }
        if voters == 1 {
            return (true, "the only voter holds every commit".to_owned());
        }
        let sum = format!("{k} synchronous standbys + 1 + nquorum {nquorum}, {voters} voters");
        match k + 1 + nquorum > voters {
            true if k == 0 && self.settings.is_relaxed() => {
                (true, format!("every quorum includes the leader, which holds every commit: {sum}"))
            }
            _ if k == 0 && self.settings.sync_sites_now > 0 => (
                false,
                "a quorum can lack a commit that only another site has (sync_standbys is 0)".to_owned(),
            ),
            _ if k == 0 => (false, "replication is asynchronous (sync_standbys is 0)".to_owned()),
            _ if self.settings.lossless == Lossless::Off => {
                (false, "a commit's wait for standbys can be canceled (lossless is off)".to_owned())
            }
            _ if !self.enforces_sync_commit() => {
                (false, format!("fewer standbys than sync_standbys {k} asks for"))
            }
            true => (true, format!("every quorum holds every commit: {sum}")),
            false => (false, format!("a quorum can lack a commit: {sum}")),
        }
    }

    /// Could a quorum of `new` lack a commit that was acknowledged under this configuration? `between` are
    /// the configurations on the way from this one to `new`. A voter that was removed on the way may have
    /// been one of the few that had the commit. If `new` has its number again, that is another node.
    pub fn may_lose_commits(&self, between: &[ClusterConfig], new: &ClusterConfig) -> bool {
        let there = |id: &NodeId, config: &ClusterConfig| config.members.get(id).is_some_and(|m| !m.joining);
        let votes = |id: &NodeId| new.members.get(id).is_some_and(Member::is_wal_voter);
        let stays = |id: &NodeId| votes(id) && between.iter().all(|config| there(id, config));
        let removed = self.wal_voters().filter(|id| !stays(id)).count();
        // The leader has every commit, and stays a voter.
        let holders = 1 + (self.settings.sync_standbys as usize).saturating_sub(removed);
        holders + new.nquorum() <= new.voters().count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Mode;
    use crate::settings::Settings;

    fn of(ids: &[u32]) -> ClusterConfig {
        let member = Member::new("host", 5432, 5433, Mode::Regular);
        let members = ids.iter().map(|id| (NodeId(*id), member.clone())).collect();
        let settings = Settings { sync_standbys: 1, lossless: Lossless::Require, ..Settings::default() };
        ClusterConfig { members, settings, ..ClusterConfig::default() }
    }

    #[test]
    fn a_number_counts_when_there_are_so_many() {
        let counts = |ids: &[u32]| {
            let mut config = of(ids);
            (config.settings.nquorum, config.settings.minnodes) = (Some(3), Some(4));
            (config.nquorum(), config.minnodes())
        };
        assert_eq!(
            [&[1][..], &[1, 2], &[1, 2, 3], &[1, 2, 3, 4]].map(counts),
            [(1, 1), (2, 2), (3, 3), (3, 4)]
        );
    }

    #[test]
    fn up_to_five_voters_continue_without_any_standby() {
        for voters in 2..=7 {
            let mut config = of(&Vec::from_iter(1..=voters));
            config.settings.apply_default_level();
            config.derive_standbys();
            let followers: Vec<NodeId> = (2..=voters).map(NodeId).collect();
            assert_eq!(config.commits_continue_without(&followers), voters <= 5, "{voters}");
        }
    }

    #[test]
    fn who_was_removed_and_came_back_is_another() {
        let whole = of(&[1, 2, 3]);
        assert!(!whole.may_lose_commits(&[], &whole));
        // The commit may be on nodes 1 and 3 only. Then the new node 3 could be elected with node 2.
        assert!(whole.may_lose_commits(&[of(&[1, 2])], &whole));
    }
}
