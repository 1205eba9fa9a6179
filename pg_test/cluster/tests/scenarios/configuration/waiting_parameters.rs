//! A standby needs at least as much of max_connections and similar settings as the leader has. They can be changed on
//! any node first: every server starts, and the cluster stays able to fail over.

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, expect_exit, failover_lines};

/// The value that the server runs with, and what it says of the one that waits for a restart.
fn expect_settings(node: &Node, connections: &str, waiting: &str) -> Result<()> {
    let is = (node.value("SHOW max_connections")?, node.value("SHOW biha.waiting_settings")?);
    ensure!(is == (connections.to_owned(), waiting.to_owned()), "node {} has {is:?}", node.id);
    Ok(())
}

#[test]
fn a_lowered_max_connections_waits_and_comes_into_force() {
    let mut lines = failover_lines();
    lines.push(expect(
        "WARNING:  settings are pending: max_connections = 50 (runs with 100)",
        "what this is about",
    ));
    lines.push(expect("WARNING:  parameter \"wal_level\" is ignored", "it is minimal"));
    lines.push(expect("WARNING:  settings are pending: max_wal_senders = 0", "the level minimal needs that"));
    run(test_name!(), Cluster::builder().nodes(2), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        for node in cluster.nodes() {
            node.query("ALTER SYSTEM SET max_connections = 50")?;
        }
        let follower = cluster.others(leader.id)[0];
        follower.restart(StopMode::Fast)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        expect_settings(follower, "100", "max_connections = 50 (runs with 100)")?;
        let restart_pending =
            || expect_exit(cluster, leader, &["restart", "--rolling", "--if-pending", "--allow-pause"], 0);
        let said = restart_pending()?;
        ensure!(said.contains("Stop all nodes") && !said.contains("restarting"), "{said}");

        // Of two nodes neither can be elected without the other, so this node leads again.
        leader.restart(StopMode::Fast)?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == leader.id, "the other leads");
        expect_settings(leader, "50", "")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        restart_pending()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        expect_settings(follower, "50", "")?;

        // With these values in force, the node could neither start as a standby nor have a follower.
        leader.query("ALTER SYSTEM SET wal_level = minimal")?;
        leader.query("ALTER SYSTEM SET max_wal_senders = 0")?;
        leader.restart(StopMode::Fast)?;
        cluster.settle().map(drop)
    });
}

/// Each of these alone would keep the node down, or the cluster without a leader.
#[test]
fn settings_that_no_member_can_have_are_overruled() {
    let mut lines = failover_lines();
    lines.push(expect("WARNING:  parameter \"wal_level\" is ignored", "it says so"));
    lines.push(expect("WARNING:  parameter \"max_replication_slots\" is ignored", "it says so"));
    lines.push(expect("WARNING:  parameter \"listen_addresses\" omits this node's address", "it says so"));
    lines.push(expect("WARNING:  settings are pending: max_wal_senders = 0", "it says so"));
    lines.push(expect("WARNING:  recovery_end_command", "there is no such program"));
    let builder = Cluster::builder().setting("recovery_end_command", "/nowhere/command");
    run(test_name!(), builder, &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let settings = [
            "wal_level = minimal",
            "max_wal_senders = 0",
            "max_replication_slots = 1",
            "listen_addresses = localhost",
        ];
        for setting in settings {
            leader.query(&format!("ALTER SYSTEM SET {setting}"))?;
        }
        leader.restart(StopMode::Fast)?;
        let now = cluster.wait_healthy(LONG_ENOUGH)?;
        if now.id != leader.id {
            cluster.set_leader(now, leader.id)?;
        }
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == leader.id, "another leads");
        ensure!(leader.value("SHOW wal_level")? == "replica", "its followers could not replay its WAL");
        Ok(())
    });
}

#[test]
fn a_max_connections_raised_on_the_leader_first_stops_no_failover() {
    let mut lines = failover_lines();
    lines.push(expect("WARNING:  hot standby is not possible because of insufficient", "replay pauses"));
    lines.push(expect("WARNING:  settings are pending: max_connections = 100 (runs with 200)", "it says so"));
    run(test_name!(), Cluster::builder(), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let followers = cluster.others(leader.id);
        let pids: Vec<_> = followers.iter().map(|node| node.postmaster()).collect();
        leader.query("ALTER SYSTEM SET max_connections = 200")?;
        leader.restart(StopMode::Fast)?;
        let now = cluster.wait_healthy(LONG_ENOUGH)?;
        if now.id != leader.id {
            cluster.set_leader(now, leader.id)?;
        }
        wait_until("the followers to have restarted by themselves", LONG_ENOUGH, || {
            ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == leader.id, "another leads");
            followers
                .iter()
                .try_for_each(|node| expect_settings(node, "200", "max_connections = 100 (runs with 200)"))
        })?;
        ensure!(pids == followers.iter().map(|node| node.postmaster()).collect::<Vec<_>>(), "not in place");
        leader.kill_all()?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        leader.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}
