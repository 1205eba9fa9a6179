//! A leader that seals its WAL is replaced before it shuts down, and follows afterwards without a rewind.

use std::process::Stdio;
use std::thread;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Session, single, sqlstate};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::pgbench;
use biha_cluster_tests::process::{self, signal};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::{judges_times, wait_for};
use rustix::process::Signal;

use crate::backups::archive::{Archive, base_backup, restore};
use crate::common::{LONG_ENOUGH, failover_lines, wait_process};
use crate::repairs::wal_trimming::expect_leaders_data;

const SEALED: &str = "sealed the WAL at";

/// With the long election timeout, a busy machine does not make the leader fall back to a fast shutdown.
fn builder() -> Builder {
    Cluster::builder().heartbeat(200, 50).setting("biha.switchover_shutdown", "immediate")
}

fn session(node: &Node) -> Result<Session> {
    Session::open(&node.address, "postgres", LONG_ENOUGH)
}

/// Switches over with this drain time, and returns whether the WAL was sealed. The old leader must follow without a repair.
fn switch_over(cluster: &Cluster, old: &Node, drain: &str) -> Result<bool> {
    let (target, mark) = (cluster.others(old.id)[0], old.log_mark());
    let postmaster = old.postmaster().context("no postmaster")?;
    target.biha(&format!("SELECT * FROM biha.switchover({}, '{drain}')", target.id))?;
    ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == target.id, "another node has taken over");
    old.expect_postmaster(postmaster)?;
    let log = old.log_since(mark)?;
    ensure!(!log.contains("before the restart in place"), "the old leader was repaired:\n{log}");
    Ok(log.contains(SEALED))
}

/// Switches over, and returns the process ID of the old leader's agent, which has stopped after the seal.
fn stop_after_seal(cluster: &Cluster, old: &Node) -> Result<i32> {
    let point = PausePoint::arm(old, "switchover-sealed")?;
    let target = cluster.others(old.id)[0];
    cluster.set_leader(target, target.id)?;
    point.reached()
}

#[test]
fn the_target_accepts_writes_before_a_crowded_leader_shuts_down() {
    run(
        test_name!(),
        Cluster::builder().heartbeat(200, 50).setting("max_connections", "100"),
        &failover_lines(),
        |cluster, _| {
            ensure!(!switch_over(cluster, cluster.settle()?, "2 s")?, "an idle leader has sealed its WAL");
            let old = cluster.settle()?;
            let idle = (0..60).map(|_| session(old)).collect::<Result<Vec<_>>>()?;
            idle[0].query("SET synchronous_commit = off; CREATE TABLE t AS SELECT 1 AS n")?;
            let agent = stop_after_seal(cluster, old)?;
            let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            ensure!(new.value("UPDATE t SET n = n + 1 RETURNING n")? == "2");
            // The old leader still runs, but shows its outdated row to nobody.
            for result in [idle[1].query("TABLE t").map(drop), session(old).map(drop)] {
                let error = result.err().context("the old leader has served a client")?;
                ensure!(sqlstate(&error).as_deref() == Some("57P03"), "{error:#}");
            }
            signal(agent, Signal::CONT)?;
            cluster.settle()?;
            ensure!(old.value("TABLE t")? == "2");

            new.set("biha.switchover_shutdown", "fast")?;
            let _idle = (0..60).map(|_| session(new)).collect::<Result<Vec<_>>>()?;
            ensure!(!switch_over(cluster, new, "2 s")?, "the setting was ignored");
            Ok(())
        },
    );
}

#[test]
fn the_immediate_shutdown_waits_for_the_goodbye() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        let old = cluster.settle()?;
        let (target, idle) = (cluster.others(old.id)[0], session(old)?);
        let pid: i32 = single(idle.query("SELECT pg_backend_pid()")?)?.parse()?;
        let (point, mark) = (PausePoint::arm(old, "goodbye")?, target.log_mark());
        cluster.set_leader(old, target.id)?;
        let controller = point.reached()?;
        wait_for("the sessions to exit", LONG_ENOUGH, || {
            old.processes().iter().all(|process| process.pid != pid)
        })?;
        ensure!(session(old).is_err(), "the old leader has admitted a client");
        signal(controller, Signal::CONT)?;
        target.wait_log(mark, "SWITCHOVER: the leader requested", LONG_ENOUGH)
    });
}

#[test]
fn a_seal_leaves_no_orphaned_file_and_no_replication_session() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        let old = cluster.settle()?;
        let open = session(old)?;
        open.query("BEGIN; CREATE TABLE aborted AS SELECT 1")?;
        let file = single(open.query("SELECT pg_relation_filepath('aborted')")?)?;
        ensure!(switch_over(cluster, old, "0")?, "the WAL was not sealed");
        let leader = cluster.settle()?;
        ensure!(!leader.data.join(file).exists(), "the aborted transaction's file remains");

        let conninfo = format!(
            "host={} port={} user=postgres replication=database",
            leader.address.host, leader.address.port
        );
        let mut psql = leader.program("psql").args(["-X", &conninfo]).stdin(Stdio::piped()).spawn()?;
        let senders = "SELECT count(datname) FROM pg_stat_activity WHERE backend_type = 'walsender'";
        leader.wait_value("the replication session", senders, "1", LONG_ENOUGH)?;
        ensure!(!switch_over(cluster, leader, "0")?, "the replication session could read outdated rows");
        Ok(psql.wait().map(drop)?)
    });
}

/// Without a drain, sessions write WAL, evict pages and create files until just before the seal.
fn seal_under_load(cluster: &Cluster) -> Result<()> {
    pgbench::initialize(cluster, 1)?;
    cluster.leader()?.query("CREATE EXTENSION amcheck")?;
    let mut seals = 0;
    for _ in 0..if judges_times() { 30 } else { 2 } {
        let old = cluster.settle()?;
        let oracle = Oracle::start(cluster, Load::default())?;
        let load = pgbench::start(cluster, old, 2)?;
        let is_sealed = thread::scope(|scope| {
            let bulk = session(old)?;
            scope.spawn(move || {
                bulk.query(
                    "CREATE TEMP TABLE own (); SET statement_timeout = '60s';
                     CREATE TABLE bulk AS SELECT repeat('x', 1500), pg_sleep(0.001)::text FROM generate_series(1, 100000)",
                )
            });
            oracle.wait_acks(50, LONG_ENOUGH)?;
            switch_over(cluster, old, "0")
        })?;
        seals += u32::from(is_sealed);
        drop(load);
        let verdict = judge(cluster, &oracle.stop()?)?;
        verdict.expect_one_leader()?;
        verdict.expect_nothing_lost()?;
        expect_leaders_data(cluster, old)?;
    }
    ensure!(seals > 0, "the WAL was never sealed");
    Ok(())
}

#[test]
fn a_seal_under_load_loses_no_commit() {
    run(test_name!(), builder().setting("shared_buffers", "4MB"), &failover_lines(), |cluster, _| {
        seal_under_load(cluster)
    });
}

#[test]
fn a_seal_under_load_loses_no_synchronous_commit() {
    run(test_name!(), builder().sync_standbys(1), &failover_lines(), |cluster, _| seal_under_load(cluster));
}

#[test]
fn a_sealed_leader_can_be_stopped_or_crash() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        cluster.leader()?.query("CREATE EXTENSION amcheck; CREATE TABLE t (id serial PRIMARY KEY)")?;
        for stop in [Some(Signal::INT), Some(Signal::TERM), Some(Signal::KILL), None] {
            let old = cluster.settle()?;
            old.query("INSERT INTO t DEFAULT VALUES")?;
            let agent = stop_after_seal(cluster, old)?;
            match stop {
                Some(stop) => {
                    old.signal(stop)?;
                    signal(agent, Signal::CONT)?;
                    old.wait_gone(LONG_ENOUGH)?;
                    old.start()?;
                }
                None => signal(agent, Signal::KILL)?,
            }
            expect_leaders_data(cluster, old)?;
        }
        ensure!(cluster.leader()?.value("SELECT count(*) FROM t")? == "4");
        Ok(())
    });
}

/// The archive refuses a file that it already has, so each segment must be archived by exactly one node.
#[test]
fn a_sealed_leader_finishes_archiving() -> Result<()> {
    let archive = Archive::make()?;
    run(test_name!(), archive.of(builder()), &failover_lines(), |cluster, _| {
        let old = cluster.settle()?;
        old.query("CREATE TABLE t (n int)")?;
        let backup = base_backup(cluster, old)?;
        let (gate, command) = (archive.path().join("open"), old.value("SHOW archive_command")?);
        old.set(
            "archive_command",
            &format!("until test -f {}; do sleep 0.1; done; {command}", gate.display()),
        )?;
        let fill = |node: &Node| {
            node.query("INSERT INTO t VALUES (1)")?;
            node.value("SELECT pg_walfile_name(pg_switch_wal())")
        };
        let backlog = [fill(old)?, fill(old)?];
        old.query("INSERT INTO t VALUES (1)")?;
        let agent = stop_after_seal(cluster, old)?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        archive.wait_for(&fill(new)?)?;
        signal(agent, Signal::CONT)?;
        std::fs::write(gate, "")?;
        cluster.settle()?;
        ensure!(backlog.iter().all(|name| archive.path().join(name).exists()), "the backlog is not archived");
        ensure!(!new.log_since(0)?.contains("this node archives it"), "both nodes have archived the backlog");
        ensure!(restore(new, &backup, archive.path())?.0 == "4");
        Ok(())
    });
    Ok(())
}

#[test]
fn a_hung_checkpointer_does_not_block_a_switchover() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        cluster.leader()?.query("CREATE TABLE t (n int)")?;
        for (rows, shutdown) in [("1", "auto"), ("2", "fast")] {
            let old = cluster.settle()?;
            let target = cluster.others(old.id)[0];
            old.set("biha.switchover_shutdown", shutdown)?;
            old.query("CHECKPOINT; INSERT INTO t VALUES (1)")?;
            process::stop(wait_process(old, "checkpointer", LONG_ENOUGH)?.pid)?;
            target.biha(&format!("SELECT biha.switchover({}, '0 s')", target.id))?;
            let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            ensure!(
                new.id == target.id && new.value("SELECT count(*) FROM t")? == rows,
                "{shutdown}: the wrong leader or rows"
            );
            old.thaw()?;
        }
        cluster.settle().map(drop)
    });
}
