//! One random plan that combines the features: sites, referees, levels of durability, relaxed mode, cascades, moving votes, changes of
//! members, consumers of WAL, delayed replay, links of limited bandwidth and bulk loads.
//!
//! Each round begins with full redundancy, lets followers fall behind, and then carries out one planned operation or causes one fault.
//! Besides S1 to S6 these must hold:
//!
//! - a planned operation loses no acknowledged commit, whatever the level of durability;
//! - a fault that the level covers loses none either;
//! - after any other crash the new leader has all WAL that a surviving node had;
//! - a consumer has no WAL that a later leader lacks;
//! - afterwards the cluster returns to full redundancy without an operator.

use biha_core::*;

use super::sim::{Cluster, Mutation, Rng, ServerMode, member, say};
use super::two_sites::*;

const ROUNDS: u64 = 6;
/// Without one of the rules, so many seeds are enough to see the harm.
const WITHIN: u64 = 400;

#[derive(Clone, Copy, Debug)]
enum Operation {
    Switchover,
    /// The leader is shut down, and started again later.
    LeaderStopped,
    /// The same while no WAL reaches the followers.
    LeaderStoppedWithoutStreams,
    /// All nodes are shut down in some order, and started in another one.
    ClusterStopped,
    VotesMove,
    /// A member gets or loses its vote, and then the leader crashes.
    VoteChanges,
    LeaderCrashes,
    /// All nodes of the leader's site lose power.
    SiteLost,
    /// The leader's site is cut off from the other one, and later from everything.
    SiteCutOffInSteps,
}

use self::Operation::*;

const OPERATIONS: [Operation; 11] = [
    Switchover,
    Switchover,
    LeaderStopped,
    LeaderStoppedWithoutStreams,
    ClusterStopped,
    VotesMove,
    VoteChanges,
    LeaderCrashes,
    LeaderCrashes,
    SiteLost,
    SiteCutOffInSteps,
];

struct Run {
    cluster: Cluster,
    rng: Rng,
    requests: RequestId,
    /// How far a consumer has received WAL, if the run has one.
    consumer: Option<Position>,
}

fn some_config(rng: &mut Rng) -> ClusterConfig {
    let has_sites = rng.one_in(2);
    let mut config = match has_sites {
        true => {
            // Only with sites of equal size can either site form a quorum with a referee.
            let (first, second) = (1 + rng.below(3), 1 + rng.below(3));
            layout(first, if rng.one_in(2) { first } else { second }, rng.one_in(2))
        }
        false => {
            let members = (1..=2 + rng.below(4) as u32).map(|id| (NodeId(id), member(Mode::Regular, -1)));
            ClusterConfig { members: members.collect(), ..ClusterConfig::default() }
        }
    };
    if config.voters().count().is_multiple_of(2) && !rng.one_in(4) {
        let (mode, site) = if rng.one_in(3) { (Mode::RefereeWithWal, "c") } else { (Mode::Referee, "") };
        add_referee(&mut config, mode, if has_sites { site } else { "" });
    }
    let has_standby = config.wal_voters().count() > 1;
    let level = match rng.below(4) {
        0 if has_standby => Level::Node,
        1 | 2 if has_sites => Level::Site,
        _ => Level::Async,
    };
    config.settings.choose_durability(level, rng.pick(&[WhenUnavailable::Wait, WhenUnavailable::Continue]));
    config.derive_standbys();
    if level == Level::Site && rng.one_in(2) {
        // As with sync_sites alone, a quorum can lack a commit.
        config.settings.durability.standbys_overridden = true;
        config.settings.sync_standbys = config.settings.sync_standbys.saturating_sub(1);
    }
    config
}

impl Run {
    fn new(seed: u64, mutations: &[Mutation]) -> Run {
        let mut rng = Rng::new(seed ^ 0xc0b1);
        let config = some_config(&mut rng);
        let mut cluster = start(seed, &config, rng.below(40));
        if cluster.tracing {
            println!("{config:?}");
        }
        cluster.mutations = mutations.to_vec();
        cluster.chaos.slow_start = rng.pick(&[0, 0, 500]);
        let consumer = rng.one_in(2).then_some(Position { timeline: 1, lsn: Lsn(0) });
        Run { cluster, rng, requests: 0, consumer }
    }

    fn config(&self, id: NodeId) -> ClusterConfig {
        self.cluster.host(id).disk.config.clone()
    }

    fn user(&mut self, at: NodeId, command: Command) {
        self.requests += 1;
        self.cluster.step(at, Input::Command(self.requests, command));
    }

    /// Waits until all nodes follow, the votes are where they belong, and the level of durability is in force.
    fn await_redundancy(&mut self) -> Result<NodeId, String> {
        wait(&mut self.cluster, "full redundancy", |cluster, leader| {
            let config = &cluster.host(leader).disk.config;
            let (site, verdict) = (&config.settings.voting_site, config.durability(None));
            let is_settled = |member: &Member| {
                !member.joining
                    && (site.is_empty()
                        || member.site.is_empty()
                        || member.can_vote == (member.site == *site))
            };
            verdict.in_force >= verdict.level
                && !config.settings.is_relaxed()
                && config.members.values().all(is_settled)
                && cluster.hosts.values().all(|host| host.disk.config.version == config.version)
                && all_follow(cluster, leader)
        })
    }

    /// Limits the bandwidth of some links, delays the replay of nodes without a vote, and loads up to 5 MB.
    fn cause_lag(&mut self, leader: NodeId) {
        write(&mut self.cluster, 500);
        let (all_are_slow, config) = (self.rng.one_in(2), self.config(leader));
        for id in self.cluster.ids() {
            let server = &mut self.cluster.host_mut(id).server;
            if !config.members[&id].can_vote && self.rng.one_in(2) {
                server.replay_timeline.get_or_insert(server.log.end().timeline);
            }
            if let Some(source) = server.receiver.filter(|_| all_are_slow || self.rng.one_in(2)) {
                self.cluster.net.slow.insert((source, id), 10 + self.rng.below(150));
            }
        }
        self.cluster.bulk_load(leader, self.rng.below(80));
        write(&mut self.cluster, 5 + self.rng.below(600));
        self.consume();
    }

    /// Clients write for so long, less often than in [`write`].
    fn work(&mut self, ms: Millis) {
        for _ in 0..ms / 100 {
            write(&mut self.cluster, 5);
            self.consume();
            self.cluster.run(95);
        }
    }

    /// The consumer receives as much of the leader's WAL as the leader's rule allows.
    fn consume(&mut self) {
        let (Some(received), Some(id)) = (self.consumer, leader(&self.cluster)) else { return };
        self.cluster.host_mut(id).server.has_consumers = true;
        let (host, log) = (self.cluster.host(id), &self.cluster.host(id).server.log);
        let Some(rule) = host.controller.as_ref().and_then(Node::consumer_rule) else { return };
        let standbys = self.cluster.hosts.values().filter(|other| other.server.receiver == Some(id));
        let ends = standbys.map(|other| (other.id, other.server.log.end()));
        let flushed =
            ends.filter(|(_, end)| end.timeline == log.end().timeline).map(|(id, end)| (id, end.lsn));
        let fork = log.history.last().map_or(Lsn(0), |entry| entry.fork);
        let lsn = rule.safe_end(&flushed.collect(), fork).min(log.end().lsn);
        if lsn > fork && ancestry(received, &log.history) == Ancestry::Contained {
            self.consumer = Some(received.max(Position { lsn, ..log.end() }));
        }
    }

    fn shuffled_ids(&mut self) -> Vec<NodeId> {
        let mut ids = self.cluster.ids();
        ids.sort_by_cached_key(|_| self.rng.below(1000));
        ids
    }

    fn stop(&mut self, id: NodeId) {
        self.cluster.stop(id);
        self.cluster
            .run_until(self.cluster.now + 60_000, |cluster| cluster.host(id).server.mode == ServerMode::Down);
    }

    fn round(&mut self) -> Result<(), String> {
        let leader = self.await_redundancy()?;
        let history = &self.cluster.host(leader).server.log.history;
        if let Some(received) = self.consumer.filter(|end| ancestry(*end, history) != Ancestry::Contained) {
            return Err(format!("a consumer has WAL up to {received}, which n{leader} lacks"));
        }
        self.cluster.write_off_commits(leader);
        self.cluster.checks.lossless = true;
        self.cause_lag(leader);
        let (operation, config) = (self.rng.pick(&OPERATIONS), self.config(leader));
        let other = self.rng.pick(&self.cluster.ids());
        say!(self.cluster, leader, "OPERATION {operation:?} (n{other})");
        let pause = self.rng.pick(&[0, 1000, 15_000]);
        match operation {
            Switchover => self.switch_over(leader, other)?,
            LeaderStopped | LeaderStoppedWithoutStreams => {
                if matches!(operation, LeaderStoppedWithoutStreams) {
                    self.cluster.ids().into_iter().for_each(|id| self.cluster.net.cut_wal(leader, id));
                    write(&mut self.cluster, 200);
                }
                self.stop(leader);
                self.work(pause);
            }
            ClusterStopped => {
                for id in self.shuffled_ids() {
                    self.stop(id);
                    write(&mut self.cluster, self.rng.pick(&[0, 20, 300]));
                }
                for id in self.shuffled_ids() {
                    self.cluster.boot(id);
                    self.work(pause);
                }
            }
            VotesMove if config.members[&other].mode == Mode::Regular => {
                // With a single voter, commits could not wait for a standby.
                let site = config.site_of(other).to_owned();
                if config.settings.full_sync_standbys() < nodes_at(&config, &site).len() as u32 {
                    self.user(leader, Command::Set(vec![Setting::VotingSite(site)]));
                    self.work(pause);
                }
            }
            VotesMove => {}
            VoteChanges if config.settings.voting_site.is_empty() && config.wal_voters().count() > 2 => {
                let can_vote = !config.members[&other].can_vote;
                self.user(leader, Command::SetMember(other, MemberSetting::CanVote(can_vote)));
                write(&mut self.cluster, self.rng.pick(&[10, 500, 3000]));
                self.crash(leader)?;
            }
            VoteChanges | LeaderCrashes => self.crash(leader)?,
            SiteLost | SiteCutOffInSteps => self.lose_site(&config, leader, matches!(operation, SiteLost)),
        }
        mend(&mut self.cluster);
        Ok(())
    }

    /// The switchover happens or is refused, and writes are never interrupted for long.
    fn switch_over(&mut self, leader: NodeId, target: NodeId) -> Result<(), String> {
        let (term, mut closed_since) = (self.cluster.host(leader).disk.hard.term, None);
        // Half of the leaders may seal their WAL.
        self.cluster.seals = self.cluster.now.is_multiple_of(2);
        if self.cluster.seals {
            self.cluster.announce_revisions(leader);
        }
        self.user(leader, Command::SetLeader(target));
        for _ in 0..600 {
            let host = self.cluster.host(leader);
            if host.replies.iter().any(|(request, _)| *request == self.requests)
                || host.disk.hard.term != term
            {
                return Ok(());
            }
            let now = self.cluster.now;
            closed_since = closed_since.or(Some(now)).filter(|_| !host.gate_open(now));
            if closed_since.is_some_and(|since| now > since + 1500) {
                return Err("the switchover interrupts writes while its target catches up".to_owned());
            }
            if self.rng.one_in(20) {
                self.cluster.bulk_load(leader, self.rng.below(16));
            }
            self.work(100);
        }
        Err("the switchover is neither made nor refused".to_owned())
    }

    fn crash(&mut self, leader: NodeId) -> Result<(), String> {
        let config = self.config(leader);
        let is_covered = config.settings.durability.level > Level::Async;
        self.cluster.checks.lossless = is_covered;
        match self.rng.one_in(2) {
            true => self.cluster.kill_host(leader),
            false => self.cluster.kill_postmaster(leader),
        }
        self.cluster.run(1);
        let survivors = self.cluster.hosts.values().filter(|host| host.id != leader);
        let fullest = survivors.map(|host| host.server.log.end()).max();
        self.work(12_000);
        let successor = self.cluster.hosts.values().find(|host| host.server.mode == ServerMode::Production);
        match (successor, fullest) {
            (Some(host), Some(end))
                if !is_covered && ancestry(end, &host.server.log.history) != Ancestry::Contained =>
            {
                Err(format!("S3: n{} leads without the WAL up to {end}, which a reachable node has", host.id))
            }
            _ => Ok(()),
        }
    }

    fn lose_site(&mut self, config: &ClusterConfig, leader: NodeId, at_once: bool) {
        let site = config.site_of(leader);
        if site.is_empty() {
            return;
        }
        self.cluster.checks.lossless = config.settings.durability.level == Level::Site;
        let (lost, others): (Vec<NodeId>, Vec<NodeId>) =
            config.members.keys().partition(|id| config.site_of(**id) == site);
        if at_once {
            lost.iter().for_each(|id| self.cluster.kill_host(*id));
        } else {
            cut(&mut self.cluster, &lost, &nodes_at(config, if site == "a" { "b" } else { "a" }));
            self.work(5000);
            cut(&mut self.cluster, &lost, &others);
        }
        self.work(12_000);
    }
}

fn run(seed: u64, mutations: &[Mutation]) -> Result<(), String> {
    let mut run = Run::new(seed, mutations);
    let result = (0..ROUNDS).try_for_each(|_| run.round()).and_then(|()| run.await_redundancy());
    run.cluster.trace.iter().for_each(|line| println!("{line}"));
    result.map(drop)
}

#[test]
fn all_features_together_keep_the_promises() {
    run_all(300, |seed| run(seed, &[]));
}

#[test]
fn commits_are_lost_without_each_rule() {
    use Mutation::*;
    let rules: [&[Mutation]; 7] = [
        &[EndUnreported],
        &[StopForgotten],
        &[CopiesUnheard],
        &[SiteBehindUnsaid],
        &[ReceivedTimelineUnseen],
        // Without the reported end, only these rules keep WAL that is in transit.
        &[EndUnreported, ProgressUnseen],
        &[EndUnreported, ProgressUnseen, TargetBelieved],
    ];
    for mutations in rules {
        let loses = |seed: u64, mutations: &[Mutation]| {
            run(seed, mutations).is_err_and(|text| text.starts_with("S3"))
        };
        // The seed must show the harm of the last mutation, and not that of the others.
        let others = mutations.split_last().map_or(&[][..], |(_, others)| others);
        let found = (0..WITHIN).find(|seed| loses(*seed, mutations) && !loses(*seed, others));
        assert!(found.is_some(), "no commit is lost with {mutations:?}");
    }
}
