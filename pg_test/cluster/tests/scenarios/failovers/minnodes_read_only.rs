//! A leader that has fewer than minnodes live nodes refuses writes with SQLSTATE 25006 and a hint, still answers
//! reads, and takes writes again by itself.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{server_message, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, failover_lines};

fn expected() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect(" 25006 ERROR:  ", "the write that must be refused"));
    lines
}

fn expect_read_only(leader: &Node) -> Result<()> {
    leader.wait_state(&["LEADER_RO"], LONG_ENOUGH)?;
    leader.wait_value(
        "a server that looks read-only to libpq",
        "SHOW transaction_read_only",
        "on",
        LONG_ENOUGH,
    )?;
    ensure!(leader.value("SELECT count(*) FROM t")? == "1", "reads must go on");
    let error = leader.query("INSERT INTO t VALUES (2)").err().context("a write was taken")?;
    ensure!(sqlstate(&error).as_deref() == Some("25006"), "the write failed otherwise: {error:#}");
    let (message, _, hint) = server_message(&error).context("no message")?;
    ensure!(!hint.is_empty(), "no hint comes with: {message}");
    Ok(())
}

fn expect_writable(leader: &Node) -> Result<()> {
    leader.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
    leader.wait_value(
        "a server that looks writable to libpq",
        "SHOW transaction_read_only",
        "off",
        LONG_ENOUGH,
    )?;
    wait_until("a write", LONG_ENOUGH, || leader.query("UPDATE t SET n = n").map(drop))
}

#[test]
fn minnodes_falls_to_read_only_and_back() {
    run(test_name!(), Cluster::builder(), &expected(), |cluster, figures| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t AS SELECT 1 AS n")?;
        let term = leader.own_status()?.term;
        leader.biha_value("SELECT biha.set_minnodes(3)")?;
        let lost = cluster.others(leader.id)[0];
        lost.kill_all()?;
        expect_read_only(leader)?;
        lost.start()?;
        expect_writable(leader)?;
        ensure!(leader.own_status()?.term == term, "back in the same term, without an election");
        cluster.wait_healthy(LONG_ENOUGH)?;
        figures.note("term", term);
        Ok(())
    });
}

/// The leader has lost the majority, and with it its lease.
#[test]
fn leader_alone_is_read_only() {
    run(test_name!(), Cluster::builder(), &expected(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t AS SELECT 1 AS n")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        for lost in cluster.others(leader.id) {
            lost.kill_all()?;
        }
        expect_read_only(leader)?;
        cluster.others(leader.id)[0].start()?;
        let leader = cluster.wait_leader(LONG_ENOUGH)?;
        expect_writable(leader)?;
        cluster.nodes().iter().try_for_each(Node::start_if_down)?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}
