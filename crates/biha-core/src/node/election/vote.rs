//! Voting: when a voter agrees, and what it does before (Ongaro 2014, §3.4, §3.6.1, §4.2.3).
//!
//! A pre-vote is answered at once, and binds the voter to nothing. A vote is checked twice with [`Node::refusal`]: when the request arrives, and
//! again with the exact position after the WAL receiver has stopped ([`Node::cast_pending_vote`]).

use crate::config::Mode;
use crate::hardstate::{RewindState, TimelineEntry};
use crate::message::{Message, Refusal, VoteReply, VoteRequest};
use crate::step::Order;
use crate::{LeaderFate, Millis, NodeId, Position, Term};

use super::candidacy::{Candidacy, Cause};
use super::elect::Ballot;
use crate::node::{Node, Role, Wal};

impl Node {
    /// The reason why this voter would refuse the request; `None` if it would agree. Pre-votes, votes and a
    /// candidate's own vote are all decided here.
    pub(in crate::node) fn refusal(&self, candidate: NodeId, request: &VoteRequest) -> Option<Refusal> {
        if !self.config.members.get(&candidate).is_some_and(|m| m.is_electable()) {
            return Some(Refusal::NotElectable);
        }
        // These come first, so that no other refusal lets a candidate fetch WAL that is not the cluster's.
        if self.server.in_production || matches!(self.role, Role::Leader(_)) {
            return Some(Refusal::InProduction);
        }
        let position = self.voting_position(candidate);
        if self.has_disabling_error() || position.is_none() && self.position().is_some() {
            return Some(Refusal::NotReady);
        }
        if self.now < self.silent_until {
            return Some(Refusal::Silent(self.silent_until - self.now));
        }
        if let Some(remaining) = self.promise_remaining()
            && !self.released_by_handover(candidate, request)
        {
            return Some(Refusal::LeaderAlive(remaining));
        }
        // A vote would end the stream from a leader that is shutting down.
        if self.draining_until().is_some()
            && Some(request.position) < self.known_wal().and_then(|known| known.end)
        {
            return Some(Refusal::LeaderAlive(self.voting_round_timeout()));
        }
        let has_voted_for_candidate =
            request.term == self.hard.term && self.hard.voted_for == Some(candidate);
        if has_voted_for_candidate {
            return None;
        }
        if request.term == self.hard.term && self.hard.voted_for.is_some() {
            return Some(Refusal::AlreadyVoted);
        }
        if request.term <= self.known_terms.highest() && !self.own_term_is_free(request.term) {
            return Some(Refusal::TermTooLow);
        }
        if !self.is_ready_to_vote() {
            return Some(Refusal::NotReady);
        }
        if request.config < self.config.version {
            return Some(Refusal::ConfigOlder);
        }
        if self.stores_wal() {
            match position {
                None => return Some(Refusal::NotReady),
                Some(own) if request.position < own && !self.gives_up_wal_for(request) => {
                    return Some(Refusal::PositionBehind);
                }
                Some(_) => {}
            }
        }
        None
    }

    /// Whether this referee votes although it has more WAL than the candidate. It does if an operator has accepted a loss, and the candidate
    /// could not apply that WAL. Otherwise nobody could be elected.
    fn gives_up_wal_for(&self, request: &VoteRequest) -> bool {
        if !request.accepts_loss || !self.is_referee(self.hard.node) {
            return false;
        }
        let next = self.hard.timelines.range(request.position.timeline.saturating_add(1)..).next();
        let has_diverged = next.is_some_and(|(_, entry)| entry.fork < request.position.lsn);
        has_diverged
            || self.may_be_discarded(Some(request.position)) && !self.may_be_discarded(self.position())
    }

    /// Whether this voter can still vote in its current term: it has not voted, and no timeline has the term's number.
    fn own_term_is_free(&self, term: Term) -> bool {
        term == self.hard.term
            && self.hard.voted_for.is_none()
            && term == self.known_terms.highest()
            && !self.known_terms.is_used_by_timeline(term)
    }

    /// For how many ms this node must still neither vote nor stand, because of its promise to a leader.
    pub(in crate::node) fn promise_remaining(&self) -> Option<Millis> {
        self.vote_promise.filter(|promise| self.now < promise.until).map(|promise| promise.until - self.now)
    }

    /// The promises of a leader ended before it was elected. If the election timeout has been lowered since, the
    /// recorded length would needlessly delay the first election after a restart.
    pub(in crate::node) fn shorten_former_promise(&mut self) {
        let may_write = self.disk_sick_since.is_none() && !self.stopping;
        let timeout = self.election_timeout();
        if matches!(self.role, Role::Leader(_)) && may_write && self.hard.longest_promise > timeout {
            self.hard.longest_promise = timeout;
            self.persist();
        }
    }

    /// Has the leader, by its hand-over, released this voter from its promise for this candidate?
    fn released_by_handover(&self, candidate: NodeId, request: &VoteRequest) -> bool {
        let (Some(known), Some(number)) = (&self.known_leader, request.handover) else { return false };
        let handover = known.heartbeat.handover;
        handover.target == Some(candidate)
            && handover.number == number
            && self
                .vote_promise
                .is_some_and(|promise| promise.leader == known.id && promise.incarnation == known.incarnation)
    }

    /// May this node stand for election? It must be ready to vote, and its WAL must end on an elected timeline.
    pub(in crate::node) fn is_ready_for_election(&self) -> bool {
        self.is_ready_to_vote()
            && self.hard.error.is_none()
            && !matches!(self.wal, Wal::Stopped { position } if self.is_on_unelected_timeline(position))
    }

    /// The position must be known, no rewind unfinished, and there must be no error that forbids voting.
    fn is_ready_to_vote(&self) -> bool {
        let knows_position = self.wal != Wal::Unknown || !self.stores_wal();
        // After a rewind, the data is complete only when recovery has become consistent.
        let is_consistent = self.server.consistent || !self.stores_wal();
        let is_being_repaired =
            matches!(self.hard.rewind, RewindState::Requested(_) | RewindState::Recloning);
        // This node was the leader and gave way during its promotion. The server will be out of recovery, with
        // WAL of its own.
        let is_promoting = matches!(self.orders.outstanding(), Some(Order::Promote { .. }));
        knows_position && is_consistent && !is_being_repaired && !is_promoting && !self.has_disabling_error()
    }

    fn has_disabling_error(&self) -> bool {
        self.hard.error.as_ref().is_some_and(|error| !error.kind.is_difference())
    }

    pub(in crate::node) fn on_pre_vote(&mut self, from: NodeId, request: &VoteRequest) {
        // The request carries an operator's acceptance of a loss. Only a node that waits for WAL adopts it, so that two candidates do
        // not renew it for each other.
        if request.accepts_loss && self.awaited_wal().is_some() && !self.accepts_loss() {
            self.stop_waiting();
        }
        let refusal = self.pre_vote_refusal(from, request);
        self.send_vote_reply(from, request, refusal, Ballot::PreVote);
        // The candidate needs the exact position of a voter that is ahead. A node that will stand reads its position anyway.
        let is_position_exact = matches!(self.wal, Wal::Stopped { .. });
        if refusal == Some(Refusal::PositionBehind)
            && !is_position_exact
            && !self.stands_by_itself(self.hard.node)
            && let Role::Follower(follower) = &mut self.role
        {
            follower.must_read_position = true;
        }
        match refusal {
            None if self.stands_instead(from, request) => self.stand_now(),
            None => self.defer_candidacy_once(),
            Some(Refusal::LeaderAlive(_)) => self.give_way_to_nearer(from),
            Some(_) => {}
        }
    }

    /// A pre-vote is refused for more reasons than a vote. None of these is needed for safety.
    fn pre_vote_refusal(&self, candidate: NodeId, request: &VoteRequest) -> Option<Refusal> {
        let refusal = self.refusal(candidate, request);
        // A refusal of the term alone would not stop a candidate that has a quorum without this node. It would take the next term.
        let is_eligible = matches!(refusal, None | Some(Refusal::AlreadyVoted | Refusal::TermTooLow));
        // A target whose agent hangs cannot ask for votes, and so must not delay the others.
        if is_eligible && self.precedes_as_target(request) && !self.would_vote_late() {
            return Some(Refusal::Outranked);
        }
        if refusal.is_some() {
            return refusal;
        }
        if self.would_vote_late() {
            return Some(Refusal::NotReady);
        }
        if self.outranks(candidate, request) {
            return Some(Refusal::Outranked);
        }
        None
    }

    /// Whether the agent hangs, and thus cannot stop the WAL receiver for a vote. Granting the pre-vote would make the candidate
    /// use up one term after another, and each term is a skipped timeline number.
    fn would_vote_late(&self) -> bool {
        !matches!(self.wal, Wal::Stopped { .. })
            && self
                .orders
                .agent_busy_since()
                .is_some_and(|since| self.now >= since + self.voting_round_timeout())
    }

    /// Postpones this node's own candidacy once, so that a candidate for which it would vote has time to be
    /// elected.
    fn defer_candidacy_once(&mut self) {
        let at = self.now + self.voting_round_timeout() + self.candidacy_delay();
        if let Role::Follower(follower) = &mut self.role
            && !std::mem::replace(&mut follower.has_deferred, true)
            && let Some(candidacy) = &mut follower.candidacy
        {
            candidacy.at = candidacy.at.max(at);
        }
    }

    pub(in crate::node) fn on_vote(&mut self, from: NodeId, request: VoteRequest) {
        if let Some(refusal) = self.refusal(from, &request) {
            self.send_vote_reply(from, &request, Some(refusal), Ballot::Vote);
            return;
        }
        if matches!(self.role, Role::Candidate(_)) {
            // The other candidate has a term at least as high and WAL at least as good, so this node gives
            // way.
            self.become_follower();
        }
        // This node stands only if the other candidate is not elected.
        let at = self.now + self.election_timeout() / 2 + self.candidacy_delay();
        self.set_candidacy(Candidacy { at, cause: Cause::Timeout });
        let Role::Follower(follower) = &mut self.role else { return };
        let newer = follower.pending_vote.as_ref().is_none_or(|(_, r)| r.term <= request.term);
        if newer {
            follower.pending_vote = Some((from, request));
        }
        self.cast_pending_vote();
    }

    /// Gives the vote that was waiting. A voter that stores WAL must first have stopped receiving it,
    /// durably. Then the vote is written to disk, and only then answered.
    pub(in crate::node) fn cast_pending_vote(&mut self) {
        if self.stores_wal() && !matches!(self.wal, Wal::Stopped { .. }) {
            return;
        }
        let Role::Follower(follower) = &mut self.role else { return };
        let Some((from, request)) = follower.pending_vote.take() else { return };
        let refusal = self.refusal(from, &request);
        let is_repeated = self.hard.term == request.term && self.hard.voted_for == Some(from);
        if refusal.is_none() && !is_repeated {
            if request.term > self.hard.term {
                self.hard.term = request.term;
                self.known_leader = None;
            }
            self.hard.voted_for = Some(from);
            self.known_terms.note_term(request.term);
            if let Wal::Stopped { position } = self.wal {
                self.hard.lower_bound = Some(position);
            }
            self.persist();
        }
        self.send_vote_reply(from, &request, refusal, Ballot::Vote);
    }

    fn send_vote_reply(
        &mut self,
        to: NodeId,
        request: &VoteRequest,
        refusal: Option<Refusal>,
        ballot: Ballot,
    ) {
        let is_pre_vote = ballot == Ballot::PreVote;
        // The newer configuration also tells a candidate that it may no longer lead.
        let older = request.config < self.config.version;
        if older && matches!(refusal, Some(Refusal::ConfigOlder | Refusal::NotElectable)) {
            let config = Box::new(self.config.clone());
            self.send(to, Message::Config(config));
        }
        let is_referee = self.own_member().is_some_and(|m| m.mode == Mode::Referee);
        let unknown = is_referee || self.wal == Wal::Unknown;
        let position = if unknown { None } else { self.voting_position(to).or(self.position()) };
        // Tells a leader that was restarted that it led last, so that it need not wait for the positions of
        // all voters. After a hand-over to another node it is not told so: that node should lead.
        let last_leader_term = self
            .last_leader
            .filter(|(_, target)| target.is_none_or(|target| target == to))
            .map(|(term, _)| term);
        let reply = VoteReply {
            term: request.term,
            refusal,
            position,
            highest_term: self.known_terms.highest(),
            last_leader_term,
            // A node that was stopped under a working leader knows nothing that could hold up another one.
            known_wal: self.known_wal().filter(|known| is_pre_vote && known.fate != LeaderFate::Unobserved),
            replicated: self.wal_marks().replicated,
            is_promoted: position.is_some() && position != self.position(),
            is_unverified: self.is_unverified(self.hard.node),
            stands_instead: is_pre_vote && self.stands_instead(to, request),
        };
        match ballot {
            Ballot::PreVote => self.send(to, Message::PreVoteReply(reply)),
            Ballot::Vote => self.send(to, Message::VoteReply(reply)),
        }
        // After a failed promotion, the candidate gets time to fetch this node's WAL.
        let has_failed = self.hard.promotion.is_some_and(|intent| Term(intent.timeline) == self.hard.term);
        if refusal == Some(Refusal::PositionBehind) && !has_failed {
            self.stand_now();
        }
    }

    /// Was this node the last leader that the voter has heard, before it was restarted? Then nobody has more
    /// of its WAL.
    pub(in crate::node) fn was_last_leader(&self, reply: &VoteReply) -> bool {
        let Some(Position { timeline, .. }) = self.position() else { return false };
        let opened = |e: &TimelineEntry| e.leader == self.hard.node && e.is_elected(timeline);
        reply.last_leader_term == Some(Term(timeline))
            && self.hard.timelines.get(&timeline).is_some_and(opened)
    }

    /// A candidate has less WAL than this node or is unverified, so this node stands without further delay.
    fn stand_now(&mut self) {
        let now = self.now;
        if let Role::Follower(follower) = &mut self.role
            && let Some(candidacy) = &mut follower.candidacy
        {
            candidacy.at = candidacy.at.min(now);
        }
    }
}
