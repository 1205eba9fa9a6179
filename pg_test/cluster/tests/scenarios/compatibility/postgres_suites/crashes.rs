//! The leader crashes at seeded moments of the suites. `SEED=` selects other moments.

use std::env;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::comparison::repairs;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::random::Random;
use biha_cluster_tests::scenario::{Figures, run};
use biha_cluster_tests::wait::{poll_servers, wait_for};

use super::databases::{expect_equal_dumps, expect_healthy, prepare, sql};
use super::suite::{Schedule, Suite};
use super::{builder, lines};
use crate::common::LONG_ENOUGH;

/// The most tests of the regression suite during which the leader crashes once.
const TESTS_PER_CRASH: usize = 10;
/// The number of crashes during the isolation suite, and during the suites of contrib.
const OTHER_CRASHES: usize = 3;
/// The most WAL that only the crashed leader has, in bytes, unless the tests write it faster than it is polled.
const MAX_LOST_WAL: u64 = 2 << 20;

/// The leader crashes after this time at the latest, because a statement such as DROP TABLESPACE waits for the stopped WAL senders.
const MAX_LOST_TIME: Duration = Duration::from_secs(3);
/// The short run crashes during these tests, which exist in all versions.
const SHORT_RUN: [&str; 6] = ["copy", "create_index", "vacuum", "btree_index", "brin", "sequence"];

/// The tests during which the leader crashes once.
struct Part {
    suite: Suite,
    schedule: Schedule,
}

/// Runs the tests that create the common tables, and returns the others.
fn set_up(cluster: &Cluster, random: &mut Random) -> Result<Vec<Part>> {
    let leader = prepare(cluster)?;
    let mut schedule = Suite::regression().schedule()?;
    let setup =
        schedule.iter().position(|group| group == &["test_setup"]).context("the suite has no test_setup")?;
    let rest = schedule.split_off(setup + 1);
    Suite::regression().run(cluster, leader, &schedule)?;

    let mut parts = Vec::new();
    for tests in rest.iter().flat_map(|group| group.chunks(TESTS_PER_CRASH)) {
        parts.push(Part { suite: Suite::regression().after_crashes(), schedule: vec![tests.to_vec()] });
    }
    let (mut modules, mut isolation) = (Suite::contrib()?, Suite::isolation().schedule()?);
    random.shuffle(&mut modules);
    random.shuffle(&mut isolation);
    let mut others = Vec::new();
    for (module, tests) in modules.into_iter().zip(isolation.chunks(3)).take(OTHER_CRASHES) {
        others.push(Part { schedule: module.schedule()?, suite: module.after_crashes() });
        others.push(Part { suite: Suite::isolation(), schedule: tests.to_vec() });
    }
    for part in others {
        parts.insert(random.index(parts.len()), part);
    }
    Ok(parts)
}

/// Kills the leader under a workload. Its last WAL usually reaches no follower.
pub fn kill_during(leader: &Node, random: &mut Random, mut has_ended: impl FnMut() -> bool) -> Result<()> {
    let (lost_wal, diverges, writes_pages) =
        (random.below(MAX_LOST_WAL), random.below(8) > 0, random.below(3) == 0);
    if diverges {
        leader.stop_replicating()?;
    }
    let end = leader.value(&format!("SELECT pg_current_wal_lsn() + {lost_wal}"))?;
    let began = Instant::now();
    poll_servers("the WAL that is lost", LONG_ENOUGH, || {
        let is_over = has_ended() || began.elapsed() > MAX_LOST_TIME;
        ensure!(is_over || leader.value(&format!("SELECT pg_current_wal_lsn() >= '{end}'"))? == "t");
        Ok(())
    })?;
    if writes_pages {
        leader.query("CHECKPOINT")?;
    }
    leader.kill_all()
}

fn crash(cluster: &Cluster, leader: &Node, part: &Part, random: &mut Random) -> Result<()> {
    let tests = part.schedule.concat();
    let moment = &tests[random.index(tests.len())];
    let mut running = part.suite.start(cluster, leader, &part.schedule)?;
    wait_for(&format!("the test {moment}"), LONG_ENOUGH, || {
        running.has_begun(moment) || running.has_ended()
    })?;
    kill_during(leader, random, || running.has_ended())?;
    running.wait()
}

/// An interrupted test may have prepared a transaction, whose locks would stay forever.
fn roll_back_prepared_transactions(leader: &Node) -> Result<()> {
    for row in leader.query("SELECT database, format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts")? {
        let [Some(database), Some(statement)] = &row[..] else { continue };
        sql(leader, database, statement)?;
    }
    Ok(())
}

/// Repeats the tests on the new leader, because later tests need their objects. The crashed node returns before or after that.
fn recover(cluster: &Cluster, crashed: &Node, part: &Part, random: &mut Random) -> Result<()> {
    let leader = cluster.wait_leader_other_than(crashed.id, LONG_ENOUGH)?;
    roll_back_prepared_transactions(leader)?;
    let returns_first = random.below(2) == 0;
    if returns_first {
        crashed.start_unawaited()?;
    }
    part.suite.run(cluster, leader, &part.schedule)?;
    if !returns_first {
        crashed.start_unawaited()?;
    }
    roll_back_prepared_transactions(leader)
}

/// The generator for the seed that `SEED` names.
pub fn seeded(default_seed: u64, figures: &mut Figures) -> Result<Random> {
    let seed = env::var("SEED").map_or(Ok(default_seed), |text| text.parse())?;
    figures.note("seed", seed);
    Ok(Random::new(seed))
}

/// Fails unless the crashes have needed repairs, and most of those have succeeded without a re-clone.
pub fn expect_repairs(cluster: &Cluster, crashes: usize, figures: &mut Figures) -> Result<()> {
    let logs = cluster.nodes().iter().map(|node| node.log_since(0)).collect::<Result<String>>()?;
    let reclones = logs.matches("re-cloning this node before the restart").count();
    // Both the controller and the postmaster log the source of a re-clone.
    let repairs = repairs(cluster)? - logs.matches("re-cloning from ").count() + reclones;
    figures.note("crashes", crashes);
    figures.note("repairs", repairs);
    figures.note("re-clones", reclones);
    ensure!(repairs > 0 && 3 * repairs >= crashes, "too few crashes have needed a repair");
    ensure!(4 * reclones <= repairs, "too many rewinds have failed");
    Ok(())
}

fn crash_during_suites(name: &str, builder: Builder, default_seed: u64, is_selected: fn(&Part) -> bool) {
    let builder = builder.setting("autovacuum", "on").setting("autovacuum_naptime", "10s");
    run(name, builder, &lines(), |cluster, figures| {
        let mut random = seeded(default_seed, figures)?;
        let mut parts = set_up(cluster, &mut random)?;
        parts.retain(is_selected);
        let mut leader = cluster.settle()?;
        for (number, part) in (1..).zip(&parts) {
            let what =
                format!("crash {number}, during {:?} in {}", part.schedule.concat(), part.suite.database);
            crash(cluster, leader, part, &mut random)
                .and_then(|()| recover(cluster, leader, part, &mut random))
                .context(what.clone())?;
            leader = expect_healthy(cluster, &what)?;
            eprintln!("{} repairs after {what}", repairs(cluster)?);
        }
        expect_repairs(cluster, parts.len(), figures)?;
        expect_equal_dumps(cluster)
    });
}

#[test]
fn a_few_crashes_need_no_operator() {
    crash_during_suites(test_name!(), builder().nodes(2).referee(), 1, |part| {
        part.suite.database == "regression"
            && part.schedule.concat().iter().any(|test| SHORT_RUN.contains(&test.as_str()))
    });
}

#[test]
#[ignore = "make soak SOAK=repairs"]
fn crashes_throughout_the_suites_need_no_operator() {
    crash_during_suites(test_name!(), builder(), 2, |_| true);
}

#[test]
#[ignore = "make soak SOAK=repairs"]
fn crashes_throughout_the_suites_need_no_operator_beside_a_referee() {
    crash_during_suites(test_name!(), builder().nodes(2).referee(), 3, |_| true);
}
