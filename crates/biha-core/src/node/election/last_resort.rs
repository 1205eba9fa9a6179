//! A node whose data is not trusted leads only if no node of a better [`Standing`] can. A node whose replay exceeds `max_replay_lag`
//! yields to a faster node by the same rules.
//!
//! Such a node votes as usual, and a verified candidate fetches its WAL. It also stands for election, but marks its requests as a last
//! resort. A verified voter that could lead then stands at once, and says so in its answer. The unverified candidate waits for that voter
//! for a limited time. No vote depends on these rules, so they cannot lose a commit.

use std::collections::BTreeMap;

use crate::node::{Node, Role};
use crate::{Millis, NodeId, NodeState, Position, Standing, VoteReply, VoteRequest};

/// A verified node is awaited for so many election timeouts without progress. This is less than the time after which that node would
/// continue without the unverified node's WAL (`wal_wait.rs`).
const STALL_TIMEOUTS: Millis = 2;

/// An unverified candidate's wait for a verified one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct RivalWait {
    /// Whether each voter stands instead, according to its last answer.
    answers: BTreeMap<NodeId, bool>,
    /// The highest position of such a voter, which advances while the voter fetches WAL.
    furthest: Option<Position>,
    /// Since when a quorum would vote for this node without any such progress.
    since: Option<Millis>,
}

impl Node {
    /// Is this node unverified or slow, and chosen neither by an operator nor by the last leader?
    pub(super) fn is_last_resort(&self) -> bool {
        let me = self.hard.node;
        let is_target = self.is_handover_target();
        self.is_disfavored(me) && !is_target && self.election_order.is_none()
    }

    /// Does this node come before that member, whatever their positions are? It must be able to fetch the member's WAL.
    pub(super) fn precedes_disfavored(&self, id: NodeId) -> bool {
        let has_failed = || self.peers.get(&id).is_some_and(|peer| peer.state == NodeState::NodeError);
        let is_better = self.has_better_data(self.hard.node, id);
        self.is_disfavored(id) && self.may_fetch() && (!self.is_last_resort() || is_better || has_failed())
    }

    /// Does the first of two last resorts come before the second? A last resort counts as pending at best, because the news of its
    /// repair may not have arrived.
    pub(super) fn has_better_data(&self, first: NodeId, second: NodeId) -> bool {
        self.standing(first).max(Standing::Pending) < self.standing(second)
    }

    fn is_favored_over(&self, id: NodeId, last_resort: NodeId) -> bool {
        !self.is_disfavored(id) || self.has_better_data(id, last_resort)
    }

    /// The verified members that are probably running and would stand for election, apart from the lost leader.
    pub(super) fn favored_rivals(&self) -> impl Iterator<Item = NodeId> {
        let lost = self.known_wal().map(|known| known.leader);
        let running = self
            .peers
            .iter()
            .filter(|(_, peer)| !peer.disconnected && !peer.ended && peer.state != NodeState::NodeError);
        running.map(|(id, _)| *id).filter(move |id| {
            Some(*id) != lost && self.is_favored_over(*id, self.hard.node) && self.stands_by_itself(*id)
        })
    }

    /// Does this voter stand for election in the place of the candidate that has sent this request?
    pub(super) fn stands_instead(&self, candidate: NodeId, request: &VoteRequest) -> bool {
        let me = self.hard.node;
        let can_fetch = || self.may_fetch() && self.candidate().is_none_or(|own| !own.fetch.has_failed());
        request.is_last_resort
            && self.is_favored_over(me, candidate)
            && self.stands_by_itself(me)
            && self.is_ready_for_election()
            && !self.is_sick()
            && !self.server.in_production
            // A promotion that has failed may fail again.
            && self.hard.promotion.is_none()
            && (self.position() >= Some(request.position) || can_fetch())
    }

    /// Records an answer to a pre-vote request.
    pub(super) fn record_rival(&mut self, from: NodeId, reply: &VoteReply) {
        let (true, Role::Candidate(candidate)) = (self.is_last_resort(), &mut self.role) else { return };
        let wait = &mut candidate.rival_wait;
        wait.answers.insert(from, reply.stands_instead);
        if reply.stands_instead && reply.position > wait.furthest {
            (wait.furthest, wait.since) = (reply.position, None);
        }
    }

    /// A quorum would vote. Must this candidate still leave the election to a verified node?
    pub(super) fn awaits_favored_rival(&mut self) -> bool {
        let Some(candidate) = self.candidate().filter(|_| self.is_last_resort()) else { return false };
        let RivalWait { answers, since, .. } = &candidate.rival_wait;
        let is_connected = |id| self.peers.get(id).is_some_and(|peer| !peer.disconnected);
        let limit = if answers.iter().any(|(id, stands)| *stands && is_connected(id)) {
            STALL_TIMEOUTS * self.election_timeout()
        } else if self.favored_rivals().any(|id| !answers.contains_key(&id)) {
            self.voting_round_timeout() / 2
        } else {
            return false;
        };
        let since = since.unwrap_or(self.now);
        if let Role::Candidate(candidate) = &mut self.role {
            candidate.rival_wait.since = Some(since);
            // The rival needs the exact end of the WAL that it has to fetch.
            candidate.must_read_position = true;
        }
        self.now < since + limit
    }
}
