//! Standing for election: a pre-vote, then the vote (Ongaro 2014, §3.4, §9.6).
//!
//! ```text
//! tick_follower -> become_candidate -> start_pre_vote -> count_pre_votes -> start_vote -> count_votes -> become_leader
//!                                      `------- Phase::PreVote ------'   Phase::Stopping  Phase::Vote
//! ```
//!
//! Each reply and each completed order runs the check of the current phase again. If a phase has no result in time, [`Node::tick_candidate`]
//! begins a new pre-vote.

use std::collections::BTreeSet;

use crate::config::{Member, Mode};
use crate::event::Step;
use crate::message::{Message, Refusal, VoteReply, VoteRequest};
use crate::{Millis, MissingCause, NodeId, Position, Term};

use super::candidacy::{Candidacy, Cause};
use super::fetch::WalFetch;
use super::last_resort::RivalWait;
use super::wal_wait::WalWait;
use crate::node::{KnownLeader, Node, Role, Wal};

/// A pre-vote that came before a voter noticed the leader's loss is repeated after twice the candidate spacing divided by this.
const FIRST_RETRY_DIVISOR: Millis = 8;
/// That delay doubles with each round, at most this many times.
const RETRY_DOUBLINGS: u32 = 6;
/// Its random part grows to half of the candidate spacing.
const JITTER_DOUBLINGS: u32 = 3;

/// The state of a node that stands for election.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(in crate::node) struct Candidate {
    pub cause: Cause,
    /// When the leader was last known to lead. The duration of a failover is counted from here.
    leader_lost_at: Millis,
    pub(in crate::node) since: Millis,
    phase: Phase,
    granted: BTreeSet<NodeId>,
    pub(in crate::node) answered: BTreeSet<NodeId>,
    /// The voters that answered the pre-vote, may have received more WAL since, and have not yet answered the vote request.
    awaited_voters: BTreeSet<NodeId>,
    pub(in crate::node) wal_wait: WalWait,
    pub(super) rival_wait: RivalWait,
    /// In this round a node has answered that comes first in the ranking, and should stand instead.
    pub(in crate::node) outranked: bool,
    /// A voter that cannot lead has reported more WAL than this node. The position of a running WAL receiver
    /// is not exact, so the receiver must be stopped and the position read.
    pub(in crate::node) must_read_position: bool,
    /// WAL that must be fetched from a voter, because only that voter has it, and it does not stand.
    pub(in crate::node) fetch: WalFetch,
    /// Until when the restarted voter that has answered last may not vote. It may be impossible to win before that time.
    pub(in crate::node) voters_silent_until: Millis,
    /// Number of pre-vote rounds so far.
    pre_vote_rounds: u32,
    /// The position in the last pre-vote request.
    pre_vote_position: Option<Position>,
    /// The term for which votes are requested.
    term: Term,
    pub retry_at: Millis,
    /// The steps done so far, with their durations.
    pub(in crate::node) steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// Asks for pre-votes, which raise no term.
    PreVote,
    /// A quorum has granted the pre-vote. The WAL receiver is being stopped.
    Stopping,
    /// Asks for votes.
    Vote,
}

/// The two requests of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ballot {
    PreVote,
    Vote,
}

/// The answers in a candidate's current round. Only voters of the newest configuration count.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::node) struct AnswerCount {
    /// The voters that have agreed.
    pub granted: usize,
    /// The voters that have answered with a known position.
    pub answered: usize,
}

impl Candidate {
    pub(in crate::node) fn deadline(&self) -> Millis {
        self.retry_at
    }

    /// The number of the hand-over because of which this node stands.
    pub(in crate::node) fn handover(&self) -> Option<u32> {
        if let Cause::Handover(number) = self.cause { Some(number) } else { None }
    }

    /// Is this candidate still asking for pre-votes?
    pub(in crate::node) fn is_in_pre_vote(&self) -> bool {
        self.phase == Phase::PreVote
    }

    /// Records how long a step took: the time since the candidacy began, less the steps before it.
    fn finish_step(&mut self, name: &str, now: Millis) {
        let before: Millis = self.steps.iter().skip(1).map(|step| step.ms).sum();
        self.add_step_time(name, (now - self.since).saturating_sub(before));
    }

    /// Adds to the duration of a step. A step that is repeated is listed once, with its total.
    pub(in crate::node) fn add_step_time(&mut self, name: &str, ms: Millis) {
        match self.steps.iter_mut().find(|step| step.name == name) {
            Some(step) => step.ms += ms,
            None => self.steps.push(Step { name: name.to_owned(), ms }),
        }
    }

    /// If WAL was being fetched, records how long that took and returns where this node's WAL ended before.
    pub(super) fn finish_fetch(&mut self, now: Millis) -> Option<Position> {
        let (since, before) = self.fetch.finish()?;
        self.add_step_time("fetch", now - since);
        Some(before)
    }

    /// Goes back to the pre-vote because a late answer has shown that WAL must be fetched first.
    pub(in crate::node) fn return_to_pre_vote(&mut self) {
        self.phase = Phase::PreVote;
    }

    /// Whether the WAL receiver must be stopped now. After a mere timeout the leader may be alive and streaming, so the receiver runs until a
    /// quorum has agreed or the exact position is needed.
    pub(in crate::node) fn must_stop_receiving(&self) -> bool {
        self.phase != Phase::PreVote
            || self.must_read_position
            || matches!(self.cause, Cause::LeaderDeath | Cause::Handover(_))
    }
}

/// A starting cluster waits this many election timeouts for the positions of all voters.
const STARTUP_TIMEOUTS: Millis = 5;

impl Node {
    pub(super) fn candidate(&self) -> Option<&Candidate> {
        match &self.role {
            Role::Candidate(candidate) => Some(candidate),
            Role::Follower(_) | Role::Leader(_) => None,
        }
    }

    /// Plans when to stand for election if no leader is heard by then.
    pub(in crate::node) fn schedule_candidacy(&mut self) {
        let candidacy = match (&self.known_leader, self.last_leader) {
            (Some(known), _) if known.death.is_some() => {
                Candidacy { at: self.now + self.voting_round_timeout(), cause: Cause::LeaderDeath }
            }
            (Some(known), _) => Candidacy { at: self.lost_at(known), cause: Cause::Timeout },
            (None, Some(_)) => {
                Candidacy { at: self.now + self.voting_round_timeout(), cause: Cause::Timeout }
            }
            (None, None) => Candidacy { at: self.silent_until, cause: Cause::Startup },
        };
        let at = candidacy.at.max(self.silent_until) + self.candidacy_delay();
        self.set_candidacy(Candidacy { at, ..candidacy });
    }

    /// When a leader counts as lost if nothing more is heard of it. WAL that still arrives shows that it lives, but
    /// extends the wait by one timeout at most.
    fn lost_at(&self, known: &KnownLeader) -> Millis {
        let wal = match self.wal {
            Wal::Receiving { leader, advanced_at, .. } if leader == known.id => {
                advanced_at.min(known.heard_at + self.election_timeout())
            }
            _ => known.heard_at,
        };
        known.heard_at.max(wal) + self.election_timeout()
    }

    /// The leader that this node follows, if it is neither dead nor lost.
    pub(in crate::node) fn heard_leader(&self) -> Option<NodeId> {
        let known = self.known_leader.as_ref().filter(|known| known.death.is_none())?;
        (self.now < self.lost_at(known)).then_some(known.id)
    }

    /// Until when a starting cluster waits for the positions of all voters.
    pub(in crate::node) fn startup_wait_until(&self) -> Millis {
        self.started + STARTUP_TIMEOUTS * self.election_timeout()
    }

    /// After this many ms without a result, a round of voting is repeated.
    pub(in crate::node) fn voting_round_timeout(&self) -> Millis {
        2 * Millis::from(self.config.settings.heartbeat_send_period).max(100)
    }

    pub(in crate::node) fn set_candidacy(&mut self, candidacy: Candidacy) {
        if let Role::Follower(follower) = &mut self.role {
            follower.candidacy = Some(candidacy);
        }
    }

    pub(in crate::node) fn tick_follower(&mut self) {
        let Role::Follower(follower) = &self.role else { return };
        let Some(candidacy) = follower.candidacy else { return };
        if self.now < candidacy.at {
            return;
        }
        // A leader that shuts down cleanly is still sending the rest of its WAL.
        if let Some(until) = self.draining_until() {
            self.set_candidacy(Candidacy { at: until, ..candidacy });
            return;
        }
        if let Some(until) = self.awaits_return_until() {
            let at = until + self.candidacy_delay();
            self.set_candidacy(Candidacy { at, ..candidacy });
            return;
        }
        if self.leader_still_sends_wal(candidacy) {
            self.schedule_candidacy();
            return;
        }
        if self.may_become_candidate(candidacy.cause) {
            self.become_candidate(candidacy.cause);
        } else {
            if self.in_service_mode() && candidacy.cause == Cause::Timeout {
                self.record_silent_leader();
            }
            self.greet_if_operator_decides();
            // The conditions are checked again when the promise ends, and at least four times in an election timeout.
            let promise = self.promise_remaining().unwrap_or(Millis::MAX);
            let pause = promise.clamp(1, self.election_timeout() / 4);
            self.set_candidacy(Candidacy { at: self.now + pause, ..candidacy });
        }
    }

    /// Has WAL arrived since the candidacy was planned, and not too long after the last heartbeat? Then the
    /// leader is considered alive.
    fn leader_still_sends_wal(&self, candidacy: Candidacy) -> bool {
        let Some(known) = self.known_leader.as_ref().filter(|known| known.death.is_none()) else {
            return false;
        };
        let Wal::Receiving { leader, advanced_at, .. } = self.wal else { return false };
        candidacy.cause == Cause::Timeout
            && leader == known.id
            && self.now < advanced_at.min(known.heard_at + self.election_timeout()) + self.election_timeout()
    }

    /// Does everything permit this node to stand for election now?
    fn may_become_candidate(&self, cause: Cause) -> bool {
        let is_released_from_promise = matches!(cause, Cause::Handover(_));
        self.may_stand()
            && self.is_ready_for_election()
            && self.position().is_some()
            && self.now >= self.silent_until
            && (is_released_from_promise || self.promise_remaining().is_none())
            && !self.server.in_production
            && !self.stopping
            && !self.restarting
    }

    fn become_candidate(&mut self, cause: Cause) {
        let leader_lost_at = match (&self.known_leader, cause) {
            (Some(known), Cause::LeaderDeath) => known.death.map_or(known.heard_at, |d| d.at),
            (Some(known), _) => known.heard_at,
            (None, _) => self.now,
        };
        if cause == Cause::Timeout {
            self.record_silent_leader();
        }
        self.role = Role::Candidate(Box::new(Candidate {
            cause,
            leader_lost_at,
            since: self.now,
            phase: Phase::PreVote,
            granted: BTreeSet::new(),
            answered: BTreeSet::new(),
            awaited_voters: BTreeSet::new(),
            wal_wait: WalWait::default(),
            rival_wait: RivalWait::default(),
            outranked: false,
            must_read_position: false,
            fetch: WalFetch::default(),
            voters_silent_until: self.now,
            pre_vote_rounds: 0,
            pre_vote_position: None,
            term: Term(0),
            retry_at: 0,
            steps: vec![Step { name: "detect".to_owned(), ms: self.now - leader_lost_at }],
        }));
        self.start_pre_vote();
    }

    pub(in crate::node) fn start_pre_vote(&mut self) {
        let term = self.known_terms.highest().max(self.hard.term).next();
        let retry = self.now + Millis::from(self.config.settings.heartbeat_send_period).max(50);
        let retry = retry + self.jitter.below(self.config.settings.candidate_spacing());
        let me = self.hard.node;
        let position = self.position();
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.phase = Phase::PreVote;
        candidate.pre_vote_position = position;
        candidate.term = term;
        candidate.retry_at = retry;
        candidate.granted = BTreeSet::from([me]);
        candidate.answered = BTreeSet::from([me]);
        candidate.outranked = false;
        candidate.fetch.start_round();
        candidate.pre_vote_rounds += 1;
        self.send_vote_requests(Ballot::PreVote);
        self.count_pre_votes();
    }

    /// The receiver may have flushed more WAL while it stopped. Voters that refuse the former position may accept this one.
    pub(in crate::node) fn repeat_outdated_pre_vote(&mut self) {
        if self.candidate().is_some_and(|c| c.is_in_pre_vote() && c.pre_vote_position < self.position()) {
            self.start_pre_vote();
        }
    }

    /// Sends the request to all other voters. Members without a vote get the pre-vote request if their WAL counts.
    fn send_vote_requests(&mut self, ballot: Ballot) {
        let Role::Candidate(candidate) = &self.role else { return };
        let Some(position) = self.position() else { return };
        let request = self.vote_request(candidate.term, position, candidate.handover());
        let mut recipients: BTreeSet<NodeId> = self.config.voters().collect();
        if ballot == Ballot::PreVote {
            recipients.extend(self.wal_sources_of_election());
        }
        recipients.remove(&self.hard.node);
        for recipient in recipients {
            match ballot {
                Ballot::PreVote => {
                    // A voter with an older configuration might refuse because it does not know this node as electable.
                    if self.peers.get(&recipient).is_some_and(|peer| peer.config < self.config.version) {
                        self.send(recipient, Message::Config(Box::new(self.config.clone())));
                    }
                    self.send(recipient, Message::PreVote(request.clone()));
                }
                Ballot::Vote => self.send(recipient, Message::Vote(request.clone())),
            }
        }
    }

    fn vote_request(&self, term: Term, position: Position, handover: Option<u32>) -> VoteRequest {
        VoteRequest {
            term,
            position,
            config: self.config.version,
            handover,
            accepts_loss: self.accepts_loss(),
            is_last_resort: self.is_last_resort(),
        }
    }

    pub(in crate::node) fn on_pre_vote_reply(&mut self, from: NodeId, term: Term, reply: &VoteReply) {
        self.record_vote_reply(from, reply);
        self.record_report(from, reply);
        self.record_rival(from, reply);
        if let (Some(Refusal::PositionBehind), Some(position)) = (reply.refusal, reply.position) {
            self.record_wal_holder(from, position);
        }
        // The voter has a higher term. The candidacy continues in that term, unless this node has already voted
        // for itself.
        if term > self.hard.term {
            self.adopt_term_as_candidate(term);
        }
        let voter_is_better = self.is_better_candidate(from, reply);
        let led_last = self.was_last_leader(reply);
        let voter_is_electable = self.config.members.get(&from).is_some_and(Member::is_electable);
        let voter_will_stand = self.is_expected_to_lead(from, reply.position);
        let tells_position = self.tells_final_position(from, reply);
        let Role::Candidate(candidate) = &mut self.role else { return };
        if candidate.phase != Phase::PreVote || reply.term != candidate.term {
            return;
        }
        if candidate.cause == Cause::Startup && voter_is_electable && led_last {
            candidate.cause = Cause::Return;
        }
        if voter_is_better {
            candidate.outranked = true;
        }
        if reply.refusal == Some(Refusal::PositionBehind) && !voter_will_stand {
            candidate.must_read_position = true;
        }
        if tells_position {
            candidate.answered.insert(from);
        }
        match reply.refusal {
            None => {
                candidate.granted.insert(from);
            }
            Some(refusal) => self.on_refusal(refusal),
        }
        self.count_pre_votes();
    }

    /// Whether the reply tells how much WAL the voter has. A voter that does not know its position yet may turn out to have the most.
    fn tells_final_position(&self, voter: NodeId, reply: &VoteReply) -> bool {
        // A holder of copies that still hears the leader may get more commits after this answer.
        if matches!(reply.refusal, Some(Refusal::LeaderAlive(_))) && self.holds_site_copy(voter) {
            return false;
        }
        let has_wal = self.config.members.get(&voter).is_some_and(|member| member.mode != Mode::Referee);
        reply.position.is_some() || !has_wal
    }

    /// Whether the voter has more WAL and can lead. This node then gives way for one election
    /// timeout, or for as long as a starting cluster waits.
    fn is_better_candidate(&self, voter: NodeId, reply: &VoteReply) -> bool {
        let Role::Candidate(candidate) = &self.role else { return false };
        let starts = candidate.cause == Cause::Startup && self.now < self.startup_wait_until();
        let can_stand =
            self.is_expected_to_lead(voter, reply.position) && reply.refusal != Some(Refusal::NotReady);
        can_stand
            && reply.position > self.position()
            && (starts || self.now < candidate.since + self.election_timeout())
    }

    /// Takes over a higher term. A candidate that has not voted for itself yet continues as a candidate.
    fn adopt_term_as_candidate(&mut self, term: Term) {
        self.known_terms.note_term(term);
        match &self.role {
            Role::Candidate(c) if c.phase != Phase::Vote => {
                self.hard.term = term;
                self.hard.voted_for = None;
                self.known_leader = None;
                self.persist();
            }
            _ => self.observe_term(term),
        }
    }

    fn record_vote_reply(&mut self, from: NodeId, reply: &VoteReply) {
        self.known_terms.note_term(reply.highest_term);
        if self.candidate().is_some() {
            self.note_replicated(reply.replicated);
        }
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.position = reply.position.or(peer.position);
            peer.is_promoted = reply.is_promoted;
            peer.is_unverified = reply.is_unverified;
        }
        if let Some(order) = &mut self.election_order {
            order.answers.insert(from, reply.refusal);
        }
    }

    /// Decides by the reason of a refusal when to ask again.
    fn on_refusal(&mut self, refusal: Refusal) {
        let spacing = self.config.settings.candidate_spacing();
        let jitter = self.jitter.below(spacing);
        let now = self.now;
        let Role::Candidate(candidate) = &mut self.role else { return };
        let wait = match refusal {
            // Each voter must notice independently that the leader is dead. That rarely takes longer than a moment.
            Refusal::LeaderAlive(ms) => {
                let rounds = candidate.pre_vote_rounds;
                let backoff = |time: Millis, doublings| (time << rounds.min(doublings)) / FIRST_RETRY_DIVISOR;
                ms.min(backoff(spacing, RETRY_DOUBLINGS)) + backoff(jitter, JITTER_DOUBLINGS) / 2
            }
            Refusal::Silent(ms) => {
                candidate.voters_silent_until = now + ms;
                ms + 1
            }
            Refusal::TermTooLow => 0,
            Refusal::ConfigOlder => spacing,
            Refusal::PositionBehind => 4 * spacing + jitter,
            Refusal::AlreadyVoted | Refusal::InProduction | Refusal::NotReady | Refusal::NotElectable => {
                return;
            }
            Refusal::Outranked => {
                candidate.outranked = true;
                2 * spacing
            }
        };
        candidate.retry_at = if wait == 0 { now + 1 } else { candidate.retry_at.min(now + wait) };
    }

    pub(in crate::node) fn count_answers(&self) -> AnswerCount {
        let Role::Candidate(candidate) = &self.role else { return AnswerCount::default() };
        let among = |set: &BTreeSet<NodeId>| self.config.voters().filter(|id| set.contains(id)).count();
        AnswerCount { granted: among(&candidate.granted), answered: among(&candidate.answered) }
    }

    /// Ends the pre-vote if a quorum has agreed, and no better node or missing WAL must be awaited.
    pub(in crate::node) fn count_pre_votes(&mut self) {
        let answers = self.count_answers();
        let must_fetch = self.must_fetch_first();
        let Role::Candidate(candidate) = &self.role else { return };
        if candidate.phase != Phase::PreVote || answers.granted < self.config.nquorum() {
            return;
        }
        if candidate.outranked || must_fetch {
            return;
        }
        // A starting cluster waits for the positions of all voters: the last one to answer may hold
        // acknowledged commits that the others lack.
        let is_starting = candidate.cause == Cause::Startup && self.now < self.startup_wait_until();
        if is_starting && answers.answered < self.config.voters().count() {
            return;
        }
        if self.update_wal_wait() || self.awaits_favored_rival() {
            return;
        }
        let now = self.now;
        let round_timeout = self.voting_round_timeout();
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.phase = Phase::Stopping;
        candidate.retry_at = now + 2 * round_timeout;
        candidate.finish_fetch(now);
        candidate.finish_step("prevote", now);
        self.start_vote();
    }

    /// Asks for votes as soon as the WAL receiver has stopped.
    pub(in crate::node) fn start_vote(&mut self) {
        let term = self.known_terms.highest().max(self.hard.term).next();
        let Role::Candidate(candidate) = &self.role else { return };
        if candidate.phase != Phase::Stopping {
            return;
        }
        if self.stores_wal() && !matches!(self.wal, Wal::Stopped { .. }) {
            return;
        }
        if self.postpone_vote_for_fetch() {
            return;
        }
        let Role::Candidate(candidate) = &self.role else { return };
        let Some(position) = self.position() else { return };
        let request = self.vote_request(term, position, candidate.handover());
        // A candidate votes for itself only if it would vote for another node in the same situation.
        if self.refusal(self.hard.node, &request).is_some() {
            self.become_follower();
            return;
        }
        self.vote_for_self(term, position);
    }

    fn vote_for_self(&mut self, term: Term, position: Position) {
        self.hard.term = term;
        self.hard.voted_for = Some(self.hard.node);
        self.hard.lower_bound = Some(position);
        self.known_terms.note_term(term);
        self.known_leader = None;
        self.persist();
        let retry = self.now
            + self.voting_round_timeout()
            + self.jitter.below(4 * self.config.settings.candidate_spacing());
        let now = self.now;
        let me = self.hard.node;
        let awaited_voters = self.voters_with_unsettled_wal();
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.awaited_voters = awaited_voters;
        candidate.phase = Phase::Vote;
        candidate.term = term;
        candidate.retry_at = retry;
        candidate.granted = BTreeSet::from([me]);
        candidate.finish_step("stop", now);
        self.send_vote_requests(Ballot::Vote);
        self.count_votes();
    }

    pub(in crate::node) fn on_vote_reply(&mut self, from: NodeId, term: Term, reply: &VoteReply) {
        self.record_vote_reply(from, reply);
        if term > self.hard.term {
            self.observe_term(term);
            return;
        }
        let has_more_wal = reply.position > self.position();
        let Role::Candidate(candidate) = &mut self.role else { return };
        if candidate.phase != Phase::Vote || reply.term != candidate.term {
            return;
        }
        let was_awaited = candidate.awaited_voters.remove(&from);
        match reply.refusal {
            None => {
                candidate.granted.insert(from);
            }
            // In another pre-vote that voter stands for election, or its WAL is fetched.
            Some(Refusal::PositionBehind | Refusal::AlreadyVoted) if was_awaited && has_more_wal => {
                return self.start_pre_vote();
            }
            Some(refusal) => self.on_refusal(refusal),
        }
        self.count_votes();
    }

    /// Has this candidate received the votes of a quorum?
    fn is_elected(&self) -> bool {
        matches!(&self.role, Role::Candidate(candidate) if candidate.phase == Phase::Vote)
            && self.count_answers().granted >= self.config.nquorum()
    }

    /// Makes this node the leader if a quorum has voted for it.
    fn count_votes(&mut self) {
        if !self.is_elected() {
            return;
        }
        self.check_replicated_wal();
        if self.awaited_wal().is_some_and(|wal| wal.cause == MissingCause::CopyLost) {
            return self.start_pre_vote();
        }
        let now = self.now;
        let discarded = self.discarded_wal();
        let grace = self.voting_round_timeout() / 2;
        let Role::Candidate(candidate) = &mut self.role else { return };
        // A voter that has not answered yet may have received more WAL since the pre-vote, so it gets a short time to say so.
        if !candidate.awaited_voters.is_empty() && now < candidate.retry_at {
            candidate.retry_at = candidate.retry_at.min(now + grace);
            return;
        }
        candidate.finish_step("vote", now);
        let cause = candidate.cause;
        let leader_lost_at = candidate.leader_lost_at;
        let steps = std::mem::take(&mut candidate.steps);
        self.become_leader(cause, leader_lost_at, steps, discarded);
    }

    pub(in crate::node) fn tick_candidate(&mut self) {
        let Role::Candidate(candidate) = &self.role else { return };
        if self.now < candidate.retry_at {
            return;
        }
        if self.is_elected() {
            return self.count_votes();
        }
        let cause = match candidate.cause {
            // The leader's permission is used for one vote only. After that, the ordinary rules apply.
            Cause::Handover(_) if candidate.phase == Phase::Vote => Cause::Timeout,
            cause => cause,
        };
        if !self.may_become_candidate(cause) {
            self.become_follower();
            return;
        }
        if let Role::Candidate(candidate) = &mut self.role {
            candidate.cause = cause;
        }
        self.transfer_vote_as_candidate();
        self.start_pre_vote();
    }
}
