//! If a repaired node differs from its leader and no third copy decides, both copies stay until an operator names the intact node.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::lost_writes;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, expect_exit, failover_lines, make_leader};
use crate::repairs::wal_trimming::{EVICT, UPDATE, crash_after, create_tables, expect_leaders_data};
use crate::verification::verified_repairs::inject;

const UPDATED_ROWS: &str = "SELECT count(*) FROM t WHERE n = 5";

fn builder() -> Builder {
    crate::repairs::wal_trimming::builder().setting("biha.watchdog_timeout", "0")
}

fn lines() -> Vec<Expected> {
    let difference = expect("the verification of this node's repair failed", "the copies differ");
    [failover_lines(), vec![difference]].concat()
}

/// Lets the disk of node 2 lose the update of every row. Its pages are valid, but outdated.
fn lose_writes(cluster: &Cluster) -> Result<()> {
    create_tables(cluster)?;
    // With free space in each page, the updates leave the length of the file as it is.
    cluster.node(1).query("ALTER TABLE t SET (fillfactor = 30); CLUSTER t USING t_pkey")?;
    lost_writes::lose(cluster, cluster.node(2), "t", "UPDATE t SET n = 5")
}

fn wait_undecided(node: &Node) -> Result<()> {
    node.wait_biha_value(
        "the error",
        "SELECT type FROM biha.error_details()",
        "VERIFICATION_UNDECIDED",
        LONG_ENOUGH,
    )
}

/// Starts the crashed node, and waits until the leader's status asks for a decision.
fn expect_undecided(cluster: &Cluster, node: &Node) -> Result<()> {
    node.start_unawaited()?;
    wait_undecided(node)?;
    let leader = cluster.wait_leader_other_than(node.id, LONG_ENOUGH)?;
    wait_until("the critical problem", LONG_ENOUGH, || {
        let said = expect_exit(cluster, leader, &["status"], 1)?;
        ensure!(said.contains("CRITICAL data_differs") && said.contains("If this node is intact"), "{said}");
        Ok(())
    })
}

/// Follows the remedy for an intact node 1, whose rows all nodes then have.
fn declare_intact(cluster: &Cluster) -> Result<()> {
    let (intact, damaged) = (cluster.node(1), cluster.node(2));
    ensure!(
        intact.value(UPDATED_ROWS)? == "1000" && !intact.log_since(0)?.contains("re-cloning"),
        "the intact copy is gone"
    );
    intact.biha("SELECT biha.reset_node_error()")?;
    cluster.settle()?;
    make_leader(cluster, intact.id)?;
    cluster.settle()?;
    let mark = damaged.log_mark();
    expect_exit(cluster, intact, &["reclone", "--id", "2", "--yes"], 0)?;
    damaged.wait_log(mark, "re-cloning this node", LONG_ENOUGH)?;
    expect_leaders_data(cluster, damaged)?;
    ensure!(damaged.value(UPDATED_ROWS)? == "1000", "the acknowledged updates are lost");
    expect_exit(cluster, intact, &["status", "--wait"], 0).map(drop)
}

#[test]
fn the_only_intact_copy_of_two_survives_restarts() {
    run(test_name!(), builder().nodes(2).referee(), &lines(), |cluster, _| {
        lose_writes(cluster)?;
        let intact = crash_after(cluster, &[UPDATE])?;
        expect_undecided(cluster, intact)?;
        intact.kill_all()?;
        expect_undecided(cluster, intact)?;
        declare_intact(cluster)
    });
}

#[test]
fn an_absent_third_copy_decides_nothing() {
    run(test_name!(), builder(), &lines(), |cluster, _| {
        lose_writes(cluster)?;
        cluster.settle()?.biha("SELECT biha.set_can_be_leader(3, false)")?;
        let (intact, third) = (crash_after(cluster, &[UPDATE])?, cluster.node(3));
        // The leader needs the third node's vote until the crashed node is back.
        let hold = inject(intact, "hold-verification")?;
        intact.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        third.stop(StopMode::Fast)?;
        fs::remove_file(hold)?;
        wait_undecided(intact)?;
        third.start()?;
        declare_intact(cluster)
    });
}

#[test]
fn an_operator_can_name_the_leader_as_the_intact_node() {
    run(test_name!(), builder().nodes(2).referee(), &lines(), |cluster, _| {
        create_tables(cluster)?;
        let damaged = crash_after(cluster, &[UPDATE, EVICT])?;
        inject(damaged, "skip-cut-proof")?;
        // A page whose LSN is beyond the end of the WAL would be wrong in itself, and would need no decision.
        let leader = cluster.wait_leader_other_than(damaged.id, LONG_ENOUGH)?;
        leader.query("SELECT pg_logical_emit_message(false, 'test', repeat('x', 1000000)); CHECKPOINT")?;
        expect_undecided(cluster, damaged)?;
        damaged.biha("SELECT biha.reclone()")?;
        expect_leaders_data(cluster, damaged)?;
        expect_exit(cluster, cluster.leader()?, &["status", "--wait"], 0).map(drop)
    });
}
