//! Synchronous commit without loss. A new leader accepts writes only when enough standbys have the WAL that it
//! inherited, and a change of the configuration is settled only when no acknowledged commit depends on the
//! old one.
//!
//! Every quorum that can elect a leader must include a node that has all acknowledged commits: k + 1 +
//! nquorum > voters. This must hold at every moment, also from each configuration to the next.

use serde::{Deserialize, Serialize};

use crate::{ClusterConfig, Lossless, Millis, NodeId, Position};

use crate::node::Leader;
use crate::node::barrier::{FlushBarrier, InheritedWal};
use crate::node::{Node, Role};

/// While standbys are waited for, their progress is polled every so many ms.
const POLL_INTERVAL: Millis = 5;
/// For so many ms after a promotion it is polled every ms, because clients wait and a standby usually needs less time.
const FAST_POLLING: Millis = 100;

/// What a commit waits for now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SyncRule {
    /// So many standbys must have flushed it; 0 if it waits for none.
    pub standbys: u32,
    /// The members that count. The leader may be one of them, which changes nothing.
    pub members: Vec<NodeId>,
    /// biha enforces the wait, and does not leave it to PostgreSQL alone.
    pub enforced: bool,
}

impl SyncRule {
    /// The rule of a configuration that all nodes know.
    pub fn of(config: &ClusterConfig) -> SyncRule {
        SyncRule {
            standbys: config.settings.sync_standbys,
            members: config.wal_voters().collect(),
            enforced: config.enforces_sync_commit(),
        }
    }
}

impl Node {
    /// May this leader accept writes, and so show its clients what it inherited? In Raft a leader commits
    /// entries of older terms only together with one of its own (Ongaro 2014, §3.6.2). Here the first record
    /// of its own timeline must be on enough standbys, and the configuration that says how many are enough
    /// must be on a quorum.
    pub(in crate::node) fn inherited_is_safe(&mut self) -> bool {
        let (synced, hint) = (self.server.sync_flushed, self.server.position_hint);
        let enforced = self.config.enforces_sync_commit();
        let guarded = self.guards_commits();
        let count = self.config.settings.sync_standbys;
        let Role::Leader(leader) = &mut self.role else { return false };
        let (Some(opened), Some(end)) = (leader.history.last(), hint) else { return false };
        if leader.inherited_wal == InheritedWal::Unknown
            && end.timeline == opened.timeline
            && end.lsn > opened.fork
        {
            leader.inherited_wal = InheritedWal::Until(end.lsn);
        }
        if let InheritedWal::Until(end) = leader.inherited_wal
            && (!enforced || synced >= end)
            && leader.change.is_none()
            && !leader.awaits_fewer_than(count)
        {
            leader.inherited_wal = InheritedWal::Safe;
        }
        !guarded || leader.inherited_wal == InheritedWal::Safe
    }

    /// Must a quorum have the configuration before this leader accepts writes? Also where relaxed mode lets commits wait for
    /// no standby: as long as a quorum does not know that, it could elect a node that lacks them.
    fn guards_commits(&self) -> bool {
        self.config.enforces_sync_commit() || self.config.settings.is_relaxed()
    }

    /// When to poll again how much the standbys have flushed.
    pub(in crate::node) fn sync_deadline(&self) -> Millis {
        let Role::Leader(leader) = &self.role else { return Millis::MAX };
        let promoted = !leader.history.is_empty();
        let waits = leader.inherited_wal != InheritedWal::Safe || leader.change.is_some();
        let waits =
            self.guards_commits() && waits || leader.admission.is_some() || leader.former_count.is_some();
        let is_urgent = !leader.is_open() && self.now < leader.promoted_at() + FAST_POLLING;
        let interval = if is_urgent { 1 } else { POLL_INTERVAL };
        if promoted && waits { self.now + interval } else { Millis::MAX }
    }

    /// What a commit waits for now. Until a quorum has a new configuration, the next leader may be elected by it or by
    /// the one before. So the higher number of standbys is in force, and only voters of both count. A configuration
    /// that does not enforce synchronous commits has no say. Once a quorum has the new one, only its voters elect.
    pub(in crate::node) fn sync_rule(&self) -> SyncRule {
        let Role::Leader(leader) = &self.role else { return self.rule_without_leadership() };
        let mut rule = Self::rule_of_leader(&self.config, leader);
        rule.members.retain(|id| !self.is_useless_referee(*id));
        if let Some(former) = leader.former_count.filter(|_| rule.standbys > 0) {
            rule.standbys = rule.standbys.max(former.standbys);
        }
        rule
    }

    fn rule_of_leader(config: &ClusterConfig, leader: &Leader) -> SyncRule {
        let new = leader.admission.as_ref().map_or(config, |admission| &admission.next);
        let change = leader.change.as_ref().filter(|change| !change.is_on_quorum());
        let old = change.and_then(|change| change.old.last()).filter(|old| old.enforces_sync_commit());
        let (mut rule, Some(old)) = (SyncRule::of(new), old.map(SyncRule::of)) else {
            return SyncRule::of(new);
        };
        if !rule.enforced {
            return SyncRule { standbys: rule.standbys.max(old.standbys), ..old };
        }
        rule.standbys = rule.standbys.max(old.standbys);
        rule.members.retain(|id| old.members.contains(id));
        rule
    }

    /// The rule on a node that does not lead. If its server is still out of recovery, the next leader may already have
    /// let its own commits wait for fewer standbys. That must not acknowledge any commit here.
    fn rule_without_leadership(&self) -> SyncRule {
        let rule = SyncRule::of(&self.config);
        let full = self.config.settings.full_sync_standbys();
        if self.server.in_production && rule.standbys < full {
            let enforced = self.config.settings.lossless != Lossless::Off;
            return SyncRule { standbys: full, enforced, ..rule };
        }
        rule
    }

    /// The server learns of a decision only after the step in which it was made. So a change made in the last
    /// step is in force now.
    pub(in crate::node) fn begin_step(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let change = leader.change.as_mut().map(|change| &mut change.barrier);
        let admission = leader.admission.as_mut().map(|admission| &mut admission.barrier);
        let former = leader.former_count.as_mut().map(|former| &mut former.barrier);
        let handover = leader.ongoing_handover.as_mut().filter(|ongoing| ongoing.is_announced());
        let handover = handover.map(|ongoing| &mut ongoing.end);
        for barrier in [change, admission, former, handover, Some(&mut leader.sites_barrier)]
            .into_iter()
            .flatten()
            .filter(|barrier| **barrier == FlushBarrier::New)
        {
            *barrier = FlushBarrier::InForce;
        }
    }

    /// The end of the WAL, if every commit after it waits for what [`Node::sync_rule`] says. PostgreSQL may still count
    /// former standbys as synchronous, and then it is not known.
    pub(in crate::node) fn end_of_former_rule(&self) -> Option<Position> {
        self.server.position_hint.filter(|_| !self.server.counts_former_standbys)
    }

    /// Do enough standbys of the new configuration have everything that was acknowledged by the old one?
    /// While PostgreSQL still counts former standbys as synchronous, commits may be acknowledged by those,
    /// and the answer is no.
    pub(in crate::node) fn change_is_flushed(&mut self) -> bool {
        let (synced, hint) = (self.server.sync_flushed, self.end_of_former_rule());
        let guarded = self.config.enforces_sync_commit();
        let config = &self.config;
        let Role::Leader(leader) = &mut self.role else { return false };
        let fewer = leader.awaits_fewer_than(config.settings.sync_standbys);
        let Some(change) = &mut leader.change else { return false };
        if !guarded {
            return true;
        }
        if change.old.iter().all(|old| old.protects_commits_as(config)) {
            // This includes the first change of a new leader, whose server may still have the standbys of an older configuration.
            return !self.server.counts_former_standbys;
        }
        change.barrier.advance(hint);
        !fewer && change.barrier.is_passed_by(synced)
    }
}
