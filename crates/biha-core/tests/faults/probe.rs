//! A leader that sends heartbeats but serves no clients is replaced, and one whose replacement would not help stays.

use std::collections::{BTreeMap, BTreeSet};

use biha_core::*;

use super::sim::{Cluster, Mutation, Rng, member};
use super::two_sites::*;

/// The interval at which controllers take the probe's findings, in ms.
const INTERVAL: Millis = 250;

/// A cluster with simulated probes. A fault counts from the moment at which the probe reports it.
struct Run {
    cluster: Cluster,
    rng: Rng,
    failing: BTreeMap<NodeId, ProbeFailure>,
    /// The nodes whose PostgreSQL port is closed.
    closed: BTreeSet<NodeId>,
    /// The ports have been checked in this term.
    checks_ports: bool,
    /// Every node fails while it leads.
    follows_clients: bool,
    /// By timeline, because a server is restarted before it leads again.
    last_commit_at: BTreeMap<Timeline, Millis>,
    /// The leaders in order.
    leaders: Vec<NodeId>,
}

impl Run {
    /// Three to five members, one of which may be a referee. All of them follow, and commits are asynchronous.
    fn new(seed: u64, mutations: &[Mutation]) -> Result<Run, String> {
        let mut run = Run::before_port_check(seed, mutations, Settings::default())?;
        run.checks_ports = true;
        run.work(1000, true);
        Ok(run)
    }

    fn before_port_check(seed: u64, mutations: &[Mutation], settings: Settings) -> Result<Run, String> {
        let mut rng = Rng::new(seed);
        let members = (1..=2 + rng.below(3) as u32).map(|id| (NodeId(id), member(Mode::Regular, -1)));
        let mut config = ClusterConfig { members: members.collect(), settings, ..ClusterConfig::default() };
        add_referee(&mut config, rng.pick(&[Mode::Regular, Mode::Referee]), "");
        config.derive_standbys();
        let mut cluster = start(seed, &config, 0);
        cluster.mutations = mutations.to_vec();
        let leaders = vec![wait(&mut cluster, "all to follow", all_follow)?];
        let (failing, closed, last_commit_at) = Default::default();
        Ok(Run {
            cluster,
            rng,
            failing,
            closed,
            checks_ports: false,
            follows_clients: false,
            last_commit_at,
            leaders,
        })
    }

    fn work(&mut self, ms: Millis, clients_write: bool) {
        for _ in 0..ms / INTERVAL {
            let current = leader(&self.cluster);
            self.leaders.extend(current.filter(|id| self.leaders.last() != Some(id)));
            if let Some(id) = current.filter(|id| clients_write && self.cluster.commit(*id).is_ok()) {
                self.last_commit_at.insert(self.cluster.host(id).server.log.end().timeline, self.cluster.now);
            }
            self.cluster.ids().into_iter().for_each(|id| self.probe(id));
            self.cluster.run(INTERVAL);
        }
    }

    fn probe(&mut self, id: NodeId) {
        let overloaded = self.follows_clients && self.leaders.last() == Some(&id);
        let failure = self.failing.get(&id).copied().or(overloaded.then_some(ProbeFailure::Sessions));
        let others = self.cluster.ids().into_iter().filter(|other| self.checks_ports && *other != id);
        let (unreachable, reached) = others.partition(|other| self.closed.contains(other));
        let report = Some(ProbeReport { passes: failure.is_none(), failure, reached, unreachable });
        let last_commit = self.last_commit_at.get(&self.cluster.host(id).server.log.end().timeline);
        let last_commit_at =
            last_commit.filter(|_| !self.cluster.mutated(Mutation::CommitsUnseen)).map_or(0, |at| *at);
        self.cluster.step(id, Input::Probe { report, last_commit_at });
    }

    /// Closes the leader's port, which also ends the streams.
    fn close_port(&mut self) {
        let leader = self.leaders[0];
        self.closed.insert(leader);
        self.cluster.ids().into_iter().for_each(|id| self.cluster.net.cut_wal(leader, id));
    }

    /// Checks that the leader has changed this many times, and that the present one has every acknowledged commit.
    fn expect_changes(&mut self, changes: impl std::ops::RangeBounds<usize>) -> Result<(), String> {
        let present = wait(&mut self.cluster, "a leader", |_, _| true)?;
        if let Some(commit) = self.cluster.lost_commit(present, |_| true) {
            return Err(format!("lost: commit {commit}"));
        }
        self.expect_change_count(changes)
    }

    fn expect_change_count(&self, changes: impl std::ops::RangeBounds<usize>) -> Result<(), String> {
        changes
            .contains(&(self.leaders.len() - 1))
            .then_some(())
            .ok_or(format!("leaders: {:?}", self.leaders))
    }
}

/// The followers lag by seconds, and the postmaster may ignore the request to stop.
#[test]
fn a_failing_leader_hands_over_with_all_commits() {
    run_all(20, |seed| {
        let mut run = Run::new(seed, &[])?;
        let old = run.leaders[0];
        for id in run.cluster.ids() {
            run.cluster.net.slow.insert((old, id), 10 + run.rng.below(150));
        }
        run.cluster.bulk_load(old, run.rng.below(60));
        if run.rng.one_in(2) {
            run.cluster.order_delay.insert((old, "Restart"), 3_600_000);
        }
        run.work(500, true);
        run.failing.insert(old, run.rng.pick(&[ProbeFailure::Sessions, ProbeFailure::Commits]));
        run.work(25_000, true);
        run.expect_changes(1..=1)
    });
}

#[test]
fn a_leader_behind_a_closed_port_resigns() {
    run_all(20, |seed| {
        let mut run = Run::new(seed, &[])?;
        run.close_port();
        run.work(15_000, false);
        run.expect_changes(1..=1)
    });
}

#[test]
fn a_leader_resigns_whose_port_closes_before_the_first_check() {
    run_all(20, |seed| {
        let mut run = Run::before_port_check(seed, &[], Settings::default())?;
        run.work(3000, true);
        run.close_port();
        // This commit was in progress. No follower receives it, so a hand-over cannot succeed.
        run.work(INTERVAL, true);
        run.work(5000, false);
        run.checks_ports = true;
        run.work(30_000, false);
        run.expect_change_count(1..=1)
    });
}

/// A commit without the followers would make the leader irreplaceable, although nobody else reaches it.
#[test]
fn a_leader_behind_a_closed_port_does_not_relax_after_a_cancelled_handover() {
    run_all(20, |seed| {
        let mut settings = Settings::default();
        settings.apply_default_level();
        let mut run = Run::before_port_check(seed, &[], settings)?;
        run.work(3000, true);
        run.close_port();
        // The followers do not notice at once that their streams have ended, so the leader tries a hand-over.
        run.work(INTERVAL, true);
        run.work(5000, false);
        run.checks_ports = true;
        run.work(30_000, false);
        run.expect_changes(1..=1)
    });
}

#[test]
fn a_leader_resigns_whose_port_closes_between_infrequent_heartbeats() {
    run_all(20, |seed| {
        let settings = Settings { heartbeat_send_period: 2000, heartbeat_max_lost: 3, ..Settings::default() };
        let mut run = Run::before_port_check(seed, &[], settings)?;
        run.checks_ports = true;
        let open_for = 4000 + run.rng.below(2000);
        run.work(open_for, true);
        run.close_port();
        run.work(INTERVAL, true);
        run.work(60_000, false);
        run.expect_change_count(1..=1)
    });
}

fn only_followers_miss_the_port(seed: u64, mutations: &[Mutation]) -> Result<(), String> {
    let mut run = Run::new(seed, mutations)?;
    run.close_port();
    run.work(5000, true);
    run.work(15_000, false);
    run.expect_changes(0..=0)
}

fn all_have_the_same_failure(seed: u64, mutations: &[Mutation]) -> Result<(), String> {
    let mut run = Run::new(seed, mutations)?;
    match run.rng.one_in(2) {
        true => run.closed.extend(run.cluster.ids()),
        false => run.failing.extend(run.cluster.ids().into_iter().map(|id| (id, ProbeFailure::Sessions))),
    }
    // The leader's verdict comes last: a follower stops passing with its first failed attempt.
    for id in run.cluster.ids() {
        if id != run.leaders[0] || run.failing.is_empty() {
            run.probe(id);
        }
    }
    run.cluster.run(INTERVAL);
    run.work(30_000, true);
    run.expect_changes(0..=0)
}

#[test]
fn a_leader_stays_where_a_change_would_do_harm() {
    run_all(20, |seed| only_followers_miss_the_port(seed, &[]));
    run_all(20, |seed| all_have_the_same_failure(seed, &[]));
}

/// Two changes come at once, and the next ones after 30 s and after another 60 s.
#[test]
fn a_failure_that_follows_the_clients_causes_few_changes() {
    run_all(5, |seed| {
        let mut run = Run::new(seed, &[])?;
        run.follows_clients = true;
        run.work(120_000, true);
        run.expect_changes(4..=4)
    });
}

#[test]
fn harm_is_done_without_either_rule() {
    let fails = |result: Result<(), String>, how: &str| result.is_err_and(|text| text.starts_with(how));
    assert!(
        (0..10).any(|seed| fails(only_followers_miss_the_port(seed, &[Mutation::CommitsUnseen]), "lost"))
    );
    assert!(
        (0..10).any(|seed| fails(all_have_the_same_failure(seed, &[Mutation::ProbeBelieved]), "leaders"))
    );
}
