//! The only answer to the question whether writes continue without some members.

use std::collections::BTreeSet;

use crate::{ClusterConfig, Mode, NodeId};

/// What a running member contributes to the leader's ability to accept writes.
#[derive(Clone, Copy, Debug)]
pub struct Contribution<'a> {
    /// It leads.
    pub is_leader: bool,
    /// Its vote counts.
    pub votes: bool,
    /// It writes or receives WAL.
    pub has_wal: bool,
    /// Empty if it has no site.
    pub site: &'a str,
}

/// What the leader needs to accept writes.
#[derive(Clone, Copy, Debug)]
pub struct WriteNeeds {
    /// Votes, including its own.
    pub nquorum: usize,
    /// Running nodes, including itself.
    pub minnodes: usize,
    /// Synchronous standbys.
    pub sync_standbys: usize,
    /// Other sites with a copy of each commit.
    pub sync_sites: usize,
}

/// The first need that is not met: how many are left, and how many are needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Shortfall {
    /// See [`WriteNeeds::nquorum`].
    #[error("{0} votes are left, and nquorum is {1}")]
    Votes(usize, usize),
    /// See [`WriteNeeds::minnodes`].
    #[error("{0} nodes are left, and minnodes is {1}")]
    Nodes(usize, usize),
    /// See [`WriteNeeds::sync_standbys`].
    #[error("{0} followers are left, and sync_standbys is {1}")]
    Standbys(usize, usize),
    /// See [`WriteNeeds::sync_sites`].
    #[error("{0} other sites are left, and sync_sites is {1}")]
    Sites(usize, usize),
}

impl WriteNeeds {
    /// What remains of these needs with this value of `sync_standbys_min`.
    pub fn relaxed(self, sync_standbys_min: i32) -> WriteNeeds {
        match usize::try_from(sync_standbys_min) {
            Ok(min) => WriteNeeds { sync_standbys: self.sync_standbys.min(min), sync_sites: 0, ..self },
            Err(_) => self,
        }
    }

    /// Why writes would wait if only these members ran; `None` if they would continue.
    pub fn unmet_by(self, running: &[Contribution<'_>]) -> Option<Shortfall> {
        let votes = running.iter().filter(|member| member.votes).count();
        let with_wal = || running.iter().filter(|member| member.has_wal);
        let standbys = with_wal().filter(|member| member.votes && !member.is_leader).count();
        let sites: BTreeSet<&str> =
            with_wal().map(|member| member.site).filter(|site| !site.is_empty()).collect();
        let other_sites = sites.len().saturating_sub(1);
        if votes < self.nquorum {
            Some(Shortfall::Votes(votes, self.nquorum))
        } else if running.len() < self.minnodes {
            Some(Shortfall::Nodes(running.len(), self.minnodes))
        } else if standbys < self.sync_standbys {
            Some(Shortfall::Standbys(standbys, self.sync_standbys))
        } else if other_sites < self.sync_sites {
            Some(Shortfall::Sites(other_sites, self.sync_sites))
        } else {
            None
        }
    }
}

impl ClusterConfig {
    pub(crate) fn write_needs(&self) -> WriteNeeds {
        WriteNeeds {
            nquorum: self.nquorum(),
            minnodes: self.minnodes(),
            sync_standbys: self.settings.full_sync_standbys() as usize,
            sync_sites: self.settings.sync_sites_now as usize,
        }
    }

    pub(crate) fn contributions(
        &self,
        leader: Option<NodeId>,
        runs: impl Fn(NodeId) -> bool,
    ) -> Vec<Contribution<'_>> {
        let running = self.members.iter().filter(|(id, member)| !member.joining && runs(**id));
        let contributions = running.map(|(id, member)| Contribution {
            is_leader: Some(*id) == leader,
            votes: member.is_voter(),
            has_wal: member.mode != Mode::Referee,
            site: &member.site,
        });
        contributions.collect()
    }

    /// Why writes would wait while a follower restarts, if `runs` tells which members are there otherwise. Relaxed mode continues at
    /// once without a standby that announces its stop.
    pub fn pause_without(
        &self,
        follower: NodeId,
        leader: NodeId,
        runs: impl Fn(NodeId) -> bool,
    ) -> Option<String> {
        let needs = self.write_needs().relaxed(self.settings.sync_standbys_min);
        let reason = needs.unmet_by(&self.contributions(Some(leader), |id| id != follower && runs(id)))?;
        Some(format!("writes would wait while node {follower} restarts: {reason}"))
    }

    /// Whether commits that wait for so many standbys would wait for the stream of a follower that still votes, if `receives` tells which
    /// other members have WAL.
    pub(crate) fn commits_need(
        &self,
        follower: NodeId,
        leader: NodeId,
        standbys: u32,
        receives: impl Fn(NodeId) -> bool,
    ) -> bool {
        let Some(member) = self.members.get(&follower) else { return false };
        let all = self.write_needs();
        let sync_standbys = if member.is_voter() { standbys as usize } else { 0 };
        WriteNeeds { nquorum: 0, minnodes: 0, sync_standbys, ..all }
            .unmet_by(&self.contributions(Some(leader), |id| id != follower && receives(id)))
            .is_some()
    }
}
