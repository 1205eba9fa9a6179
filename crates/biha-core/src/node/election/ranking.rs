//! The ranking of candidates: it decides who stands first, so that votes are rarely split.

use crate::message::VoteRequest;
use crate::{Millis, NodeId};

use super::candidacy::Cause;
use crate::node::{Node, Role};

/// A node whose disk is sick or whose probe fails stands this many election timeouts later than the others.
const SICK_DISK_TIMEOUTS: Millis = 3;
/// A node whose copies of the leader's replication slots are of no use lets those go first that have nearly as much WAL, within so many
/// bytes.
const NEARLY_AS_MUCH: u64 = 64 * 1024;
/// While nodes of the last leader's site are there, those of other sites wait so many `candidate_spacing` longer. So a near one
/// on a busy machine is still the first.
const MARGIN_OF_NEARER: Millis = 3;

impl Node {
    /// How long this node waits before it stands, in ms. The node with the best position stands first, then those of
    /// the last leader's site, then the one with the lowest priority, then the one with the lowest number. Each waits for
    /// `candidate_spacing` longer than the one before, and all but the first for a random time on
    /// top. Where the consumers of the leader's replication slots could not continue, the node stands after all others with as much WAL. A node whose disk is sick waits much longer, but it does stand: the other disks may be as sick,
    /// or the other nodes have less WAL. An unverified node stands after the verified ones.
    pub(in crate::node) fn candidacy_delay(&mut self) -> Millis {
        let mine = self.config.rank(self.hard.node, self.position());
        let gone = self.known_leader.as_ref().filter(|known| known.death.is_some()).map(|known| known.id);
        let is_far = self.config.is_far(self.hard.node);
        // What this node knows of the others' WAL is older than its own. So while clients write, a far node would always take
        // itself for the first.
        let is_nearer = |id: &NodeId| {
            is_far && !self.config.is_far(*id) && self.peers.get(id).is_some_and(|peer| !peer.disconnected)
        };
        let ranks_before = |id: &NodeId| {
            self.peers.get(id).is_some_and(|peer| {
                (!peer.disconnected || peer.heard_at.is_some()) && self.config.rank(*id, peer.position) < mine
            })
        };
        let rivals = self.config.members.iter().filter(|(_, member)| member.is_electable()).map(|(id, _)| id);
        let rivals = rivals.filter(|id| **id != self.hard.node && Some(**id) != gone);
        let rivals: Vec<&NodeId> = rivals.filter(|id| !self.precedes_disfavored(**id)).collect();
        let gives_way = self.server.lacks_slots && rivals.iter().any(|id| self.has_nearly_as_much(**id))
            || self.is_last_resort() && self.favored_rivals().next().is_some();
        let after_all = if gives_way { 1 + rivals.len() as Millis } else { 0 };
        let (nearer, rivals): (Vec<&NodeId>, Vec<&NodeId>) = rivals.into_iter().partition(|id| is_nearer(id));
        let margin = if nearer.is_empty() { 0 } else { MARGIN_OF_NEARER };
        let before = (nearer.len() + rivals.into_iter().filter(|id| ranks_before(id)).count()) as Millis;
        let before = (before + margin).max(after_all);
        let jitter =
            if before == 0 { 0 } else { self.jitter.below(self.config.settings.candidate_spacing() / 2) };
        let others = self.config.members.iter().any(|(id, m)| m.is_electable() && *id != self.hard.node);
        let sick = if self.is_sick() && others { SICK_DISK_TIMEOUTS * self.election_timeout() } else { 0 };
        let delay = before * self.config.settings.candidate_spacing() + jitter + self.priority_delay() + sick;
        let gives_way_until = match &self.role {
            Role::Follower(follower) => follower.gives_way_until,
            Role::Candidate(_) | Role::Leader(_) => 0,
        };
        delay.max(gives_way_until.saturating_sub(self.now))
    }

    /// Does a disk or the probe of this node fail?
    pub(super) fn is_sick(&self) -> bool {
        self.server.disk_sick || self.probes.own_failure().is_some()
    }

    /// Is this member there, and has it nearly all WAL that this node has?
    fn has_nearly_as_much(&self, id: NodeId) -> bool {
        let there = self.peers.get(&id).filter(|peer| !peer.disconnected);
        match (there.and_then(|peer| peer.position), self.position()) {
            (Some(its), Some(own)) => its.timeline == own.timeline && its.lsn.0 + NEARLY_AS_MUCH >= own.lsn.0,
            _ => false,
        }
    }

    /// The delay that this node's priority adds. It adds none at the last leader's site while a node of another site could
    /// lead: that one would stand first otherwise.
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
    /// come. The target of a hand-over may need the vote of the old leader, and refuses others until that has
    /// restarted and may vote.
    pub(in crate::node) fn outranks(&self, asker: NodeId, request: &VoteRequest) -> bool {
        let Role::Candidate(candidate) = &self.role else { return false };
        let answered = self.count_answers().answered;
        let waits = candidate.cause == Cause::Startup && answered < self.config.voters().count();
        // The target stays the chosen node after a first vote that a slow voter has not answered in time.
        let chosen = self.last_leader.is_some_and(|(_, target)| target == Some(self.hard.node));
        // The old leader does not remember its hand-over after the restart, but the target has told it to give way.
        let gives_way = candidate.cause == Cause::Startup && candidate.outranked;
        let limit = match (waits, chosen) {
            (true, _) => self.voting_round_timeout(),
            (false, true) => 2 * self.election_timeout() + self.hard.longest_promise,
            (false, false) => self.election_timeout(),
        };
        let first = match chosen {
            true => self.position() >= Some(request.position),
            false if self.is_last_resort() && !request.is_last_resort => false,
            false if self.is_last_resort() && self.has_better_data(asker, self.hard.node) => false,
            false => {
                self.config.rank(self.hard.node, self.position())
                    < self.config.rank(asker, Some(request.position))
            }
        };
        self.now < candidate.voters_silent_until + limit && request.handover.is_none() && first && !gives_way
    }
}
