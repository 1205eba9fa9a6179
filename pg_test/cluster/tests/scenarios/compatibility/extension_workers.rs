//! The background workers of other extensions outlast the loss of the quorum, commit nothing meanwhile, and do not delay a shutdown.

use anyhow::{Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;

use crate::common::{LONG_ENOUGH, compile_library, fault_lines, wait_process};

/// Compiles the worker's library beside the data directories, and creates the SQL objects.
fn install(cluster: &Cluster, leader: &Node) -> Result<()> {
    compile_library(cluster, "ticker", include_str!("extension_workers.c"))?;
    leader.query("CREATE FUNCTION start_worker(cstring, bool) RETURNS int LANGUAGE C AS '../ticker'")?;
    leader
        .query(
            "CREATE TABLE ticks (pid int DEFAULT pg_backend_pid(), at timestamptz DEFAULT clock_timestamp())",
        )
        .map(drop)
}

fn await_workers(leader: &Node, event_type: &str, count: &str) -> Result<()> {
    let sql = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'ticker' AND wait_event_type = '{event_type}'"
    );
    leader.wait_value("the workers to wait", &sql, count, LONG_ENOUGH)
}

#[test]
fn workers_wait_while_the_leader_accepts_no_writes() {
    let builder = Cluster::builder().sync_standbys(1).setting("max_worker_processes", "16");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let (leader, absent) = (cluster.settle()?, cluster.node(3));
        install(cluster, leader)?;
        leader.biha("SELECT biha.set_minnodes(3)")?;
        let start = |more: &str, reloads: bool| {
            leader
                .query(&format!("SELECT start_worker('INSERT INTO ticks DEFAULT VALUES; {more}', {reloads})"))
        };
        // The first worker is stopped before its commit, and the second worker after its commit.
        let locker = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        locker.query("SELECT pg_advisory_lock(1)")?;
        start("SELECT pg_advisory_xact_lock(1)", false)?;
        await_workers(leader, "Lock", "1")?;
        leader.freeze_walsenders()?;
        start("", false)?;
        await_workers(leader, "IPC", "1")?;
        absent.kill_all()?;
        leader.wait_value("the read-only default", "SHOW transaction_read_only", "on", LONG_ENOUGH)?;
        leader.thaw()?;
        drop(locker);
        start("", false)?;
        start("", true)?;
        await_workers(leader, "Extension", "4")?;
        ensure!(
            leader.value("SELECT count(DISTINCT pid) FROM ticks")? == "1",
            "a further worker has committed at a shut gate"
        );

        let now = leader.value("SELECT now()")?;
        absent.start()?;
        let writers = format!("SELECT count(DISTINCT pid) FROM ticks WHERE at > '{now}'");
        leader.wait_value("all workers to continue", &writers, "4", LONG_ENOUGH)?;

        absent.kill_all()?;
        await_workers(leader, "Extension", "4")?;
        leader.stop(StopMode::Fast)?;
        [leader, absent].into_iter().try_for_each(Node::start_unawaited)?;
        cluster.settle().map(drop)
    });
}

#[test]
fn a_worker_that_waits_for_standbys_does_not_keep_a_replaced_leader_down() {
    replace_leader_with_waiting_worker(test_name!(), "warn");
}

#[test]
fn a_waiting_worker_ends_even_if_lossless_is_off() {
    replace_leader_with_waiting_worker(test_name!(), "off");
}

fn replace_leader_with_waiting_worker(name: &str, lossless: &str) {
    let builder = Cluster::builder().sync_standbys(1).setting("max_worker_processes", "16");
    run(name, builder, &fault_lines(), |cluster, _| {
        cluster.settle()?.biha(&format!("SELECT biha.set_lossless('{lossless}')"))?;
        let old = cluster.settle()?;
        install(cluster, old)?;
        old.freeze_walsenders()?;
        old.query("SELECT start_worker('INSERT INTO ticks DEFAULT VALUES', false)")?;
        await_workers(old, "IPC", "1")?;
        old.freeze()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.thaw()?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == new.id, "the replaced node leads again");
        Ok(())
    });
}

#[test]
fn the_checks_give_their_worker_to_a_callback() {
    run(test_name!(), Cluster::builder(), &fault_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        install(cluster, leader)?;
        leader.query("CREATE FUNCTION note(n integer) RETURNS void LANGUAGE plpgsql AS 'BEGIN RAISE LOG $$told of node %$$, n; END'")?;
        leader.biha("SELECT biha.register_callback('NODE_REMOVED', 'note', 'postgres')")?;
        wait_process(leader, "biha checks", LONG_ENOUGH)?;
        // The controller, the agent, the checks and the logical replication launcher have the other four workers.
        for _ in 0..4 {
            wait_for("a free worker", LONG_ENOUGH, || {
                leader.query("SELECT start_worker('SELECT 1', false)").is_ok()
            })?;
        }
        let removed = cluster.others(leader.id)[0];
        removed.stop(StopMode::Fast)?;
        leader.biha(&format!("SELECT biha.remove_node({})", removed.id))?;
        leader.wait_log(0, &format!("told of node {}", removed.id), LONG_ENOUGH)?;
        wait_process(leader, "biha checks", LONG_ENOUGH).map(drop)
    });
}
