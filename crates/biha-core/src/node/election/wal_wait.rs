//! An election does not discard acknowledged WAL that can still be had. A quorum need not include the node that has it, so a candidate
//! with enough pre-votes still waits for:
//!
//! - the last leader, if that was stopped on purpose with WAL that the candidate lacks (`planned_stop.rs`), or if it acknowledged
//!   commits without the candidate's site, or led a whole term with referees alone. Only that leader's answer or an operator ends this
//!   wait;
//! - the last leader, if its server has restarted and answers, until it knows where its WAL ends;
//! - a member that reports more WAL. That member stands itself or its WAL is fetched, for as long as there is progress;
//! - the answers of the other connected members, for a short time.
//!
//! A position in the pre-vote is not final, because the WAL receiver may still be running. So a candidate with enough votes also waits
//! briefly for the other voters, which stop their receivers before they agree.
//!
//! None of this is needed if every quorum has every acknowledged commit. That requires enforced synchronous commits on k standbys, with
//! k + 1 + nquorum > voters. If a voter has lost such WAL nevertheless (`wal_loss.rs`), the candidate waits for the voters that may
//! have another copy, or for an operator.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::Mode;
use crate::event::EventKind;
use crate::message::{NodeState, Refusal, VoteReply};
use crate::{KnownWal, LeaderFate, Millis, MissingCause, MissingWal, NodeId, Position};

use crate::node::{Node, Role, Wal};

/// WAL that a member reports is given up after so many election timeouts without progress. That leaves time for the member to stand, for
/// this node to fetch, and for another candidate to fetch if this node cannot.
const STALL_TIMEOUTS: Millis = 3;
/// A leader that can deliver no WAL resigns within so many ms, so a shorter term without WAL is treated like an ordinary failover.
const BRIEF_TERM: Millis = 60_000;

/// A candidate's wait for WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct WalWait {
    /// The last answer of each member.
    reports: BTreeMap<NodeId, Report>,
    /// Set once a quorum would vote.
    clock: Option<Clock>,
    /// What is waited for now.
    awaited: Option<MissingWal>,
    /// What the election continues without.
    given_up: Option<MissingWal>,
    /// The event that asks for an operator has been recorded.
    recorded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Report {
    at: Millis,
    position: Option<Position>,
    refusal: Option<Refusal>,
    known_wal: Option<KnownWal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Clock {
    /// Since when a quorum would vote.
    since: Millis,
    /// When it last said so.
    confirmed: Millis,
    /// When this node or another one last came closer to the node with the most WAL.
    progress: Millis,
}

impl WalWait {
    pub(in crate::node) fn note_progress(&mut self, now: Millis) {
        if let Some(clock) = &mut self.clock {
            clock.progress = now;
        }
    }
}

impl Node {
    /// The members whose WAL counts besides that of a quorum.
    pub(in crate::node) fn wal_sources_of_election(&self) -> Vec<NodeId> {
        // After a forced quorum, the quorums of those that are left say nothing of the commits before.
        let is_needed =
            self.config.version.is_forced() || !self.config.quorums_are_lossless() && !self.has_final_wal();
        let members = self.config.members.iter().filter(|(id, member)| {
            is_needed && **id != self.hard.node && member.mode != Mode::Referee && !member.joining
        });
        members.map(|(id, _)| *id).collect()
    }

    /// Does this node have all WAL of a leader that was stopped on purpose?
    pub(in crate::node) fn has_final_wal(&self) -> bool {
        let has = |known: KnownWal| {
            known.fate == LeaderFate::Stopped && known.end.is_some() && self.position() >= known.end
        };
        let is_newest = |known: &KnownWal| known.term >= self.config.version.term;
        self.candidate().is_some_and(|candidate| candidate.handover().is_some())
            || self.newest_known_wal().filter(is_newest).is_some_and(has)
    }

    /// May this member have the only copy of a commit that was acknowledged as safe at another site?
    pub(in crate::node) fn holds_site_copy(&self, id: NodeId) -> bool {
        let config = &self.config;
        let site = config.site_of(id);
        let is_forced = config.version.is_forced() && !config.given_up.is_empty();
        let is_other = config.settings.sync_sites_now > 0 && site != config.site_of(config.version.leader);
        !site.is_empty() && (is_forced || is_other)
    }

    /// Records an answer to a pre-vote request.
    pub(in crate::node) fn record_report(&mut self, from: NodeId, reply: &VoteReply) {
        let own = self.known_wal();
        // A node of an earlier release does not say what became of the leader, but it has outlived this node's stop.
        let outlived =
            own.filter(|own| own.fate == LeaderFate::Unobserved && reply.last_leader_term >= Some(own.term));
        let known_wal = reply.known_wal.or(outlived.map(|own| KnownWal { fate: LeaderFate::Failed, ..own }));
        let fullest = self.fullest_report().map(|(_, id)| id);
        let report = Report { at: self.now, position: reply.position, refusal: reply.refusal, known_wal };
        let Role::Candidate(candidate) = &mut self.role else { return };
        let before = candidate.wal_wait.reports.insert(from, report);
        // A member that reports its WAL for the first time gets the whole time to deliver it.
        if fullest != Some(from) && before.and_then(|before| before.position) < report.position {
            candidate.wal_wait.note_progress(report.at);
        }
    }

    /// The newest information about the last leader's WAL, of this node or of a member that has answered it.
    fn newest_known_wal(&self) -> Option<KnownWal> {
        let reports = self.candidate().into_iter().flat_map(|candidate| candidate.wal_wait.reports.values());
        let reported = reports.filter_map(|report| {
            let known = report.known_wal?;
            let is_stale =
                known.fate == LeaderFate::Sending && self.now >= report.at + self.election_timeout();
            Some(if is_stale { KnownWal { fate: LeaderFate::Stopped, ..known } } else { known })
        });
        reported.chain(self.known_wal()).max_by_key(|known| (known.term, known.seq, known.fate))
    }

    /// Of the members that answer and whose WAL is valid, the one with the most, if that is more than this node has.
    fn fullest_report(&self) -> Option<(Position, NodeId)> {
        let sources = self.wal_sources_of_election();
        let reports = self.candidate()?.wal_wait.reports.iter().filter(|(id, report)| {
            sources.contains(id)
                && self.peers.get(id).is_some_and(|peer| !peer.disconnected)
                && self.now < report.at + self.election_timeout()
                && !matches!(
                    report.refusal,
                    Some(Refusal::NotReady | Refusal::InProduction | Refusal::NotElectable)
                )
        });
        let fullest = reports.filter_map(|(id, report)| Some((report.position?, *id))).max();
        fullest.filter(|(position, _)| Some(*position) > self.position())
    }

    /// The WAL of the last leader that this node must have before it is elected.
    fn wal_of_last_leader(&self) -> Option<MissingWal> {
        let me = self.hard.node;
        // The return of the leader is not enough: its WAL may take long to fetch, or the leader may need time to stand itself.
        let is_awaited = |leader: &NodeId| {
            let report = self.candidate().and_then(|candidate| candidate.wal_wait.reports.get(leader));
            let has_failed = self.peers.get(leader).is_some_and(|peer| peer.state == NodeState::NodeError);
            let has_no_more =
                |report: &Report| report.position.is_some() && report.position <= self.position();
            let is_settled = report.is_some_and(|report| has_no_more(report) || has_failed);
            *leader != me && self.config.members.contains_key(leader) && !is_settled
        };
        if let Some(restored) = self.awaited_restored_wal() {
            return Some(restored);
        }
        if self.accepts_loss() || self.config.version.is_forced() || self.has_final_wal() {
            return None;
        }
        let is_last = |known: &KnownWal| known.term >= self.config.version.term;
        let newest = self.newest_known_wal().filter(|known| is_last(known) && is_awaited(&known.leader));
        let planned = newest.filter(|_| !self.config.quorums_are_lossless()).and_then(|known| {
            let lacks = self.position() < known.end;
            let cause = match known.fate {
                LeaderFate::Sending if lacks => MissingCause::InTransit,
                LeaderFate::Stopped if lacks => MissingCause::Stopped,
                LeaderFate::Unobserved => MissingCause::Stopped,
                _ => return None,
            };
            Some(MissingWal::between(known.leader, self.position(), known.end, cause))
        });
        let last = Some(self.config.version.leader)
            .filter(|last| self.config.is_site_behind(me) && is_awaited(last));
        let lost_copy = self.lost_copy().filter(|_| self.config.quorums_limit_loss()).and_then(|wal| {
            let node = [wal.node].into_iter().chain(self.config.wal_voters()).find(is_awaited)?;
            Some(MissingWal { node, ..wal })
        });
        let behind = last.map(|node| MissingWal { node, bytes: None, cause: MissingCause::SiteBehind });
        let missed_term = self.missed_term().filter(|wal| is_awaited(&wal.node));
        let restarting = self.wal_of_restarting_leader().filter(|wal| is_awaited(&wal.node));
        lost_copy.or(planned).or(behind).or(missed_term).or(restarting)
    }

    /// The WAL of a last leader whose postmaster still runs, as after the crash of one backend. PostgreSQL alone would recover that WAL.
    /// Once the node has a position that can be fetched, it is awaited like any other member.
    fn wal_of_restarting_leader(&self) -> Option<MissingWal> {
        let known = self.known_leader.as_ref().filter(|_| !self.config.quorums_are_lossless())?;
        let has_restarted = self.hard.peer_memories.get(&known.id)?.incarnation > known.incarnation;
        let answers = self.now < self.peers.get(&known.id)?.heard_at? + self.election_timeout();
        let is_recovering = match self.candidate()?.wal_wait.reports.get(&known.id) {
            Some(report) => {
                report.position.is_none()
                    || matches!(report.refusal, Some(Refusal::NotReady | Refusal::InProduction))
            }
            None => true,
        };
        let wal = MissingWal::between(
            known.id,
            self.position(),
            known.heartbeat.position,
            MissingCause::Restarting,
        );
        (has_restarted && answers && is_recovering).then_some(wal)
    }

    /// The WAL of the last leader that a referee has, if this candidate has failed to fetch it. That referee does not vote for this node.
    fn wal_only_on_referee(&self) -> Option<MissingWal> {
        let (_, end) = self.candidate()?.fetch.failed_source().filter(|(id, _)| self.is_referee(*id))?;
        let (leader, own) = (self.config.version.leader, self.position()?);
        let is_missed = end.timeline > own.timeline && leader != self.hard.node && !self.accepts_loss();
        is_missed.then(|| MissingWal::between(leader, Some(own), Some(end), MissingCause::MissedTerm))
    }

    /// Is this member a referee, with or without WAL?
    pub(in crate::node) fn is_referee(&self, id: NodeId) -> bool {
        self.config.members.get(&id).is_some_and(|member| member.mode != Mode::Regular)
    }

    /// The WAL of a term of which this node has nothing. If the leader needed no other node with data for its quorum, such a term can have
    /// lasted for days. The configuration names the last leader even if all nodes were restarted since.
    fn missed_term(&self) -> Option<MissingWal> {
        let (config, own) = (&self.config, self.position()?);
        let leader = config.version.leader;
        let led_alone = config.voters().any(|id| self.is_referee(id))
            && config.is_quorum(|id| *id == leader || self.is_referee(*id))
            && !config.quorums_limit_loss();
        // A leader that has failed before its promotion has reported WAL of an earlier timeline.
        let end = self
            .newest_known_wal()
            .filter(|known| known.term >= config.version.term)
            .and_then(|known| known.end);
        let is_missed = end.map_or(config.version.term.0, |end| end.timeline) > own.timeline;
        (led_alone && is_missed && leader != self.hard.node && !self.has_witnessed_brief_term(own))
            .then(|| MissingWal::between(leader, Some(own), end, MissingCause::MissedTerm))
    }

    /// Has this node elected the last leader and heard it to the end, and did that leader fail before it could deliver any WAL? The loss is
    /// then that of an ordinary failover.
    fn has_witnessed_brief_term(&self, own: Position) -> bool {
        let (Some(known), Some(newest)) = (&self.known_leader, self.newest_known_wal()) else { return false };
        let (history, settings) = (&known.heartbeat.history, &self.config.settings);
        self.hard.voted_for == Some(known.id)
            && newest.seq <= known.heartbeat.seq + u64::from(settings.heartbeat_max_lost)
            && newest.seq * u64::from(settings.heartbeat_send_period) <= BRIEF_TERM
            && history.iter().rev().nth(1).is_some_and(|previous| previous.timeline == own.timeline)
    }

    /// The last leader's WAL that a voter has acknowledged and lost.
    fn lost_copy(&self) -> Option<MissingWal> {
        let end = self.missing_replicated_end()?;
        Some(MissingWal::between(
            self.config.version.leader,
            self.position(),
            Some(end),
            MissingCause::CopyLost,
        ))
    }

    /// The WAL that keeps this node from being elected now.
    pub(in crate::node) fn awaited_wal(&self) -> Option<MissingWal> {
        match &self.role {
            Role::Leader(_) => None,
            Role::Candidate(candidate) => {
                self.wal_of_last_leader().or(candidate.wal_wait.awaited).or(self.wal_only_on_referee())
            }
            Role::Follower(_) if self.heard_leader().is_some() || !self.stores_wal() => None,
            Role::Follower(_) => self.wal_of_last_leader(),
        }
    }

    /// The member whose answer is waited for longest, how long in ms, and whether it may have acknowledged commits that no other has.
    fn silent_source(&self, answered: &BTreeSet<NodeId>) -> Option<(Millis, bool, NodeId)> {
        let lost = self.newest_known_wal().map(|known| known.leader);
        let silent = self.wal_sources_of_election().into_iter().filter(|id| !answered.contains(id));
        let waits = silent.filter_map(|id| {
            let peer = self.peers.get(&id).filter(|peer| peer.state != NodeState::NodeError)?;
            let is_connected = !peer.disconnected && !peer.ended;
            if self.holds_site_copy(id) && (is_connected || peer.state != NodeState::Unknown) {
                return Some((self.election_timeout(), true, id));
            }
            // A member that was not ahead at the last heartbeat must not slow down a failover if it was lost with the leader.
            let was_ahead = peer.position > self.position() && peer.state == NodeState::Follower;
            let wait = if was_ahead { self.election_timeout() } else { self.voting_round_timeout() / 2 };
            (is_connected && Some(id) != lost).then_some((wait, false, id))
        });
        waits.max()
    }

    /// Called while a quorum would vote. Notes which WAL is missing, plans to fetch it where possible, and returns whether the election must wait.
    pub(in crate::node) fn update_wal_wait(&mut self) -> bool {
        let now = self.now;
        let timeout = self.election_timeout();
        let own = self.position();
        let Some(candidate) = self.candidate() else { return false };
        // After a time without a quorum the members get their whole time again: their links may have been cut, too.
        let clock = match candidate.wal_wait.clock {
            Some(clock) if now < clock.confirmed + timeout + self.voting_round_timeout() => {
                Clock { confirmed: now, ..clock }
            }
            _ => Clock { since: now, confirmed: now, progress: now },
        };
        let member_ahead = self.fullest_report();
        let silent_member = self.silent_source(&candidate.answered);
        let stall = if self.may_fetch() { STALL_TIMEOUTS * timeout } else { timeout };
        let makes_progress = self.wal == Wal::Fetching || now < clock.progress + stall;
        let awaited_member = if makes_progress { member_ahead } else { None };
        // A member that can lead has an election timeout to stand itself.
        let fetch_source =
            awaited_member.filter(|(_, id)| now >= candidate.since + timeout || !self.stands_by_itself(*id));

        let ahead = |(end, id)| MissingWal::between(id, own, Some(end), MissingCause::NotFetched);
        let unanswered = |(_, _, node)| MissingWal { node, bytes: None, cause: MissingCause::Silent };
        // The three waits of the module's description, in that order.
        let awaited = (self.wal_of_last_leader())
            .or(awaited_member.map(ahead))
            .or(silent_member.filter(|(wait, ..)| now < clock.since + wait).map(unanswered));
        let given_up = member_ahead
            .map(ahead)
            .or(silent_member.filter(|(_, has_copies, _)| *has_copies).map(unanswered));
        let to_record = awaited.filter(|wal| wal.needs_operator() && !candidate.wal_wait.recorded);

        let Role::Candidate(candidate) = &mut self.role else { return false };
        candidate.must_read_position |= awaited_member.is_some();
        let wait = &mut candidate.wal_wait;
        wait.clock = Some(clock);
        wait.awaited = awaited;
        wait.given_up = given_up;
        wait.recorded |= to_record.is_some();
        if let Some((position, id)) = fetch_source {
            self.plan_fetch(id, position);
        }
        if let Some(wal) = to_record {
            self.record_event(
                EventKind::LeaderLost,
                &format!("the election waits: {}", wal.awaited()),
                Vec::new(),
            );
        }
        awaited.is_some() || self.wal == Wal::Fetching
    }

    /// The voters whose WAL counts and that have reported a position, which may still grow. If the election already continues without
    /// some WAL, there are none: another pre-vote would come to the same result.
    pub(in crate::node) fn voters_with_unsettled_wal(&self) -> BTreeSet<NodeId> {
        let Some(candidate) = self.candidate().filter(|candidate| candidate.wal_wait.given_up.is_none())
        else {
            return BTreeSet::new();
        };
        let sources = self.wal_sources_of_election();
        self.config.voters().filter(|id| sources.contains(id) && candidate.answered.contains(id)).collect()
    }

    /// This candidate has won. Returns the WAL that it lacks, and that may contain acknowledged commits.
    pub(in crate::node) fn discarded_wal(&self) -> Option<MissingWal> {
        let given_up = self.candidate()?.wal_wait.given_up;
        let sources = self.wal_sources_of_election();
        let known =
            self.newest_known_wal().filter(|_| !sources.is_empty() || self.config.version.is_forced());
        // What was received may end inside a record, as may what the leader had flushed.
        let own = self.position().max(self.server.position_hint);
        // With copies at other sites, WAL that only the leader had was not acknowledged.
        let leader_wal = known.filter(|_| !self.config.has_site_copies());
        let member_ends = sources.iter().filter_map(|id| {
            let end = self
                .peers
                .get(id)?
                .position
                .filter(|end| Some(end.timeline) == known.map(|known| known.term.0))?;
            (Some(*id) != known.map(|known| known.leader)).then_some((end, *id))
        });
        let ends =
            leader_wal.and_then(|known| Some((known.end?, known.leader))).into_iter().chain(member_ends);
        let lacking = ends.max().filter(|(end, _)| Some(*end) > own);
        let lacking =
            lacking.map(|(end, id)| MissingWal::between(id, own, Some(end), MissingCause::InTransit));
        let unobserved = known.filter(|known| {
            known.fate == LeaderFate::Unobserved
                && self.candidate().is_some_and(|c| !c.answered.contains(&known.leader))
        });
        let leader_of_lagging_site =
            self.config.is_site_behind(self.hard.node).then_some(self.config.version.leader);
        let leader_with_accepted_loss =
            leader_of_lagging_site.or(self.missed_term().map(|wal| wal.node)).filter(|_| self.accepts_loss());
        let node_with_unknown_loss = unobserved.map(|known| known.leader).or(leader_with_accepted_loss);
        // A loss of known size is reported before a loss of unknown size.
        given_up.or(lacking).or(self.lost_copy()).or(node_with_unknown_loss.map(|node| MissingWal {
            node,
            bytes: None,
            cause: MissingCause::Silent,
        }))
    }
}
