//! Fetching WAL before an election. A voter that may not lead can have more WAL than every node that may. It
//! would never vote for any of them, and its WAL may hold acknowledged commits. So the candidate fetches that
//! WAL first.

use crate::step::Order;
use crate::{Millis, NodeId, Position};

use super::candidacy::Cause;
use crate::node::{Node, Role, Wal};

/// WAL that a candidate must fetch before it can be elected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct WalFetch {
    /// Of the voters that cannot lead, the one with the most WAL according to this round's answers, and where
    /// its WAL ends.
    holder: Option<(NodeId, Position)>,
    /// When fetching began, and where this node's WAL ended then.
    begun: Option<(Millis, Position)>,
    /// The last attempt brought no WAL. The next one is not made before this moment. Otherwise 0.
    not_before: Millis,
    /// The holder from which that attempt was to fetch.
    failed_source: Option<(NodeId, Position)>,
}

impl WalFetch {
    /// Forgets the answers of the last pre-vote round, unless WAL is being fetched because of them.
    pub(in crate::node) fn start_round(&mut self) {
        if self.begun.is_none() {
            self.holder = None;
        }
    }

    /// Did the last attempt bring no WAL?
    pub(super) fn has_failed(&self) -> bool {
        self.not_before > 0
    }

    /// If the last attempt brought no WAL: the voter, and where its WAL ends.
    pub(super) fn failed_source(&self) -> Option<(NodeId, Position)> {
        self.failed_source
    }

    /// If WAL was being fetched: since when, and where this node's WAL ended before.
    pub(super) fn finish(&mut self) -> Option<(Millis, Position)> {
        self.begun.take()
    }
}

impl Node {
    /// Records a member whose WAL ends here, if that is more than this node has and the member is not expected to lead.
    pub(in crate::node) fn record_wal_holder(&mut self, voter: NodeId, position: Position) {
        if self.config.members.contains_key(&voter) && !self.is_expected_to_lead(voter, Some(position)) {
            self.plan_fetch(voter, position);
        }
    }

    /// Whether this voter is expected to become leader if it has the most WAL. A voter that won the last election without opening a
    /// timeline is not, because its next promotion may fail too.
    pub(in crate::node) fn is_expected_to_lead(&self, voter: NodeId, position: Option<Position>) -> bool {
        let elected = self.config.version;
        let has_failed = elected.leader == voter
            && self.last_leader.is_some_and(|(term, _)| term == elected.term)
            && position.is_some_and(|end| end.timeline < elected.term.0);
        self.stands_by_itself(voter) && !(has_failed && self.may_fetch()) && !self.precedes_disfavored(voter)
    }

    /// Where two leaders of one term are possible, they may have written different WAL under the same timeline number. A vote reply
    /// does not tell whose WAL the voter has; only the heartbeats of a leader do.
    pub(in crate::node) fn may_fetch(&self) -> bool {
        !self.config.two_leaders_possible()
    }

    /// Has this member's WAL fetched, unless this node has as much, or another member more.
    pub(in crate::node) fn plan_fetch(&mut self, from: NodeId, until: Position) {
        let is_wanted = self.may_fetch() && Some(until) > self.position();
        let Role::Candidate(candidate) = &mut self.role else { return };
        if is_wanted && candidate.fetch.holder.is_none_or(|(_, known)| known < until) {
            candidate.fetch.holder = Some((from, until));
        }
    }

    /// The voter that has the missing WAL has disconnected, so the election no longer waits for it.
    pub(in crate::node) fn forget_wal_holder(&mut self, id: NodeId) {
        if let Role::Candidate(candidate) = &mut self.role
            && candidate.fetch.holder.take_if(|(holder, _)| *holder == id).is_some()
        {
            self.count_pre_votes();
        }
    }

    /// Must WAL be fetched before anybody is elected? If a quorum would agree without the voter that has it,
    /// the election waits for one election timeout, as it does for a better candidate.
    pub(in crate::node) fn must_fetch_first(&self) -> bool {
        let Role::Candidate(candidate) = &self.role else { return false };
        let more = candidate.fetch.holder.is_some_and(|(_, position)| Some(position) > self.position());
        more && self.now >= candidate.fetch.not_before && self.now < candidate.since + self.election_timeout()
    }

    /// Returns to the pre-vote if WAL must be fetched first. The voter may have reported its position only
    /// after a quorum had agreed, while the WAL receiver was being stopped.
    pub(in crate::node) fn postpone_vote_for_fetch(&mut self) -> bool {
        let fetches = self.must_fetch_first() || self.update_wal_wait();
        if fetches && let Role::Candidate(candidate) = &mut self.role {
            candidate.return_to_pre_vote();
        }
        fetches
    }

    /// The order to fetch the missing WAL. It is given only when the own receiver has stopped, and no other
    /// node should stand instead.
    pub(in crate::node) fn fetch_order(&self) -> Option<Order> {
        let (Role::Candidate(candidate), Wal::Stopped { position }) = (&self.role, self.wal) else {
            return None;
        };
        let (from, until) = candidate.fetch.holder?;
        // While a cluster starts, a voter may still appear that has more WAL, of a history to which this WAL
        // does not belong.
        let all = self.count_answers().answered == self.config.voters().count();
        let waits = candidate.cause == Cause::Startup && self.now < self.startup_wait_until() && !all;
        let possible = candidate.is_in_pre_vote() && !candidate.outranked && !waits;
        let due = until > position && self.now >= candidate.fetch.not_before;
        let (timeout, is_promoted) = (self.election_timeout(), self.is_promoted(from));
        (possible && due).then_some(Order::Fetch { from, until, timeout, is_promoted })
    }

    /// WAL may arrive from the moment the order is given.
    pub(in crate::node) fn on_fetch_started(&mut self) {
        let (now, position) = (self.now, self.position());
        self.wal = Wal::Fetching;
        if let Role::Candidate(candidate) = &mut self.role {
            candidate.fetch.begun = position.map(|position| (now, position));
        }
    }

    /// The receiver has stopped. If WAL was fetched, the pre-vote begins again, now with the new position.
    pub(in crate::node) fn on_fetch_ended(&mut self, position: Position) {
        let (now, timeout) = (self.now, self.election_timeout());
        let Role::Candidate(candidate) = &mut self.role else { return };
        let before = candidate.finish_fetch(now);
        if let Some(before) = before {
            candidate.fetch.not_before = if position <= before { now + timeout } else { 0 };
            candidate.fetch.failed_source = candidate.fetch.holder.filter(|_| position <= before);
            if position > before {
                candidate.wal_wait.note_progress(now);
            }
        }
        if !candidate.is_in_pre_vote() {
            return;
        }
        match before {
            Some(_) => self.start_pre_vote(),
            // The exact position may show that no WAL is missing.
            None => self.count_pre_votes(),
        }
    }
}
