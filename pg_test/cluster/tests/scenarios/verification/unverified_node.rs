//! A node whose repair is not verified yet votes and acknowledges WAL, but serves nothing else.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::client::{query, single};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::proxy::Proxy;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;

use crate::common::{LONG_ENOUGH, diverge, failover_lines, freeze_other_walsenders, wait_received};
use crate::verification::verified_repairs::inject;

const HOLD: &str = "pg_biha/fault.hold-verification";
const READER_CHECKS: [&str; 4] = ["/replica", "/read-only", "/async", "/readiness"];

/// Has the leader repaired, and keeps its verification pending. Returns that node and the new leader.
fn repair_leader(cluster: &Cluster) -> Result<(&Node, &Node)> {
    let old = cluster.settle()?;
    inject(old, "hold-verification")?;
    diverge(old, 100)?;
    old.kill_all()?;
    let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    old.start()?;
    for node in cluster.nodes() {
        node.wait_value(
            "the unverified node",
            "SHOW biha.unverified_nodes",
            &format!("[{}]", old.id),
            LONG_ENOUGH,
        )?;
    }
    cluster.wait_healthy(LONG_ENOUGH)?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    Ok((old, new))
}

/// The remaining one of the nodes 1, 2 and 3.
fn third<'a>(cluster: &'a Cluster, first: &Node, second: &Node) -> &'a Node {
    cluster.node(6 - first.id - second.id)
}

fn wait_event(witness: &Node, node: &Node, beginning: &str) -> Result<()> {
    let sql = format!(
        "SELECT count(*) > 0 FROM biha.history() WHERE node_id = {} AND cause LIKE '{beginning}%'",
        node.id
    );
    witness.wait_biha_value(beginning, &sql, "t", LONG_ENOUGH)
}

#[test]
fn an_unverified_node_supplies_no_rows_pages_or_copies() {
    let refusals = vec![
        expect("ERROR:  the last repair of this node is not verified", "the leader asks for a page"),
        expect("ERROR:  *is not damaged", "the page is intact"),
    ];
    run(test_name!(), with_http(), &[failover_lines(), refusals].concat(), |cluster, _| {
        let (pending, leader) = repair_leader(cluster)?;
        for path in READER_CHECKS {
            ensure!(http::status(pending, path)? == 503, "{path} admits readers");
        }
        ensure!(http::status(pending, "/health")? == 200, "the node is reported as down");

        ensure!(
            leader.biha("SELECT biha.repair_block('pg_class', 'main', 0)").is_err(),
            "a page was repaired"
        );
        pending.wait_log(0, "the last repair of this node is not verified", LONG_ENOUGH)?;

        let other = third(cluster, pending, leader);
        leader.query("CHECKPOINT")?;
        other.biha("SELECT biha.reclone_follower()")?;
        other.wait_log(0, "cannot be copied: its last repair is not verified", LONG_ENOUGH)?;

        fs::remove_file(pending.data.join(HOLD))?;
        wait_event(leader, pending, "the repair is verified")?;
        cluster.settle()?;
        wait_for("readers", LONG_ENOUGH, || {
            READER_CHECKS.iter().all(|path| matches!(http::status(pending, path), Ok(200)))
        })
    });
}

#[test]
fn the_proxy_sends_no_reader_to_an_unverified_node() {
    run(test_name!(), with_http(), &failover_lines(), |cluster, _| {
        let (pending, leader) = repair_leader(cluster)?;
        let proxy = Proxy::start(cluster, cluster.nodes(), &[])?;
        let reader = || single(query(&proxy.follower(), "postgres", "SHOW biha.id", LONG_ENOUGH)?);
        proxy.wait_metric(&format!("node_up{{address=\"{}\"}}", http::address(pending)?), 1)?;
        third(cluster, pending, leader).stop(StopMode::Fast)?;
        proxy.wait_metric("ready_followers", 0)?;
        ensure!(reader()? == leader.id.to_string(), "the reader did not reach the leader");

        fs::remove_file(pending.data.join(HOLD))?;
        proxy.wait_metric("ready_followers", 1)?;
        ensure!(reader()? == pending.id.to_string(), "the reader did not reach the verified node");
        Ok(())
    });
}

#[test]
fn a_verified_node_leads_with_the_commits_of_an_unverified_one() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let (pending, leader) = repair_leader(cluster)?;
        leader.biha("SELECT biha.set_durability('node')")?;
        freeze_other_walsenders(leader, pending)?;
        leader.query("CREATE TABLE t AS SELECT generate_series(1, 1000)")?;
        wait_received(pending, leader)?;
        leader.kill_all()?;
        let new = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        ensure!(new.id != pending.id, "the unverified node leads");
        ensure!(new.value("SELECT count(*) FROM t")? == "1000", "acknowledged rows are lost");
        fs::remove_file(pending.data.join(HOLD))?;
        wait_event(new, pending, "the repair is verified")
    });
}

#[test]
fn an_unverified_node_leads_if_it_is_the_last_with_data() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &failover_lines(), |cluster, _| {
        let (pending, leader) = repair_leader(cluster)?;
        leader.stop(StopMode::Fast)?;
        wait_event(pending, pending, "an unverified node leads")?;
        pending.query("CREATE TABLE t ()")?;
        leader.start()?;
        fs::remove_file(pending.data.join(HOLD))?;
        wait_event(leader, pending, "the repair is verified")
    });
}

#[test]
fn a_switchover_waits_until_its_target_is_verified() {
    let canceled = vec![expect(
        "ERROR:  canceling statement due to statement timeout",
        "the target is not verified in time",
    )];
    run(test_name!(), Cluster::builder(), &[failover_lines(), canceled].concat(), |cluster, _| {
        let (pending, leader) = repair_leader(cluster)?;
        let next = leader.biha_value("SELECT id FROM biha.explain_failover() WHERE place = 1")?;
        ensure!(next != pending.id.to_string(), "the unverified node is the first choice");
        let impatient = format!("SET statement_timeout = '2s'; SELECT biha.set_leader({})", pending.id);
        ensure!(leader.biha(&impatient).is_err(), "the switchover did not wait");
        leader.wait_log(0, "due to statement timeout", LONG_ENOUGH)?;

        fs::remove_file(pending.data.join(HOLD))?;
        cluster.set_leader(pending, pending.id)?;
        ensure!(cluster.settle()?.id == pending.id, "the target does not lead");
        ensure!(
            !pending.log_since(0)?.contains("an unverified node leads"),
            "it led before its verification"
        );
        Ok(())
    });
}

#[test]
fn a_failed_verification_is_an_error_until_the_reclone() {
    let builder =
        with_http().heartbeat(200, 50).setting("biha.autoreclone", "off").setting("shared_buffers", "4MB");
    let differs = vec![expect(
        "WARNING:  the verification of this node's repair failed",
        "the trim has left a changed page",
    )];
    run(test_name!(), builder, &[failover_lines(), differs].concat(), |cluster, _| {
        const ERROR: &str = "SELECT type FROM biha.error_details()";
        let old = cluster.leader()?;
        old.query("CREATE EXTENSION pg_prewarm; CREATE TABLE t AS SELECT 1 AS n;
             CREATE TABLE filler WITH (fillfactor = 10) AS SELECT repeat('x', 500) FROM generate_series(1, 700)")?;
        old.query("CHECKPOINT")?;
        cluster.settle()?;
        inject(old, "skip-cut-proof")?;
        old.stop_replicating()?;
        old.query("UPDATE t SET n = 2")?;
        // This displaces the changed page from the buffers.
        old.query("SELECT pg_prewarm('filler') FROM generate_series(1, 12)")?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.start()?;
        wait_event(new, old, "the verification of the repair failed")?;

        old.restart(StopMode::Fast)?;
        old.wait_biha_value("the error", ERROR, "VERIFICATION_FAILED", LONG_ENOUGH)?;
        wait_for("the refusal of readers", LONG_ENOUGH, || matches!(http::status(old, "/replica"), Ok(503)))?;
        old.set("biha.autoreclone", "on")?;
        cluster.settle()?;
        ensure!(old.value("SELECT sum(n) FROM t")? == "1", "the lost update is visible");
        Ok(())
    });
}
