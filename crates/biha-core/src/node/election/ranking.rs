//! The ranking of candidates: it decides who stands first, so that votes are rarely split.

use crate::message::VoteRequest;
use crate::{Millis, NodeId};

use super::candidacy::Cause;
use crate::node::{Node, Role};

/// A node whose disk is sick or whose probe fails stands this many election timeouts later than the others.
const SICK_DISK_TIMEOUTS: Millis = 3;
/// A node whose copies of the leader's replication slots are of no use lets those go first that have nearly as much WAL, within so many
/// bytes.
const WAL_TOLERANCE_BYTES: u64 = 64 * 1024;
/// While nodes of the last leader's site are there, those of other sites wait so many `candidate_spacing` longer. So a near one
/// on a busy machine is still the first.
const REMOTE_SITE_EXTRA_SPACINGS: Millis = 3;

impl Node {
    /// How long this node waits before it stands, in ms.
    ///
    /// The node with the best position stands first. Ties go to the last leader's site, then to the lowest priority, then to the lowest ID. Each
    /// node waits for `candidate_spacing` longer than the node before it, and all but the first add a random time. A sick node waits much longer,
    /// but it does stand: the other disks may be as sick, or the other nodes may have less WAL.
    pub(in crate::node) fn candidacy_delay(&mut self) -> Millis {
        let spacing = self.config.settings.candidate_spacing();
        let rivals = self.rivals();
        let mut places_ahead = self.count_places_ahead(&rivals);
        if self.must_yield_to_all(&rivals) {
            places_ahead = places_ahead.max(1 + rivals.len() as Millis);
        }
        let mut delay = places_ahead * spacing + self.priority_delay();
        if places_ahead > 0 {
            delay += self.jitter.below(spacing / 2);
        }
        let others_can_lead =
            self.config.members.iter().any(|(id, m)| m.is_electable() && *id != self.hard.node);
        if self.is_sick() && others_can_lead {
            delay += SICK_DISK_TIMEOUTS * self.election_timeout();
        }
        if let Role::Follower(follower) = &self.role {
            delay = delay.max(follower.gives_way_until.saturating_sub(self.now));
        }
        delay
    }

    /// The other members that may stand before this node.
    fn rivals(&self) -> Vec<NodeId> {
        let dead_leader =
            self.known_leader.as_ref().filter(|known| known.death.is_some()).map(|known| known.id);
        let mut rivals = Vec::new();
        for (&id, member) in &self.config.members {
            let can_stand = member.is_electable() && id != self.hard.node && Some(id) != dead_leader;
            if can_stand && !self.precedes_disfavored(id) {
                rivals.push(id);
            }
        }
        rivals
    }

    /// How many times this node waits for `candidate_spacing`, because of rivals with a better rank or site.
    fn count_places_ahead(&self, rivals: &[NodeId]) -> Millis {
        let own_rank = self.config.rank(self.hard.node, self.position());
        let is_remote = self.config.is_far(self.hard.node);
        let mut at_leaders_site = 0;
        let mut with_better_rank = 0;
        for id in rivals {
            let Some(peer) = self.peers.get(id) else { continue };
            // What this node knows of the others' WAL is older than its own. So while clients write, a remote node would always take
            // itself for the first.
            if is_remote && !self.config.is_far(*id) && !peer.disconnected {
                at_leaders_site += 1;
            } else if (!peer.disconnected || peer.heard_at.is_some())
                && self.config.rank(*id, peer.position) < own_rank
            {
                with_better_rank += 1;
            }
        }
        let margin = if at_leaders_site > 0 { REMOTE_SITE_EXTRA_SPACINGS } else { 0 };
        at_leaders_site + with_better_rank + margin
    }

    /// Whether this node stands after all rivals. It does so if the consumers of the leader's replication slots could not continue here and a
    /// rival has nearly as much WAL, or if its data is unverified and a rival's data is not.
    fn must_yield_to_all(&self, rivals: &[NodeId]) -> bool {
        if self.server.lacks_slots && rivals.iter().any(|id| self.has_nearly_as_much(*id)) {
            return true;
        }
        self.is_last_resort() && self.favored_rivals().next().is_some()
    }

    /// Does a disk or the probe of this node fail?
    pub(super) fn is_sick(&self) -> bool {
        self.server.disk_sick || self.probes.own_failure().is_some()
    }

    /// Is this member there, and has it nearly all WAL that this node has?
    fn has_nearly_as_much(&self, id: NodeId) -> bool {
        let there = self.peers.get(&id).filter(|peer| !peer.disconnected);
        match (there.and_then(|peer| peer.position), self.position()) {
            (Some(its), Some(own)) => {
                its.timeline == own.timeline && its.lsn.0 + WAL_TOLERANCE_BYTES >= own.lsn.0
            }
            _ => false,
        }
    }

    /// The delay that this node's priority adds. It adds none at the last leader's site while a node of another site could
    /// lead, because the remote node would otherwise stand first.
    fn priority_delay(&self) -> Millis {
        let electable = self.config.members.iter().filter(|(_, member)| member.is_electable());
        let others_are_far = electable.map(|(id, _)| *id).any(|id| self.config.is_far(id));
        let counts = self.config.is_far(self.hard.node) || !others_are_far;
        let member = self.own_member().filter(|_| counts);
        member.map_or(0, |member| Millis::try_from(member.priority).unwrap_or(0))
    }

    /// The longest delay that its priority can add to the candidacy of another connected member.
    pub(in crate::node) fn longest_priority_delay_of_others(&self) -> Millis {
        let connected = self.peers.iter().filter(|(_, peer)| !peer.disconnected);
        let rivals = connected
            .filter_map(|(id, _)| self.config.members.get(id))
            .filter(|member| member.is_electable());
        rivals.filter_map(|member| Millis::try_from(member.priority).ok()).max().unwrap_or(0)
    }

    /// A candidate of the last leader's site asked for a pre-vote a moment too early: this node, at another site, does not
    /// miss the leader yet. Over a slow link the next request takes so long that a node of this site could win meanwhile. So
    /// this node waits for it, once for each time that it has lost a leader.
    pub(in crate::node) fn give_way_to_nearer(&mut self, candidate: NodeId) {
        if !self.config.is_far(self.hard.node) || self.config.is_far(candidate) {
            return;
        }
        let until = self.now + self.voting_round_timeout();
        if let Role::Follower(follower) = &mut self.role
            && follower.gives_way_until == 0
        {
            follower.gives_way_until = until;
            if let Some(candidacy) = &mut follower.candidacy {
                candidacy.at = candidacy.at.max(until);
            }
        }
    }

    /// Does this candidate come before the other one in the ranking, so that it refuses the pre-vote? It does
    /// so for a limited time only, because a candidate that cannot win must not keep others from winning: for
    /// one election timeout after all voters may vote, and for less while it waits for nodes that may never
    /// come. The target of a hand-over has its own rule: see [`Node::precedes_as_target`].
    pub(in crate::node) fn outranks(&self, asker: NodeId, request: &VoteRequest) -> bool {
        let Role::Candidate(candidate) = &self.role else { return false };
        if self.is_handover_target() {
            return false;
        }
        let answered = self.count_answers().answered;
        let waits = candidate.cause == Cause::Startup && answered < self.config.voters().count();
        // The old leader does not remember its hand-over after the restart, but the target has told it to give way.
        let gives_way = candidate.cause == Cause::Startup && candidate.outranked;
        let limit = if waits { self.voting_round_timeout() } else { self.election_timeout() };
        let has_worse_data =
            self.is_last_resort() && (!request.is_last_resort || self.has_better_data(asker, self.hard.node));
        let first = !has_worse_data
            && self.config.rank(self.hard.node, self.position())
                < self.config.rank(asker, Some(request.position));
        self.now < candidate.voters_silent_until + limit && request.handover.is_none() && first && !gives_way
    }

    /// Has the last leader chosen this node as its successor? That remains true after a vote that a slow voter has not answered in time.
    pub(in crate::node) fn is_handover_target(&self) -> bool {
        self.last_leader.is_some_and(|(_, target)| target == Some(self.hard.node))
    }

    /// Does this node refuse the pre-vote because it is the target of a hand-over, and has as much WAL as the candidate?
    ///
    /// The old leader can restart within a tenth of a second. It has then forgotten the hand-over, and stands for election, so only the target's
    /// answer keeps it from taking the leadership back. The refusal is limited in time, because the target may be unable to win.
    pub(in crate::node) fn precedes_as_target(&self, request: &VoteRequest) -> bool {
        if !self.is_handover_target() || request.handover.is_some() {
            return false;
        }
        let is_in_time = match &self.role {
            // The agent has not reported the end of the stream yet. This node stands as soon as it does.
            Role::Follower(_) => self.draining_until().is_some(),
            // This node may need the vote of the old leader, which must restart and outlast its promise first.
            Role::Candidate(candidate) => {
                let limit = 2 * self.election_timeout() + self.hard.longest_promise;
                self.now < candidate.voters_silent_until + limit
            }
            Role::Leader(_) => false,
        };
        is_in_time && self.position() >= Some(request.position)
    }
}
