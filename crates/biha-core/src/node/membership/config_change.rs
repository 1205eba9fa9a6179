//! The life of a change of the replicated configuration. There is one at a time, and it is settled when a
//! quorum of the new voters has the version on disk, and where necessary a quorum of the old ones too (Ongaro
//! 2014, §4.1).

use crate::command::CommandError;
use crate::config::{ClusterConfig, ConfigVersion};
use crate::event::EventKind;
use crate::message::Message;
use crate::step::Output;
use crate::{Millis, NodeId};

use crate::node::barrier::FlushBarrier;
use crate::node::origin::Origin;
use crate::node::{Node, Role};

/// After this many ms without a quorum the user is told that the outcome of the change is unknown.
pub(in crate::node) const CHANGE_TIMEOUT: Millis = 10_000;

/// A change that is not settled: either no quorum has the new version yet, or too few standbys have the
/// commits that were acknowledged before it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(in crate::node) struct ConfigChange {
    version: ConfigVersion,
    /// The configurations that came before this one, oldest first, beginning with the last settled one.
    /// Commits may have been acknowledged under each of them.
    pub old: Vec<ClusterConfig>,
    pub origin: Option<Origin>,
    /// The user's change does not concern commits, so its answer need not wait for standbys.
    answers_on_quorum: bool,
    deadline: Millis,
    pub barrier: FlushBarrier,
    /// The configuration that follows as soon as this one is settled.
    next: Option<Box<ClusterConfig>>,
}

impl ConfigChange {
    /// Does a quorum have the new version on disk, so that commits are acknowledged by it alone? Another
    /// change may then begin, although this one may still wait for standbys: they could be gone for good.
    pub(in crate::node) fn is_on_quorum(&self) -> bool {
        self.barrier.position().is_some()
    }

    /// The earlier configurations whose quorums must agree as well until this change is settled. A change of
    /// a single member needs none: the quorums before and after it share a voter (Ongaro 2014, §4.1). Waiting
    /// for the old quorum would also make it impossible to remove a dead member.
    pub(in crate::node) fn old_quorums(&self, new: &ClusterConfig) -> impl Iterator<Item = &ClusterConfig> {
        self.old.iter().filter(|old| old.may_elect_beside(new))
    }
}

impl Node {
    /// A new leader publishes the newest configuration again under its own term, before it accepts any
    /// change. So it learns whether a quorum has it.
    pub(in crate::node) fn republish_config(&mut self) {
        self.start_change(None, self.config.clone());
    }

    /// The version of a configuration that this node makes now.
    pub(in crate::node) fn next_version(&self) -> ConfigVersion {
        ConfigVersion {
            epoch: self.config.version.epoch,
            term: self.hard.term,
            seq: self.config.version.seq.saturating_add(1),
            leader: self.hard.node,
        }
    }

    /// Makes a new version of the configuration, and sends it to all members.
    pub(in crate::node) fn start_change(&mut self, origin: Option<Origin>, mut config: ClusterConfig) {
        config.version = self.next_version();
        config.stale_quorums |= self.config.disjoint_quorums();
        config
            .settings
            .former_voters
            .retain(|id| config.members.get(id).is_some_and(|member| member.joining));
        config.settings.vote_transfer_in = self.may_transfer_vote_in(&config).then_some(config.version);
        self.note_raised_sync_sites(&mut config);
        // If the new version allows two leaders, a quorum must know beforehand that it may come. Otherwise a
        // later leader could believe that no member uses it.
        let next = (config.disjoint_quorums() && !self.config.two_leaders_possible())
            .then(|| Box::new(ClusterConfig { stale_quorums: true, ..config.clone() }));
        if next.is_some() {
            config = ClusterConfig { version: config.version, stale_quorums: true, ..self.config.clone() };
        }
        let old = std::mem::replace(&mut self.config, config.clone());
        self.remember_former_members(&old);
        self.forget_nonmembers();
        let removed: Vec<NodeId> =
            old.members.keys().copied().filter(|id| !config.members.contains_key(id)).collect();
        self.outputs.push(Output::PersistConfig(Box::new(config.clone())));
        let deadline = self.now + CHANGE_TIMEOUT;
        let promise = config.settings.election_timeout();
        let smaller = promise < old.settings.election_timeout();
        let answers_on_quorum = origin.is_some() && next.is_none() && old.protects_commits_as(&config);
        let (mut former, mut waiting) = (None, None);
        if let Role::Leader(leader) = &mut self.role {
            if smaller {
                leader.shorten_promises(promise);
            }
            waiting = leader.give_up_admission();
            if old.settings.sync_standbys_min != config.settings.sync_standbys_min {
                leader.standbys_expected_since = self.now;
            }
            former = leader.change.take();
            // An automatic change includes the one that a quorum has, whose user is answered when both are settled.
            let included = former.as_mut().filter(|former| former.is_on_quorum() && former.next.is_none());
            let origin = origin.or_else(|| included?.origin.take());
            let mut unsettled =
                former.as_mut().map(|former| std::mem::take(&mut former.old)).unwrap_or_default();
            unsettled.push(old);
            leader.change = Some(ConfigChange {
                version: config.version,
                old: unsettled,
                origin,
                answers_on_quorum,
                deadline,
                barrier: FlushBarrier::New,
                next,
            });
        }
        if let Some(origin) = former.and_then(|former| former.origin) {
            self.answer_request(origin, Err(CommandError::Unknown));
        }
        if let Some(origin) = waiting {
            self.answer_request(origin, Err(CommandError::Busy));
        }
        self.renew_lease();
        for to in self.other_members().into_iter().chain(removed) {
            self.send(to, Message::Config(Box::new(config.clone())));
        }
        self.settle_change();
    }

    /// Another leader of this term has made a newer version, which a member reports. This leader publishes
    /// its own configuration again with a version above that one.
    pub(in crate::node) fn supersede_version(&mut self, version: ConfigVersion) {
        let own = self.config.version;
        if version.term != self.hard.term || version.epoch != own.epoch || version <= own {
            return;
        }
        self.config.version.seq = version.seq;
        self.config.stale_quorums = true;
        self.start_change(None, self.config.clone());
    }

    /// Settles the change once a quorum of the new voters has it on disk, and also a quorum of the old voters
    /// where the two quorums need not overlap.
    pub(in crate::node) fn settle_change(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let Some(change) = &leader.change else {
            self.clear_stale_quorums();
            self.finish_restore();
            return;
        };
        let has = |id: &NodeId| self.has_version(*id, change.version);
        let known =
            self.config.is_quorum(has) && change.old_quorums(&self.config).all(|old| old.is_quorum(has));
        if !known {
            return;
        }
        let is_flushed = self.change_is_flushed();
        let Role::Leader(leader) = &mut self.role else { return };
        if !is_flushed {
            let change =
                leader.change.as_mut().filter(|change| change.answers_on_quorum && change.is_on_quorum());
            if let Some(origin) = change.and_then(|change| change.origin.take()) {
                self.answer_request(origin, Ok(()));
            }
            return;
        }
        let Some(change) = leader.change.take() else { return };
        if let Some(next) = change.next {
            self.start_change(change.origin, *next);
            return;
        }
        let cleared = !self.config.stale_quorums && change.old.iter().any(|old| old.stale_quorums);
        // A change of the schedule has an event of its own.
        let is_of_schedule =
            change.old.last().is_some_and(|old| old.settings.schedule != self.config.settings.schedule);
        if cleared {
            self.record_event(
                EventKind::Config,
                "every member has the new nquorum: two leaders are no longer possible",
                Vec::new(),
            );
        } else if let Some(cause) = self.service_mode_changed(&change.old) {
            self.record_event(EventKind::Config, cause, Vec::new());
        } else if change.origin.is_some() && !is_of_schedule {
            self.record_event(EventKind::Config, "the configuration was changed", Vec::new());
        }
        let ended = change.old.iter().any(ClusterConfig::disjoint_quorums) && !self.config.disjoint_quorums();
        match change.origin {
            Some(origin) if ended => self.answer_when_one_leader_possible(origin, change.deadline),
            Some(origin) => self.answer_request(origin, Ok(())),
            None => {}
        }
        self.clear_stale_quorums();
    }

    /// The change has ended a configuration that allowed two leaders. Its user is answered only when every
    /// member has the new version, since only then two leaders are impossible.
    fn answer_when_one_leader_possible(&mut self, origin: Origin, deadline: Millis) {
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some((former, _)) = leader.single_leader_waiter.replace((origin, deadline)) {
            self.answer_request(former, Ok(()));
        }
    }

    /// Once every member uses a version that allows only one leader, publishes a version that says so.
    fn clear_stale_quorums(&mut self) {
        if !self.config.stale_quorums || self.config.disjoint_quorums() {
            return;
        }
        let known = self.config.members.keys().all(|id| self.has_version(*id, self.config.version));
        let Role::Leader(leader) = &mut self.role else { return };
        if known && leader.ongoing_handover.is_none() {
            let origin = leader.single_leader_waiter.take().map(|(origin, _)| origin);
            self.start_change(origin, ClusterConfig { stale_quorums: false, ..self.config.clone() });
        }
    }

    /// After the deadline the user is told that the outcome is unknown. The change itself stays pending, and
    /// no other can begin before a quorum has it.
    pub(in crate::node) fn tick_change(&mut self) {
        let (now, timeout, me) = (self.now, self.election_timeout(), self.hard.node);
        let Role::Leader(leader) = &mut self.role else { return };
        let hears = |id: &NodeId| *id == me || leader.is_live(*id, now, timeout);
        let gives_up = |deadline: Millis| {
            now >= deadline || leader.ongoing_handover.is_some() || !self.config.members.keys().all(hears)
        };
        if leader.single_leader_waiter.as_ref().is_some_and(|(_, deadline)| gives_up(*deadline))
            && let Some((origin, _)) = leader.single_leader_waiter.take()
        {
            self.answer_request(origin, Ok(()));
        }
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(change) = leader.change.as_mut().filter(|c| now >= c.deadline) else { return };
        if let Some(origin) = change.origin.take() {
            self.answer_request(origin, Err(CommandError::Unknown));
        }
    }

    /// If this node leads, sends the configuration to a member that has an older version.
    pub(in crate::node) fn send_config_if_older(&mut self, to: NodeId, version: ConfigVersion) {
        if matches!(self.role, Role::Leader(_)) && version < self.config.version {
            let config = Box::new(self.config.clone());
            self.send(to, Message::Config(config));
        }
    }

    /// Does this member have that version, or a later one made by this leader?
    fn has_version(&self, id: NodeId, version: ConfigVersion) -> bool {
        let (Role::Leader(leader), me) = (&self.role, self.hard.node) else { return false };
        let has = |known: ConfigVersion| known.leader == me && known >= version;
        id == me || leader.ack(id).is_some_and(|ack| has(ack.version))
    }
}
