//! The checks that every run must pass after each step. S1 to S6 are the promises in docs/reference/guarantees.md.

use std::collections::{BTreeMap, BTreeSet};

use biha_core::*;

use super::could_elect::could_elect;
use super::server::Waiting;
use super::wal::{Kind, Log};
use super::{Cluster, Host, Mutation};

/// The rules that are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// At most one leader in a term (Ongaro 2014, §3.2 "Election Safety").
    S1,
    /// At most one open gate at any instant of the true time.
    S2,
    /// Where lossless: every acknowledged commit is in the WAL of every leader of a later term ("Leader
    /// Completeness").
    S3,
    /// No timeline number is used twice.
    S4,
    /// A term or vote that was sent in a message survives a crash, and no node votes twice in a term.
    S5,
    /// Every later leader has each acknowledged change of the configuration.
    S6,
    /// No message says anything that is not on the sender's disk.
    Word,
    /// No forbidden order is given.
    Order,
    /// A standby that streams has the beginning of its source's WAL ("Log Matching").
    Stream,
    /// No node reports an error that no fault explains.
    Node,
    /// A leader that is started again without biha takes no writes if the others could elect one of them meanwhile.
    LastLeader,
    /// A member is never looked for at an address that it only believes to have.
    Address,
}

/// An acknowledged commit.
#[derive(Clone, Copy, Debug)]
struct Acknowledged {
    number: u64,
    at: usize,
    term: Term,
    time: Millis,
    /// Where its record begins and ends.
    wal: (Lsn, Lsn),
}

impl Acknowledged {
    fn is_in(&self, log: &Log) -> bool {
        log.records.get(self.at - 1).is_some_and(|record| record.kind == Kind::Commit(self.number))
    }
}

/// What the checks have seen so far, and which rules were broken.
#[derive(Debug, Default)]
pub struct Checks {
    /// S1: the leader of each term, and the start of its controller.
    leaders: BTreeMap<Term, (NodeId, u64)>,
    /// S4: who opened each timeline.
    timelines: BTreeMap<Timeline, NodeId>,
    /// S5: votes that were sent, by voter, state file and term.
    votes: BTreeMap<(NodeId, u64, Term), NodeId>,
    acknowledged: Vec<Acknowledged>,
    /// S6: from which version each version was made.
    pub(super) made_of: BTreeMap<ConfigVersion, ConfigVersion>,
    pub(super) settled: Vec<ConfigVersion>,
    /// Commands that change the configuration, and whether they were given at the leader itself.
    pub(super) asked: BTreeMap<RequestId, bool>,
    /// Must every later leader have each acknowledged commit?
    pub lossless: bool,
    /// How much of each earlier term a leader may lack.
    pub max_loss: Option<MaxLoss>,
    /// The most that a leader has lacked, in the unit of `max_loss`.
    pub greatest_loss: u64,
    /// Some node has a configuration that allows two leaders, so S1 and S2 are not checked.
    pub two_leaders: bool,
    /// Although two leaders are impossible again, two gates may still be open until this time.
    pub(super) leases_end: Millis,
    /// How often two leaders have become impossible again.
    pub judged_again: u64,
    /// Two leaders were elected in one term, so a timeline number no longer identifies a leader.
    pub spoiled: bool,
    /// Which leader, according to the heartbeats that a node has received, opened a timeline. If two leaders
    /// of one term have written WAL and a node has never heard from the one whose WAL it has, nothing can
    /// tell the two apart.
    noted: BTreeSet<(NodeId, Timeline, NodeId)>,
    /// A gate may have opened since the gates were last checked.
    pub gates_changed: bool,
    /// Rules that this run breaks on purpose. They are only counted.
    pub expected: Vec<Rule>,
    pub violations: Vec<String>,
    pub broken: BTreeMap<Rule, u64>,
}

impl Checks {
    /// The number of terms that had a leader.
    pub fn elections(&self) -> u64 {
        self.leaders.len() as u64
    }

    /// The number of terms in which a node asked for votes and none was elected, and in how many of them
    /// several nodes asked.
    pub fn lost_elections(&self) -> (u64, u64) {
        let mut asked: BTreeMap<Term, u64> = BTreeMap::new();
        for ((voter, _, term), choice) in &self.votes {
            if voter == choice && !self.leaders.contains_key(term) {
                *asked.entry(*term).or_default() += 1;
            }
        }
        (asked.len() as u64, asked.values().filter(|count| **count > 1).count() as u64)
    }

    pub fn commits(&self) -> u64 {
        self.acknowledged.len() as u64
    }

    pub fn violation(&mut self, rule: Rule, text: String) {
        *self.broken.entry(rule).or_default() += 1;
        if !self.expected.contains(&rule) && self.violations.len() < 10 {
            self.violations.push(format!("{rule:?}: {text}"));
        }
    }

    pub(super) fn note_timelines(&mut self, id: NodeId, hard: &HardState) {
        self.noted.extend(hard.timelines.iter().map(|(timeline, entry)| (id, *timeline, entry.leader)));
    }

    /// Reports a node that takes another leader's WAL for its own.
    pub(super) fn mixed(&mut self, (id, own): (NodeId, &Log), (source, other): (NodeId, &Log), text: String) {
        let heard = |id: NodeId, log: &Log, other: &Log| {
            log.parts_on(other).is_none_or(|(at, by)| self.noted.contains(&(id, at, by)))
        };
        if !self.spoiled || heard(id, own, other) && heard(source, other, own) {
            self.violation(Rule::Stream, text);
        }
    }

    pub(super) fn forget_notes(&mut self, id: NodeId) {
        self.noted.retain(|(node, ..)| *node != id);
    }

    pub(super) fn acknowledged(&mut self, term: Term, time: Millis, log: &Log, commits: &[Waiting]) {
        self.acknowledged.extend(commits.iter().map(|w| Acknowledged {
            number: w.number,
            at: w.at,
            term,
            time,
            wal: (log.records[w.at - 2].end, log.records[w.at - 1].end),
        }));
    }
}

impl Cluster {
    /// Checks S1, S3 and S6.
    pub(super) fn check_leader(&mut self, id: NodeId) {
        let host = self.host(id);
        let Some(node) = &host.controller else { return };
        if !node.state().is_leader() {
            return;
        }
        let (term, life) = (node.hard().term, host.life);
        match self.checks.leaders.get(&term) {
            Some(known) if *known == (id, life) => return,
            Some(_) if self.checks.two_leaders => self.checks.spoiled = true,
            Some(known) => {
                let text = format!("n{id} (life {life}) leads term {term} as did {known:?}");
                self.checks.violation(Rule::S1, text);
            }
            None => {}
        }
        self.checks.leaders.insert(term, (id, life));
        if self.checks.two_leaders {
            return;
        }
        self.check_configuration(id, term);
        self.check_max_loss(id, term);
        if self.checks.lossless
            && let Some(lost) = self.lost_commit(id, |acknowledged_in| acknowledged_in < term)
        {
            let text = format!("n{id} leads term {term} without the acknowledged commit {lost}");
            self.checks.violation(Rule::S3, text);
        }
    }

    /// Checks S3 under a bound: the distance from the first to the last commit of a term that this leader lacks.
    fn check_max_loss(&mut self, id: NodeId, term: Term) {
        let Some(bound) = self.checks.max_loss else { return };
        let log = &self.host(id).server.log;
        let mut lost = BTreeMap::new();
        for commit in self.checks.acknowledged.iter().filter(|a| a.term < term && !a.is_in(log)) {
            lost.entry(commit.term).or_insert((*commit, *commit)).1 = *commit;
        }
        for (first, last) in lost.into_values() {
            let (loss, limit) = match bound {
                MaxLoss::Bytes(limit) => (last.wal.1.0 - first.wal.0.0, limit),
                MaxLoss::Time(limit) => (last.time - first.time, limit),
            };
            self.checks.greatest_loss = self.checks.greatest_loss.max(loss);
            if loss > limit {
                let text = format!("n{id} leads term {term} without {first:?} to {last:?}, beyond {bound}");
                self.checks.violation(Rule::S3, text);
            }
        }
    }

    /// Without biha, a leader that says so starts as a primary.
    pub(super) fn check_last_leader(&mut self, id: NodeId) {
        let Some(node) = self.host(id).controller.as_ref().filter(|node| node.state().is_leader()) else {
            return;
        };
        let others_could_lead = match self.mutated(Mutation::SilenceTakenForEnd) {
            true => node.view().members.iter().any(|member| member.id != id && member.online),
            false => node.others_could_lead(),
        };
        if others_could_lead || self.checks.two_leaders {
            return;
        }
        // It cannot know that a node has been started again before it has heard of that.
        let known = &node.hard().peer_memories;
        let runs = |host: &&Host| {
            let heard = known.get(&host.id).map(|memory| memory.incarnation);
            // The disk still has the former incarnation while a new controller's first write is slow.
            let is_known = |node: &Node| !node.has_resigned() && heard == Some(node.hard().incarnation);
            host.id != id && host.controller.as_ref().is_some_and(is_known)
        };
        let running: Vec<_> = self.hosts.values().filter(runs).map(|h| (h.id, &h.disk.config)).collect();
        if could_elect(&running) {
            let text = format!("n{id} believes that no other node could lead");
            self.checks.violation(Rule::LastLeader, text);
        }
    }

    /// A commit that was acknowledged in one of these terms and is not in this node's WAL.
    pub fn lost_commit(&self, id: NodeId, terms: impl Fn(Term) -> bool) -> Option<u64> {
        let log = &self.host(id).server.log;
        self.checks.acknowledged.iter().find(|a| terms(a.term) && !a.is_in(log)).map(|a| a.number)
    }

    /// Forgets the acknowledged commits that this leader lacks, after a fault that was allowed to lose them.
    pub fn write_off_commits(&mut self, leader: NodeId) {
        let log = &self.hosts[&leader].server.log;
        self.checks.acknowledged.retain(|a| a.is_in(log));
    }

    /// Checks S2. A gate can open only when the controller writes the lease, when the server is promoted, or
    /// when the host wakes.
    pub(super) fn check_gates(&mut self) {
        let now = self.now;
        if self.checks.two_leaders || now < self.checks.leases_end {
            return;
        }
        if !std::mem::take(&mut self.checks.gates_changed) {
            return;
        }
        let open = self.hosts.values().filter(|h| h.gate > 0 && h.gate_open(now)).map(|h| h.id);
        if let [first, second, ..] = open.collect::<Vec<_>>()[..] {
            let text = format!("the gates of n{first} and n{second} are open at {now}");
            self.checks.violation(Rule::S2, text);
        }
        self.check_readers();
    }

    /// Checks that no node takes its rows for current while another node acknowledges commits. A forced quorum overrides this.
    fn check_readers(&mut self) {
        let now = self.now;
        let Some(open) = self.hosts.values().find(|h| h.gate > 0 && h.gate_open(now)) else { return };
        let epoch = open.disk.config.version.epoch;
        let serves_readers = |host: &&Host| {
            let leads = |node: &Node| {
                node.config().version.epoch == epoch && host.clock.local(now) < node.leads_until()
            };
            host.id != open.id && !host.frozen && host.controller.as_ref().is_some_and(leads)
        };
        if let Some(other) = self.hosts.values().find(serves_readers) {
            let text =
                format!("n{} serves readers while the gate of n{} is open at {now}", other.id, open.id);
            self.checks.violation(Rule::S2, text);
        }
    }

    /// Checks that a message says nothing that its sender's disk does not have.
    pub(super) fn check_word(&mut self, id: NodeId, envelope: &Envelope) {
        let to = envelope.to;
        let disk = &mut self.hosts.get_mut(&id).expect("a known host").disk;
        let (term, incarnation) = disk.told;
        disk.told = (term.max(envelope.term), incarnation.max(envelope.incarnation));
        if disk.hard.term != envelope.term || disk.hard.incarnation != envelope.incarnation {
            self.wrong_word(id, envelope, "a term or incarnation that is not on disk");
        }
        match &envelope.message {
            Message::VoteReply(reply) if reply.refusal.is_none() => self.check_vote(id, envelope, reply, to),
            Message::Vote(request) => {
                let host = &self.hosts[&id];
                if host.disk.hard.voted_for != Some(id) || host.disk.hard.term != request.term {
                    self.wrong_word(id, envelope, "a candidacy that is not on disk");
                }
                let server = &self.hosts[&id].server;
                let produces = server.produces();
                if request.position != server.log.end() || server.receiver.is_some() {
                    self.wrong_word(id, envelope, "a candidacy with a position that is not its WAL's end");
                }
                if produces {
                    self.wrong_word(id, envelope, "a candidacy of a server in production");
                }
                self.check_only_vote(id, request.term, id);
                self.check_number(id, request.term, id);
            }
            Message::HeartbeatAck(ack) if ack.config > self.host(id).disk.config.version => {
                self.wrong_word(id, envelope, "a configuration that is not on disk");
            }
            Message::ForwardReply { request, result: Ok(()) }
                if self.checks.asked.get(request) == Some(&false) =>
            {
                self.check_settled(id);
            }
            _ => {}
        }
    }

    fn check_vote(&mut self, id: NodeId, envelope: &Envelope, reply: &VoteReply, to: NodeId) {
        let (hard, server) = (&self.hosts[&id].disk.hard, &self.hosts[&id].server);
        let mut wrong = Vec::new();
        if hard.voted_for != Some(to) || hard.term != reply.term {
            wrong.push("a vote that is not on disk");
        }
        if server.receiver.is_some() {
            wrong.push("a vote while WAL is received");
        }
        if server.produces() {
            wrong.push("a vote of a server in production");
        }
        let is_end = |position| match reply.is_promoted {
            true => server.log.has_only_promotions_after(position, id),
            false => position == server.log.end(),
        };
        if !reply.position.is_none_or(is_end) {
            wrong.push("a vote with another position than its WAL's end");
        }
        if server.on_disk < server.log.records.len() {
            wrong.push("a vote with a position that is not on disk");
        }
        for what in wrong {
            self.wrong_word(id, envelope, what);
        }
        self.check_only_vote(id, reply.term, to);
        self.check_number(id, reply.term, to);
    }

    /// Checks S4: no node votes in a term if its pg_wal has a timeline of that number or a higher one, unless
    /// the candidate has opened it.
    fn check_number(&mut self, id: NodeId, term: Term, candidate: NodeId) {
        let newest = self.hosts[&id].server.log.max_timeline();
        let opened = self.checks.timelines.get(&newest) == Some(&candidate);
        if Term(newest) >= term && !opened && !self.checks.two_leaders {
            let text = format!("n{id} votes for n{candidate} in term {term} and has timeline {newest}");
            self.checks.violation(Rule::S4, text);
        }
    }

    fn wrong_word(&mut self, id: NodeId, envelope: &Envelope, what: &str) {
        let text = format!("n{id} tells n{} {what}: {:?}", envelope.to, envelope.message);
        self.checks.violation(Rule::Word, text);
    }

    /// Checks S5: no node votes twice in a term.
    fn check_only_vote(&mut self, id: NodeId, term: Term, choice: NodeId) {
        let memory = self.host(id).disk.memory;
        let known = self.checks.votes.insert((id, memory, term), choice);
        if known.is_some_and(|known| known != choice) {
            self.checks
                .violation(Rule::S5, format!("n{id} votes for n{choice} in term {term}, and for {known:?}"));
        }
    }

    /// Checks S5: a node that starts finds on its disk everything that it had sent.
    pub(super) fn check_memory(&mut self, id: NodeId) {
        let disk = &self.host(id).disk;
        let (term, incarnation) = disk.told;
        let vote = self.checks.votes.get(&(id, disk.memory, disk.hard.term));
        let forgot = disk.hard.term < term
            || disk.hard.incarnation < incarnation
            || vote.is_some_and(|choice| disk.hard.voted_for != Some(*choice));
        if forgot {
            let text = format!("n{id} had told term {term} and {vote:?}, and finds {:?}", disk.hard);
            self.checks.violation(Rule::S5, text);
        }
    }

    /// Checks that an order is allowed.
    pub(super) fn check_order(&mut self, id: NodeId, order: &Order) {
        let host = &self.hosts[&id];
        let waits = |o: &Order| {
            matches!(
                o,
                Order::AwaitEnd
                    | Order::AwaitSealedEnd(_)
                    | Order::Fetch { .. }
                    | Order::PrepareHandover { .. }
            )
        };
        let busy = host.order.as_ref().filter(|(_, o)| !waits(o));
        if let Some((_, busy)) = busy {
            let text = format!("n{id} orders {order:?} while {busy:?} is not done");
            self.checks.violation(Rule::Order, text);
        }
        let term = host.disk.hard.term;
        if let Order::Follow { leader } = order
            && !self.checks.two_leaders
            && self.checks.leaders.get(&term).is_none_or(|(led, _)| led != leader)
        {
            let text = format!("n{id} follows n{leader}, which does not lead term {term}");
            self.checks.violation(Rule::Order, text);
        }
    }

    /// Checks S4 when a server is promoted.
    pub(super) fn check_promotion(&mut self, id: NodeId, timeline: Timeline) {
        let hard = &self.host(id).disk.hard;
        let intended = hard.promotion.is_some_and(|p| p.timeline == timeline);
        let in_term = self.checks.leaders.get(&Term(timeline)).is_some_and(|(led, _)| *led == id);
        if !intended {
            let text = format!("n{id} promotes to {timeline} without the intention on disk");
            self.checks.violation(Rule::Order, text);
        }
        let twice = self.checks.timelines.insert(timeline, id).is_some_and(|known| known != id);
        if self.checks.two_leaders {
            self.checks.spoiled |= twice;
            return;
        }
        if !in_term {
            let text = format!("n{id} opens timeline {timeline} but did not lead that term");
            self.checks.violation(Rule::Order, text);
        }
        if twice {
            self.checks.violation(Rule::S4, format!("timeline {timeline} is opened by n{id} too"));
        }
    }
}
