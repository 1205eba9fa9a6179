//! After the faults: a leader is elected in time (L1) and all nodes follow it. Then there is one failover and
//! one switchover without other faults.

use biha_core::*;

use super::run::Run;
use super::sim::{Chaos, Cluster, Host, PROMOTE, Rule, say};

/// Time for the work of the servers, in ms: stop receiving, restart, promote, follow.
const WORK: Millis = 500;
/// Additional time after faults, in ms. An order that failed is repeated after a second, and synchronous
/// standbys that have diverged must be rewound before a commit is possible.
const AFTER_FAULTS: Millis = 1000 + 1000;
/// A starting cluster waits for missing voters for so many election timeouts.
const STARTUP_TIMEOUTS: Millis = 5;
/// How long the cluster may need to take over what the nodes' own files say, in ms. A node waits for the answer of a leader
/// that has died for 15 s before it asks the next one.
const TAKE_OVER: Millis = 30_000;
/// Time for nodes that have moved to find each other, in ms. After half of it an operator helps.
const FOUND: Millis = 6000;
/// Time for an operator who chooses the leader, in ms: an order to stand for election may fail once, and is repeated then.
const CHOSEN: Millis = 2 * 12_000;

impl Run {
    /// No more faults: one leader that takes writes, and all others stream from it.
    pub fn recover(&mut self) -> Result<(), String> {
        say!(self.cluster, NodeId(0), "no more faults");
        let late = self.cluster.chaos.jitter.max(self.cluster.chaos.slow_write);
        self.cluster.chaos = Chaos::default();
        self.free_disks();
        self.thaw_all();
        self.correct_addresses();
        // Messages that were sent before still arrive.
        self.work(1 + late)?;
        self.boot_all();
        self.heal();
        let begin = self.cluster.now;
        let timeout = self.longest_timeout();
        let absent = if self.all_voters_there() { 0 } else { STARTUP_TIMEOUTS * timeout };
        let chosen = if self.service_mode { CHOSEN } else { 0 };
        let moved = if self.moves > 0 { FOUND + STARTUP_TIMEOUTS * timeout } else { 0 };
        let end =
            begin + 2 * timeout + absent + self.longest_priority() + WORK + AFTER_FAULTS + chosen + moved;
        while self.cluster.now < end && self.leader().is_none() {
            if self.moves > 0 && self.cluster.now > begin + moved / 2 {
                self.tell_where_all_are();
            }
            self.mend();
            self.work(20)?;
        }
        let Some(leader) = self.leader() else {
            // A node whose WAL is on an unelected timeline neither votes nor stands. Without it there may be
            // no quorum.
            if self.is_excused() || !self.can_elect() || self.awaits_lost_node() {
                self.figures.excused += 1;
                return self.verdict();
            }
            return Err("L1: no leader in time".to_owned());
        };
        self.figures.after_faults(self.nodes, self.cluster.now - begin, timeout);
        say!(self.cluster, leader, "leads {} ms after the last fault", self.cluster.now - begin);
        for _ in 0..1000 {
            if self.moves > 0 && self.cluster.now > begin + moved / 2 {
                self.help_stranded_nodes();
            }
            self.mend();
            self.work(50)?;
            let in_service_mode = self.service_mode && self.newest_config().settings.service_mode;
            if self.all_follow() && !self.operator.is_busy() && !in_service_mode {
                self.takes_a_write()?;
                return self.takes_over_files();
            }
        }
        if self.is_excused() { self.verdict() } else { Err(self.who_does_not_follow()) }
    }

    /// May two nodes have used the same timeline number? Nodes with such a timeline stay in NODE_ERROR.
    pub fn is_excused(&self) -> bool {
        self.by_hand || self.cluster.checks.spoiled || self.cluster.checks.two_leaders
    }

    /// Whether the node with the most remaining WAL waits for commits on a lost disk. Only an operator may give up these commits.
    fn awaits_lost_node(&self) -> bool {
        let remaining = || self.cluster.hosts.values().filter(|host| !host.disk.lost);
        let furthest = remaining().map(|host| host.server.log.end()).max();
        let is_lost = |id| self.cluster.hosts.get(&id).is_some_and(|host| host.disk.lost);
        remaining()
            .filter(|host| {
                Some(host.server.log.end()) == furthest
                    && self.newest_config().members.get(&host.id).is_some_and(Member::is_electable)
            })
            .filter_map(|host| host.controller.as_ref()?.view().awaited_wal)
            .any(|wal| wal.needs_operator() && is_lost(wal.node))
    }

    fn who_does_not_follow(&self) -> String {
        let followers = |h: &&Host| Some(h.id) != self.leader() && !h.server.streaming;
        let missing: Vec<NodeId> = self.cluster.hosts.values().filter(followers).map(|h| h.id).collect();
        format!("not all nodes follow in time: {missing:?} do not; the operator: {:?}", self.operator)
    }

    /// The cluster's configuration has the priorities that the nodes' own files say.
    fn takes_over_files(&mut self) -> Result<(), String> {
        let end = self.cluster.now + TAKE_OVER;
        loop {
            let config = self.newest_config();
            let differs = |h: &&Host| {
                // A member stays joining as long as nquorum would be no majority with it.
                let full = config.members.get(&h.id).filter(|member| !member.joining);
                let priority = full.map(|member| MemberSetting::Priority(member.priority));
                !self.operator.has_set_priority.contains(&h.id)
                    && priority.is_some_and(|its| h.files.first().is_some_and(|wanted| *wanted != its))
            };
            let differs: Vec<NodeId> = self.cluster.hosts.values().filter(differs).map(|h| h.id).collect();
            if differs.is_empty() || self.is_excused() {
                return self.verdict();
            }
            if self.cluster.now >= end {
                return Err(format!("own settings: the cluster does not have those of {differs:?}"));
            }
            self.work(50)?;
        }
    }

    /// The longest time for which a node waits for a leader, or is bound by a promise.
    pub fn longest_timeout(&self) -> Millis {
        let of = |h: &Host| h.disk.config.settings.election_timeout().max(h.disk.hard.longest_promise);
        self.cluster.hosts.values().map(of).max().unwrap_or(0)
    }

    fn all_voters_there(&self) -> bool {
        self.newest_config().voters().all(|id| !self.is_away(id))
    }

    /// Is there a quorum in which an electable member has the most WAL, or can fetch it, and are there enough
    /// nodes to take writes? A node whose rewind is incomplete can vote only after a leader has sent it the
    /// rest.
    fn can_elect(&self) -> bool {
        let config = self.newest_config();
        let there: Vec<_> = config.members.iter().filter(|(id, _)| !self.is_away(**id)).collect();
        let end = |id: NodeId| self.cluster.host(id).server.log.end();
        let whole = |id: NodeId| {
            let server = &self.cluster.host(id).server;
            server.log.records.len() >= server.consistent_from
        };
        let log = |id: NodeId| &self.cluster.host(id).server.log;
        let elects = |candidate: NodeId| {
            let serves = |(id, m): &&(&NodeId, &Member)| {
                m.is_wal_voter() && !m.is_electable() && log(candidate).can_stream_from(log(**id))
            };
            let fetched = there.iter().filter(serves).map(|(id, _)| end(**id)).max();
            let end_of_candidate = fetched.max(Some(end(candidate)));
            let votes = |(id, m): &&(&NodeId, &Member)| {
                m.is_voter() && (!m.is_wal_voter() || whole(**id) && Some(end(**id)) <= end_of_candidate)
            };
            there.iter().filter(votes).count() >= config.nquorum()
        };
        there.iter().filter(|(_, m)| m.is_electable()).any(|(id, _)| elects(**id))
            && there.iter().filter(|(_, m)| !m.joining).count() >= config.minnodes()
            && there.iter().filter(|(_, m)| m.is_wal_voter()).count() > config.settings.sync_standbys as usize
    }

    /// The operator starts the nodes that are down, and does nothing else.
    fn mend(&mut self) {
        self.boot_all();
        if self.service_mode {
            self.end_service_mode();
        }
        for id in self.cluster.ids() {
            let Some(error) = self.cluster.host(id).disk.hard.error.clone() else { continue };
            match error.kind {
                NodeErrorKind::TimelineConflict if self.is_excused() => {}
                // The node was joining, and its removal was lost with the leader that had begun it.
                NodeErrorKind::Removed | NodeErrorKind::Evicted
                    if self.newest_config().members.contains_key(&id) =>
                {
                    self.user(id, Command::ResetNodeError);
                }
                NodeErrorKind::Removed | NodeErrorKind::Evicted => {}
                _ => self.cluster.checks.violation(Rule::Node, format!("n{id}: {}", error.text)),
            }
        }
    }

    fn all_follow(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let config = &self.cluster.host(leader).disk.config;
        // Relaxed mode ends, unless a standby that it needs has lost its vote by command.
        let enough = config.wal_voters().count() > config.settings.full_sync_standbys() as usize;
        if config.settings.is_relaxed() && enough {
            return false;
        }
        config.members.iter().filter(|(id, _)| **id != leader && !self.operator.keeps_down(**id)).all(
            |(id, m)| {
                let h = self.cluster.host(*id);
                // Some members must never vote, because two leaders or a loss of commits would be possible
                // then.
                let synced =
                    h.disk.config.version == config.version && (!m.joining || !may_vote(config, *id));
                synced && (m.mode == Mode::Referee || h.server.streaming && h.server.receiver == Some(leader))
            },
        )
    }

    /// L1 without other faults: the leader dies, with or without a good-bye, and the others have a new one
    /// within two election timeouts. Priorities and the time for the servers' work are added.
    pub fn fail_over(&mut self) -> Result<(), String> {
        // An order that failed because of the earlier faults still delays the next ones for a second.
        self.work(1000)?;
        let Some(leader) = self.leader().filter(|id| self.can_spare(*id) && !self.is_excused()) else {
            return Ok(());
        };
        let silently = self.seed.is_multiple_of(2);
        let begin = self.cluster.now;
        say!(self.cluster, leader, "dies{}", if silently { " silently" } else { "" });
        if silently {
            self.cluster.kill_host(leader);
        } else {
            self.cluster.kill_postmaster(leader);
        }
        let timeout = self.longest_timeout();
        let waits = if silently { 2 * timeout } else { 0 };
        let bound = waits + self.longest_priority() + PROMOTE + WORK;
        while self.leader().is_none() {
            self.work(5)?;
            if self.cluster.now > begin + bound {
                return Err(format!("L1: no leader {bound} ms after the last one's death"));
            }
        }
        let took = self.cluster.now - begin;
        self.figures.failed_over(self.nodes, silently, took);
        say!(self.cluster, NodeId(0), "a leader after {took} ms");
        self.cluster.boot(leader);
        self.until_all_follow()
    }

    /// Besides the wait for a leader: the longest priority, and the time for the servers' work.
    pub fn time_to_take_over(&self) -> Millis {
        self.longest_priority() + PROMOTE + WORK
    }

    fn longest_priority(&self) -> Millis {
        let members = self.newest_config().members;
        // A node's files may say more, and that may be in force by then.
        let of_files =
            self.cluster.hosts.values().flat_map(|host| &host.files).filter_map(|setting| match setting {
                MemberSetting::Priority(ms) => Some(*ms),
                _ => None,
            });
        let all = members.values().map(|member| member.priority).chain(of_files);
        all.map(|ms| Millis::try_from(ms).unwrap_or(0)).max().unwrap_or(0)
    }

    pub fn until_all_follow(&mut self) -> Result<(), String> {
        // A rewind that was hindered is tried again after 10 s.
        for _ in 0..300 {
            self.mend();
            self.work(50)?;
            if self.all_follow() {
                return self.takes_a_write();
            }
        }
        Err(self.who_does_not_follow())
    }

    /// An open gate is not enough: a client's commit must be acknowledged.
    pub fn takes_a_write(&mut self) -> Result<(), String> {
        let (before, begin) = (self.cluster.checks.commits(), self.cluster.now);
        self.commit();
        while self.cluster.checks.commits() == before {
            self.work(5)?;
            if self.cluster.now > begin + WORK {
                let error = Err(format!("L1: no commit is acknowledged within {WORK} ms"));
                return if self.is_excused() { self.verdict() } else { error };
            }
        }
        self.verdict()
    }

    /// A planned switchover loses nothing, also where replication is asynchronous.
    pub fn switch_over(&mut self) -> Result<(), String> {
        let Some(leader) = self.leader().filter(|_| !self.is_excused()) else { return Ok(()) };
        let config = self.cluster.host(leader).disk.config.clone();
        let others: Vec<NodeId> = config
            .members
            .iter()
            .filter(|(id, m)| m.is_electable() && **id != leader && self.cluster.host(**id).server.streaming)
            .map(|(id, _)| *id)
            .collect();
        if others.is_empty() {
            return Ok(());
        }
        let timeout = config.settings.election_timeout();
        let target = self.rng.pick(&others);
        let term = self.cluster.host(leader).disk.hard.term;
        let promised = |id: NodeId| self.cluster.host(id).disk.hard.longest_promise;
        if promised(leader) > promised(target) + timeout {
            // After its restart the old leader does not vote for some time, which can be longer than the
            // target waits for its vote.
            return Ok(());
        }
        let hands_over = |node: &Node| node.view().handover_has_begun;
        if self.cluster.host(leader).controller.as_ref().is_some_and(hands_over) {
            // An operator has asked for that before the last fault was over.
            return Ok(());
        }
        // A node may just have brought a setting of its own. A switchover is refused until that change is settled.
        let is_settled =
            |cluster: &Cluster| !cluster.host(leader).controller.as_ref().is_some_and(Node::is_changing);
        self.cluster.run_until(self.cluster.now + timeout, is_settled);
        let begin = self.cluster.now;
        if self.cluster.host(target).repair_check.is_unverified() {
            self.cluster.set_repair_check(target, RepairCheck::Passed(String::new()));
        }
        say!(self.cluster, leader, "is to hand over to n{target}");
        self.user(leader, Command::SetLeader(target));
        while self.leader() != Some(target) {
            self.work(5)?;
            if self.cluster.now > begin + self.longest_timeout() + WORK {
                return Err(format!("n{target} does not lead in time after a switchover"));
            }
        }
        self.figures.switched_over(self.nodes, self.cluster.now - begin);
        match self.cluster.lost_commit(target, |acknowledged_in| acknowledged_in == term) {
            // Where two leaders were possible, one that had heard of this term may have acknowledged commits of its own.
            Some(lost) if !self.minorities => {
                Err(format!("the switchover to n{target} loses the acknowledged commit {lost}"))
            }
            _ => self.until_all_follow(),
        }
    }

    /// L1 while one node is away for a long time: the leader's controller dies, and the node with the most
    /// WAL leads. It does not wait for the absent node, as a starting cluster would.
    pub fn lead_without_one(&mut self) -> Result<(), String> {
        let Some(leader) = self.leader().filter(|_| !self.is_excused()) else { return Ok(()) };
        let others: Vec<NodeId> = self.cluster.ids().into_iter().filter(|id| *id != leader).collect();
        let Some(absent) = others.iter().copied().find(|id| self.can_spare(*id)) else { return Ok(()) };
        let config = self.newest_config();
        let may_lead = |id: &NodeId| config.members.get(id).is_some_and(Member::is_electable);
        if !others.iter().any(|id| *id != absent && !self.is_away(*id) && may_lead(id)) {
            return Ok(());
        }
        self.cluster.kill_host(absent);
        self.work(self.longest_timeout())?;
        let begin = self.cluster.now;
        say!(self.cluster, leader, "loses its controller while n{absent} is away");
        self.cluster.kill_controller(leader);
        let bound = 2 * self.longest_timeout() + self.longest_priority() + PROMOTE + WORK;
        while self.leader().is_none() {
            self.work(5)?;
            if self.cluster.now > begin + bound {
                return Err(format!("L1: no leader {bound} ms after the end of its controller"));
            }
        }
        self.cluster.boot(absent);
        self.until_all_follow()
    }
}

/// Would the cluster stay as safe as it is if this node could vote?
fn may_vote(config: &ClusterConfig, id: NodeId) -> bool {
    let mut admitted = config.clone();
    if let Some(member) = admitted.members.get_mut(&id) {
        member.joining = false;
    }
    let require = config.settings.lossless == Lossless::Require;
    !admitted.disjoint_quorums()
        && (!require || admitted.lossless().0 && !config.may_lose_commits(&[], &admitted))
}
