//! Relaxed mode can leave two voters, which are both needed. If the other voter then fails, and a member without a vote returns, most
//! members run and the leader has every commit, but there is no quorum that could restore the vote. So the leader transfers the absent
//! voter's vote to that member, in one change and without a quorum.
//!
//! That is safe because the leader is in every quorum before and after the change. All these quorums overlap, and each has every
//! commit. But an earlier configuration may have had quorums without the leader, and is out of use only once its successor is settled.
//! A configuration therefore states that the transfer is allowed ([`crate::Settings::vote_transfer_in`]). With that statement, the last
//! leader can also make the transfer after a restart, as if it had done so just before.
//!
//! The change from three voters to two has that statement at once if no other member could get a vote, because any two of those three
//! overlap with each former quorum. Only a candidate uses it before the change is settled: a leader would acknowledge commits meanwhile.

use std::cmp::Reverse;

use crate::event::EventKind;
use crate::node::{Node, Role};
use crate::{ClusterConfig, ConfigVersion, Level, NodeId, NodeState};

impl ClusterConfig {
    /// Whether no quorum can do without this member.
    fn requires(&self, id: NodeId) -> bool {
        !self.two_leaders_possible()
            && self.nquorum() == self.voters().count()
            && self.voters().any(|voter| voter == id)
    }

    /// The members that will vote when they have caught up.
    fn future_voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.iter().filter(|(_, member)| member.joining && member.can_vote).map(|(id, _)| *id)
    }
}

impl Node {
    /// Whether the configuration allows this node to transfer a vote.
    fn may_transfer_vote(&self) -> bool {
        let version = self.config.version;
        version.leader == self.hard.node && self.config.settings.vote_transfer_in == Some(version)
    }

    /// Whether `new`, as the next version of the configuration, may allow this leader to transfer a vote.
    pub(in crate::node) fn may_transfer_vote_in(&self, new: &ClusterConfig) -> bool {
        let (Role::Leader(leader), me) = (&self.role, self.hard.node) else { return false };
        let is_useful = new.settings.durability.level != Level::Async
            && new.settings.sync_standbys_min == 0
            && new.voters().count() == 2
            && new.future_voters().next().is_some();
        let is_settled = leader.change.is_none() && self.config.version.term == leader.term;
        let keeps_members = self.config.voters().count() == 3
            && new.quorums_overlap(&self.config)
            && new.future_voters().all(|id| self.config.voters().any(|voter| voter == id));
        let has_overlap = self.config.requires(me) || is_settled && keeps_members;
        is_useful && new.requires(me) && has_overlap && (is_settled || self.may_transfer_vote())
    }

    /// On the leader: publishes the statement once the configuration is settled, and transfers the vote when that restores the lease.
    pub(in crate::node) fn maintain_vote_transfer(&mut self) {
        self.withdraw_relaxation();
        let Role::Leader(leader) = &self.role else { return };
        if !self.may_transfer_vote() {
            if leader.is_free_to_change() && self.may_transfer_vote_in(&self.config) {
                self.start_change(None, self.config.clone());
            }
            return;
        }
        let (now, timeout) = (self.now, self.election_timeout());
        let mut unsettled = leader.change.iter().flat_map(|change| &change.old);
        let is_in_all_quorums = unsettled.all(|old| old.requires(self.hard.node));
        if !is_in_all_quorums || leader.ongoing_handover.is_some() || now < leader.promoted_at() + timeout {
            return;
        }
        // A member with an error sustains the lease, but would not vote after this leader's restart.
        let usefulness = |id: &NodeId| leader.is_live(*id, now, timeout).then(|| !self.has_error(*id));
        let voter = self.config.voters().find(|id| *id != self.hard.node);
        let substitute = self.config.future_voters().max_by_key(|id| (usefulness(id), Reverse(*id)));
        if let Some((voter, substitute)) = voter.zip(substitute)
            && usefulness(&substitute) > usefulness(&voter)
        {
            let config = self.transfer_vote(voter, substitute);
            self.start_change(None, config);
        }
    }

    /// Whether this member is known to be in NODE_ERROR.
    fn has_error(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.state == NodeState::NodeError)
    }

    /// Withdraws the change that takes a standby's vote, if the other voter has failed before it could confirm that change, and the standby
    /// is back. No commit has relied on the change yet, and its quorums overlap with those of the configuration that returns.
    fn withdraw_relaxation(&mut self) {
        let (Role::Leader(leader), me) = (&self.role, self.hard.node) else { return };
        let Some(change) = leader.change.as_ref().filter(|change| !change.is_on_quorum()) else { return };
        let ([before], relaxed) = (&change.old[..], &self.config) else { return };
        let takes_vote = before.version.term == leader.term
            && relaxed.settings.sync_standbys < before.settings.sync_standbys
            && relaxed.requires(me)
            && relaxed.quorums_overlap(before);
        let answers = |id: &NodeId| *id == me || leader.is_live(*id, self.now, self.election_timeout());
        if takes_vote && change.origin.is_none() && !relaxed.is_quorum(answers) && before.is_quorum(answers) {
            let before = before.clone();
            let cause =
                format!("no quorum has confirmed the last change: {}", before.settings.commits_wait_for());
            self.record_event(EventKind::Config, &cause, Vec::new());
            self.start_change(None, before);
        }
    }

    /// On a candidate that was the last leader: transfers the vote of a voter that has an error, or has not answered for an election timeout.
    pub(in crate::node) fn transfer_vote_as_candidate(&mut self) {
        let Role::Candidate(candidate) = &self.role else { return };
        let Some(silent_since) = self.now.checked_sub(self.election_timeout()) else { return };
        // If this node's disk has lost commits, the absent voter may have the only copy.
        let has_lost_wal = self.wal_marks().replicated.is_some_and(|wal| self.position() < Some(wal.end));
        if !self.may_transfer_vote() || candidate.since > silent_since || has_lost_wal {
            return;
        }
        let heard_at = |id: NodeId| self.peers.get(&id).and_then(|peer| peer.heard_at);
        let is_absent = |id: NodeId| heard_at(id) < Some(silent_since) || self.has_error(id);
        let Some(absent) = self.config.voters().find(|id| *id != self.hard.node && is_absent(*id)) else {
            return;
        };
        let absent_since = heard_at(absent).filter(|_| !self.has_error(absent));
        // A member without a vote gets no requests, so it may have said nothing since it connected.
        let is_present = |id: &NodeId| {
            let is_connected = self.peers.get(id).is_some_and(|peer| !peer.disconnected);
            is_connected && !self.has_error(*id) && heard_at(*id) > absent_since
        };
        let Some(substitute) = self.config.future_voters().find(is_present) else { return };
        let mut config = self.transfer_vote(absent, substitute);
        config.version = ConfigVersion { seq: config.version.seq.saturating_add(1), ..config.version };
        config.settings.vote_transfer_in = Some(config.version);
        self.adopt_config(config);
    }

    /// Records the transfer, and returns the configuration that results.
    fn transfer_vote(&mut self, absent: NodeId, substitute: NodeId) -> ClusterConfig {
        let mut config = self.config.clone();
        config.suspend_vote(absent);
        config.members.entry(substitute).and_modify(|member| member.joining = false);
        config.settings.relax_to(0);
        let fault = if self.has_error(absent) { "is in NODE_ERROR" } else { "does not answer" };
        let cause = format!(
            "node {substitute} votes instead of node {absent}, which {fault}: {}",
            config.settings.commits_wait_for()
        );
        self.record_event(EventKind::Config, &cause, Vec::new());
        config
    }
}
