//! A switchover from any node loses no acknowledged row and leaves no commit without an answer, and the old leader
//! follows without a rewind and with the same postmaster.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use biha_cluster_tests::client::{Session, single, sqlstate};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process;
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines};

#[test]
fn switchover_from_each_node_no_row_lost_same_pid() {
    let name = test_name!();
    let feedback = [("hot_standby_feedback", "on"), ("wal_receiver_status_interval", "1s")];
    let builder = feedback.iter().fold(Cluster::builder(), |builder, (name, to)| builder.setting(name, to));
    run(name, builder, &failover_lines(), |cluster, figures| {
        let ids: Vec<u32> = cluster.nodes().iter().map(|node| node.id).collect();
        let before: Vec<Option<i32>> = cluster.nodes().iter().map(Node::postmaster).collect();
        let marks: Vec<u64> = cluster.nodes().iter().map(Node::log_mark).collect();
        let oracle = Oracle::start(cluster, Load { patient: ids.clone(), ..Load::default() })?;
        let mut asked = Vec::new();
        // The command is given to the leader, to the target, and to the third node.
        for (at, step) in cluster.nodes().iter().flat_map(|at| [(at, 1), (at, 2)]) {
            let leader = cluster.wait_healthy(LONG_ENOUGH)?;
            let target = ids[(ids.iter().position(|id| *id == leader.id).unwrap_or(0) + step) % ids.len()];
            asked.push(Instant::now());
            cluster.set_leader(at, target)?;
            ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == target, "another node leads than asked for");
            oracle.wait_acks(50, LONG_ENOUGH)?;
        }
        let record = oracle.stop()?;
        for (index, from) in asked.iter().enumerate() {
            let to = asked.get(index + 1).copied().unwrap_or(record.ended);
            figures.time("outage", record.outage_between(*from, to));
        }
        judge(cluster, &record)?.expect_nothing_lost()?;
        let after: Vec<Option<i32>> = cluster.nodes().iter().map(Node::postmaster).collect();
        ensure!(before == after, "postmasters before {before:?}, after {after:?}");
        for (node, mark) in cluster.nodes().iter().zip(marks) {
            let log = node.log_since(mark)?;
            ensure!(!log.contains("pg_rewind"), "node {} was rewound", node.id);
            let mut pauses =
                log.split("DEMOTED: switchover").skip(1).filter_map(|rest| rest.split_once("fast shutdown"));
            ensure!(
                !pauses.any(|(pause, _)| pause.contains("looks_read_only")),
                "node {} reloaded during the pause",
                node.id
            );
        }
        vacuum_removes_dead_rows(cluster)
    });
}

/// The followers have all led, and may not ask the leader to keep dead rows for standbys that have left them.
fn vacuum_removes_dead_rows(cluster: &Cluster) -> Result<()> {
    let leader = cluster.leader()?;
    leader.query("CREATE TABLE dead AS SELECT generate_series(1, 1000)")?;
    leader.query("DELETE FROM dead")?;
    wait_until("vacuum to remove all dead rows", LONG_ENOUGH, || {
        leader.query("VACUUM dead")?;
        let left = leader.value("SELECT pg_relation_size('dead')")?;
        ensure!(left == "0", "{left} bytes are left");
        Ok(())
    })
}

fn refusal(node: &Node, target: u32) -> Result<String> {
    match node.biha(&format!("SELECT biha.set_leader({target})")) {
        Ok(rows) => anyhow::bail!("set_leader({target}) answered {rows:?}"),
        Err(error) => Ok(sqlstate(&error).unwrap_or_else(|| format!("no SQLSTATE: {error:#}"))),
    }
}

/// A switchover that is not possible is refused at once, with an SQLSTATE, and changes nothing.
#[test]
fn switchover_to_nobody_is_refused() {
    let mut expected = failover_lines();
    expected.push(biha_cluster_tests::logs::expect("ERROR:  ", "what the refusals say"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        let leader = cluster.leader()?;
        let before = leader.own_status()?;
        let dead = cluster.others(leader.id)[0];
        dead.kill_all()?;
        for node in [leader, cluster.others(leader.id)[1]] {
            figures.note("unknown node", refusal(node, 99)?);
            figures.note("dead node", refusal(node, dead.id)?);
        }
        ensure!(leader.own_status()? == before, "a refused switchover changed something");
        leader.query("CREATE TABLE still_writable ()")?;
        dead.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// The log message about a commit that was left without an answer.
const IN_DOUBT: &str = "lost its leadership during a commit";

/// After a planned change of leader no client is left in doubt, because commits that are under way get their answer
/// before the gate shuts. The load is all that eight clients can make, and one more client that uses two-phase
/// commit.
fn nobody_is_left_in_doubt(name: &str, builder: Builder) {
    let builder = builder.setting("max_prepared_transactions", "20");
    run(name, builder, &failover_lines(), |cluster, figures| {
        let marks: Vec<u64> = cluster.nodes().iter().map(Node::log_mark).collect();
        cluster.leader()?.query("CREATE TABLE prepared (n int)")?;
        let oracle = Oracle::start(cluster, Load { workers: 8, rate: None, ..Load::default() })?;
        let done = AtomicBool::new(false);
        let (changed, phases) = thread::scope(|scope| {
            let phases = scope.spawn(|| commit_in_two_phases(cluster, &done));
            let changed = change_leaders(cluster, &oracle);
            done.store(true, Relaxed);
            (changed, phases.join())
        });
        changed?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()?;
        let in_doubt =
            |(node, mark): (&Node, u64)| node.log_since(mark).map(|log| log.matches(IN_DOUBT).count());
        let left = cluster.nodes().iter().zip(marks).map(in_doubt).sum::<Result<usize>>()?;
        let phases = phases.map_err(|_| anyhow!("the client that commits in two phases panicked"))?;
        figures.note("in two phases", phases);
        figures.note("in doubt", left);
        ensure!(left == 0, "{left} commits were left without an answer");
        ensure!(phases > 100, "only {phases} commits in two phases");
        Ok(())
    });
}

/// Changes the leader several times, by switchovers and by clean stops.
fn change_leaders(cluster: &Cluster, oracle: &Oracle) -> Result<()> {
    for round in 0..3 {
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        if round % 3 == 2 {
            leader.stop(StopMode::Fast)?;
            cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
            leader.start()?;
        } else {
            cluster.set_leader(leader, cluster.others(leader.id)[round % 2].id)?;
            cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        }
    }
    oracle.wait_acks(200, LONG_ENOUGH)?;
    cluster.wait_healthy(LONG_ENOUGH).map(drop)
}

/// Commits in two phases on whichever node leads, until it is told to stop. Gives the number of its commits.
fn commit_in_two_phases(cluster: &Cluster, done: &AtomicBool) -> u32 {
    let mut number = 0;
    while !done.load(Relaxed) {
        let session =
            cluster.leader().and_then(|leader| Session::open(&leader.address, "postgres", LONG_ENOUGH));
        let Ok(session) = session else { continue };
        let commit = |number: u32| {
            session
                .query(&format!("BEGIN; INSERT INTO prepared VALUES (1); PREPARE TRANSACTION '{number}'"))?;
            session.query(&format!("COMMIT PREPARED '{number}'"))
        };
        // A transaction that was left prepared keeps its name, so the next one gets a new name.
        while !done.load(Relaxed) && commit(number).is_ok() {
            number += 1;
        }
        number += 1;
    }
    number
}

#[test]
fn planned_changes_leave_no_commit_in_doubt() {
    nobody_is_left_in_doubt(test_name!(), Cluster::builder());
}

#[test]
fn planned_changes_leave_no_synchronous_commit_in_doubt() {
    nobody_is_left_in_doubt(test_name!(), Cluster::builder().sync_standbys(1));
}

/// A checkpoint in progress omits the pages that were changed after it began. These must not be left to the write pause.
#[test]
fn a_switchover_does_not_rely_on_a_checkpoint_in_progress() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE early AS SELECT generate_series(1, 10000)")?;
        // A backup requests a spread checkpoint, which continues without its client.
        let mut backup = leader.program("psql");
        backup.args(["-h", &leader.address.host, "-p", &leader.address.port.to_string(), "-U", "postgres"]);
        let _backup = Running::start(
            backup.args(["-c", "SELECT pg_backup_start('test')"]),
            &cluster.directory.join("psql.out"),
        )?;
        let is_spread = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'CheckpointWriteDelay'";
        leader.wait_value("a spread checkpoint", is_spread, "1", LONG_ENOUGH)?;
        leader.query(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'psql'",
        )?;
        leader.query(
            "CREATE TABLE late (n int, filler text) WITH (fillfactor = 10);
            INSERT INTO late SELECT n, repeat('x', 500) FROM generate_series(1, 6000) n",
        )?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let written = leader.value("SELECT pg_current_wal_lsn()")?;
        leader.set("biha.prewarm_timeout", "0")?;
        let (observer, point) = (
            Session::open(&leader.address, "biha_db", LONG_ENOUGH)?,
            PausePoint::arm(leader, "switchover-hold")?,
        );
        let is_covered = thread::scope(|scope| {
            let switchover = scope.spawn(|| cluster.set_leader(leader, 2));
            let agent = point.reached()?;
            let is_covered =
                observer.query(&format!("SELECT redo_lsn >= '{written}' FROM pg_control_checkpoint()"));
            process::signal(agent, Signal::CONT)?;
            switchover.join().map_err(|_| anyhow!("the client panicked"))??;
            single(is_covered?)
        })?;
        ensure!(is_covered == "t", "the pause began before the changed pages were written");
        Ok(())
    });
}

/// An idle leader restarts within a tenth of a second, and has then forgotten the switchover.
#[test]
fn the_old_leader_does_not_overtake_a_slow_target() {
    /// The old leader repeats its pre-vote several times within this period.
    const DELAY: Duration = Duration::from_secs(1);
    // The target keeps its precedence for one election timeout, which must outlast the restart on a busy machine.
    let builder = Cluster::builder().heartbeat(200, 50).setting("biha.switchover_shutdown", "fast");
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let old = cluster.settle()?;
        let target = cluster.others(old.id)[0];
        let (mark, point) = (old.log_mark(), PausePoint::arm(target, "await-end")?);
        cluster.set_leader(old, target.id)?;
        let agent = point.reached()?;
        old.wait_log(mark, "STARTED: the controller started", LONG_ENOUGH)?;
        old.wait_state(&["CANDIDATE", "LEADER_RW"], LONG_ENOUGH)?;
        thread::sleep(DELAY);
        process::signal(agent, Signal::CONT)?;
        let new = cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(new.id == target.id, "node {} leads instead of node {}", new.id, target.id);
        Ok(())
    });
}
