//! The followers keep copies of as many slots as PostgreSQL allows, and only where a copy can advance.

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::pg_major;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, failover_lines, make_leader};
use crate::consumers::logical_slots::make_logical;
use crate::membership::sites::place;

/// More than one message has room for.
const LOGICAL: u32 = 70;
/// More than one heartbeat carries.
const PHYSICAL: u32 = 300;
const READY: &str = "SELECT count(*) FROM biha.kept_slots() WHERE ready";

fn has_failover_slots() -> bool {
    pg_major().expect("PostgreSQL is installed") >= 17
}

fn copying_logical_slots() -> Builder {
    let builder = Cluster::builder().nodes(1).small_segments().setting("hot_standby_feedback", "on");
    let builder = builder.setting("wal_receiver_status_interval", "1s");
    if has_failover_slots() { builder.setting("sync_replication_slots", "on") } else { builder }
}

fn lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.extend([
        expect("slotsync worker*ERROR:  ", "the leader is away, or the node streams from a follower"),
        expect("slotsync worker XX000 ERROR:  could not fetch", "the leader is away"),
        expect("WARNING:  replication slot \"biha_node_", "decoding waits for a standby that is not there"),
        expect("WARNING:  dropped logical replication slot", "a former leader replaces its slots by copies"),
    ]);
    lines
}

fn create_logical(leader: &Node, count: u32) -> Result<()> {
    let failover = if has_failover_slots() { ", failover => true" } else { "" };
    let create = format!("pg_create_logical_replication_slot('logical_' || i, 'pgoutput'{failover})");
    leader.query(&format!("SELECT count({create}) FROM generate_series(1, {count}) i")).map(drop)
}

fn create_physical(leader: &Node, count: u32) -> Result<()> {
    let create = "pg_create_physical_replication_slot('physical_' || i, true)";
    leader.query(&format!("SELECT count({create}) FROM generate_series(1, {count}) i")).map(drop)
}

/// Changes the catalog and advances the logical slots, until this query on `node` returns the value.
fn consume_until(leader: &Node, node: &Node, sql: &str, value: &str) -> Result<()> {
    wait_until(&format!("\"{sql}\" to be {value}"), LONG_ENOUGH, || {
        leader.query("CREATE TABLE x (); DROP TABLE x")?;
        leader.query("CHECKPOINT")?;
        leader.query(
            "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) FROM pg_replication_slots WHERE slot_type = 'logical'",
        )?;
        let found = node.biha_value(sql)?;
        ensure!(found == value, "it is {found} on node {}", node.id);
        Ok(())
    })
}

#[test]
fn hundreds_of_slots_survive_a_switchover() {
    run(test_name!(), copying_logical_slots(), &lines(), |cluster, _| {
        cluster.leader()?.set("max_replication_slots", "400")?;
        cluster.leader()?.restart(StopMode::Fast)?;
        cluster.wait_leader(LONG_ENOUGH)?;
        make_logical(cluster)?;
        let (old, all) = (cluster.settle()?, (LOGICAL + PHYSICAL).to_string());
        create_logical(old, LOGICAL)?;
        create_physical(old, PHYSICAL)?;
        consume_until(old, cluster.node(2), READY, &all)?;
        let new = make_leader(cluster, 2)?;
        ensure!(new.biha_value(READY)? == all, "slots were lost");
        consume_until(new, old, READY, &all)
    });
}

#[test]
fn a_cascaded_follower_does_not_hold_back_the_catalog() {
    // Synchronous commits would keep both followers on the leader.
    run(test_name!(), copying_logical_slots().asynchronous(), &lines(), |cluster, _| {
        make_logical(cluster)?;
        place(cluster, &["a", "b", "b"])?;
        let (leader, relay, cascaded) = (make_leader(cluster, 1)?, cluster.node(2), cluster.node(3));
        create_logical(leader, 1)?;
        consume_until(leader, cascaded, READY, "1")?;
        consume_until(leader, relay, READY, "1")?;
        leader.biha("SELECT biha.set_can_be_leader(3, false)")?;
        relay.wait_value("the cascade", "SELECT count(*) FROM pg_stat_replication", "1", LONG_ENOUGH)?;
        let now = leader.value("SELECT txid_current()")?;
        // The leader's slot for the cascaded node keeps its last horizon for a minute.
        let has_advanced = format!(
            "SELECT bool_and(catalog_xmin::text::bigint > {now}) FROM pg_replication_slots WHERE slot_name <> 'biha_node_3'"
        );
        let copies = "SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'logical'";
        cascaded.wait_value("the removal of the copy", copies, "0", LONG_ENOUGH)?;
        consume_until(leader, leader, &has_advanced, "t")?;
        ensure!(relay.biha_value(READY)? == "1", "the relay has lost its copy");
        leader.biha("SELECT biha.set_can_be_leader(3, true)")?;
        consume_until(leader, cascaded, READY, "1")
    });
}
