//! Relaxed mode (`sync_standbys_min`): while standbys are missing, the leader lets commits wait for fewer of them, and
//! for the full number again when they are back.
//!
//! The lowered number is part of the replicated configuration, so every node knows it, and the next leader continues with
//! it. As long as k + 1 + nquorum stays above the number of voters, nothing else changes. Where it would not, as with two
//! data nodes and a referee, a missing standby also loses its vote: it becomes a joining member. The number is in
//! force only when a quorum knows that, so nobody who lacks a commit can be elected.

use crate::NodeId;
use crate::config::ClusterConfig;
use crate::event::EventKind;

use super::admission::{Admission, Purpose, too_few_standbys};
use crate::node::barrier::{FlushBarrier, InheritedWal};
use crate::node::membership::config_checks::check_counts;
use crate::node::{Node, Role};

impl Node {
    /// Lowers the number of standbys that commits wait for, or raises it again, as standbys go and come.
    pub(in crate::node) fn adjust_sync_standbys(&mut self) {
        let settings = &self.config.settings;
        let (count, full) = (settings.sync_standbys as usize, settings.full_sync_standbys() as usize);
        let min = usize::try_from(settings.sync_standbys_min).ok();
        let Role::Leader(leader) = &self.role else { return };
        if min.is_none() && count == full
            || leader.history.is_empty()
            || leader.admission.is_some()
            || self.is_changing_or_handing_over()
        {
            return;
        }
        let mut missing = self.failed_standbys(&self.config);
        // If some of them must lose their votes, those stay that are catching up, and otherwise those that answer.
        let answers = |id| leader.is_live(id, self.now, self.election_timeout());
        missing.sort_by_key(|id| (answers(*id), leader.ack(*id).is_some_and(|ack| ack.streaming)));
        let left = self.config.max_sync_standbys().saturating_sub(missing.len());
        let is_back = |id: &NodeId| self.is_caught_up(*id) && self.can_confirm(*id);
        let back = self.config.wal_voters().filter(is_back).count().min(full);
        if left < count && min.is_some_and(|min| left >= min) {
            // If the standbys answer and get no WAL, the fault may be the leader's. It could not be replaced after a commit without them.
            let since = missing.iter().map(|id| leader.last_streamed(*id)).max();
            let have_stalled = missing.iter().all(|id| self.is_stalled_standby(*id));
            if !have_stalled || !since.is_some_and(|since| self.may_be_replaced(since)) {
                self.relax(left, &missing);
            }
        } else if back > count {
            let mut config = self.config.clone();
            config.settings.relax_to(back as u32);
            self.record_event(EventKind::Config, &config.settings.commits_wait_for(), Vec::new());
            self.start_change(None, config);
        }
    }

    /// Lets commits wait for `count` standbys only, if no acknowledged commit can be lost by it.
    fn relax(&mut self, count: usize, missing: &[NodeId]) {
        let choices = self.config.next_relaxations(count as u32, missing);
        let Some(config) = choices.into_iter().find(|config| self.may_relax_to(config)) else { return };
        let nodes: Vec<String> = missing.iter().map(|id| format!("node {id}")).collect();
        let why = match nodes.len() {
            0 => "there are no others".to_owned(),
            1 => format!("{} is not streaming", nodes.concat()),
            _ => format!("{} are not streaming", nodes.join(" and ")),
        };
        let mut cause = format!("{}: {why}", config.settings.commits_wait_for());
        for id in missing.iter().filter(|id| config.members.get(id).is_some_and(|m| m.joining)) {
            cause.push_str(&format!(". Node {id} has no vote and cannot lead until it has caught up"));
        }
        if self.keeps_inherited(&config) {
            self.record_event(EventKind::Config, &cause, Vec::new());
            self.start_change(None, config);
        } else if let Role::Leader(leader) = &mut self.role {
            // Nothing was acknowledged in this term, so no commit relies on the standbys that are not waited for now.
            leader.admission = Some(Admission {
                purpose: Purpose::Relax,
                next: config,
                barrier: FlushBarrier::New,
                cause: Some(cause),
            });
        }
    }

    /// Returns its vote to a member that has not caught up, once other standbys have all commits again. The member may be down, so the
    /// quorum must not grow. With its vote, one of those standbys can be elected if the leader fails.
    pub(in crate::node) fn restore_vote(&mut self) {
        if !matches!(&self.role, Role::Leader(leader) if leader.is_free_to_change()) {
            return;
        }
        let with_vote = |id: &NodeId| {
            let mut config = self.config.clone();
            config.members.get_mut(id).filter(|member| member.joining)?.joining = false;
            config.derive_standbys();
            let needs_no_more = config.nquorum() == self.config.nquorum()
                && config.minnodes() == self.config.minnodes()
                && config.settings.sync_standbys == self.config.settings.sync_standbys;
            let is_safe = config.quorums_have_commits() && self.has_enough_standbys(&config);
            (needs_no_more && is_safe).then_some((*id, config))
        };
        let Some((id, config)) = self.config.settings.former_voters.iter().find_map(with_vote) else {
            return;
        };
        let cause = format!("node {id} votes again, because other standbys have all commits");
        self.record_event(EventKind::Config, &cause, Vec::new());
        self.start_change(None, config);
    }

    /// Does every quorum of this configuration have what this leader inherited, whatever the standbys have? This node has
    /// all of it. So that is safe if no quorum can do without this node.
    fn keeps_inherited(&self, new: &ClusterConfig) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.inherited_wal == InheritedWal::Safe)
            || new.has_same_quorums(&self.config)
            || new.nquorum() == new.voters().count()
    }

    /// Does a quorum answer, also by the new configuration, and would every quorum still have everything that was
    /// acknowledged before, at the latest when the standbys that are left have it?
    fn may_relax_to(&self, new: &ClusterConfig) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let has_quorum = |config| leader.lease(config, self.hard.node, self.now) > self.now;
        // Before the first record of its own timeline is written, what the standbys have proves nothing.
        let awaits_standbys =
            matches!(leader.inherited_wal, InheritedWal::Until(_)) && self.has_enough_standbys(new);
        (self.keeps_inherited(new) || awaits_standbys)
            && has_quorum(&self.config)
            && has_quorum(new)
            && !self.unsettled_may_lose(new, ClusterConfig::quorums_have_commits)
            && check_counts(&self.config, new).is_ok()
    }

    /// Raises the number of standbys in a configuration that admits a member, if a quorum could otherwise lack commits.
    /// Returns whether it did: then those that were acknowledged without the member must reach it first.
    pub(in crate::node) fn guard_admission(&self, config: &mut ClusterConfig) -> bool {
        if !self.config.quorums_have_commits() || config.quorums_have_commits() {
            return false;
        }
        let before = config.settings.clone();
        for count in before.sync_standbys + 1..=before.full_sync_standbys() {
            config.settings.relax_to(count);
            if config.quorums_have_commits() {
                return true;
            }
        }
        config.settings = before;
        false
    }

    /// Lets commits wait for this member, which becomes a voter once it has all earlier ones.
    pub(in crate::node) fn begin_admission(&mut self, member: NodeId, next: ClusterConfig, cause: String) {
        // Commits would wait for standbys that are still catching up.
        if !self.has_enough_standbys(&next) {
            return;
        }
        let cause = format!("{cause}, and {}", next.settings.commits_wait_for());
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.admission.is_none() && leader.change.is_none() {
            leader.admission = Some(Admission {
                purpose: Purpose::Vote(member),
                next,
                barrier: FlushBarrier::New,
                cause: Some(cause),
            });
        }
    }

    /// Ends an admission: with the change if the standbys have everything, without it if they are lost again, or if those are
    /// back without which this leader has relaxed.
    pub(in crate::node) fn settle_admission(&mut self) {
        let (synced, hint) = (self.server.sync_flushed, self.end_of_former_rule());
        if let Role::Leader(leader) = &mut self.role
            && leader.former_count.is_some_and(|former| former.barrier == FlushBarrier::InForce)
            && hint.is_some()
        {
            leader.former_count = None;
        }
        let Role::Leader(leader) = &self.role else { return };
        let Some(admission) = &leader.admission else { return };
        let wanted = match admission.purpose {
            Purpose::Vote(member) => self.is_ready_for_vote(member),
            Purpose::Relax => !self.has_enough_standbys(&self.config),
            Purpose::Transition { deadline, .. } => self.now < deadline,
        };
        let given_up =
            !wanted || !self.has_enough_standbys(&admission.next) || leader.ongoing_handover.is_some();
        let Role::Leader(leader) = &mut self.role else { return };
        if given_up {
            if let Some(origin) = leader.give_up_admission() {
                self.answer_request(origin, Err(too_few_standbys()));
            }
            return;
        }
        let Some(admission) = &mut leader.admission else { return };
        admission.barrier.advance(hint);
        if admission.barrier.is_passed_by(synced)
            && let Some(admission) = leader.admission.take()
        {
            if let Some(cause) = &admission.cause {
                self.record_event(EventKind::Config, cause, Vec::new());
            }
            self.start_change(admission.origin(), admission.next);
        }
    }
}
