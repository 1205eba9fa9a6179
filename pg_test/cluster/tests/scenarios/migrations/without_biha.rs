//! A former leader that is started without biha takes no writes while another node may lead. The last node that led,
//! when no other could lead, is an ordinary server that takes writes at once.

use std::fs;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, failover_lines};

/// A client finds a standby that refuses its first write.
fn expect_read_only(node: &Node) -> Result<()> {
    ensure!(node.processes_titled(": biha ").is_empty(), "biha is loaded");
    ensure!(node.in_recovery()?, "it is no standby");
    ensure!(node.query("CREATE TABLE astray (n int)").is_err(), "two servers take writes");
    Ok(())
}

#[test]
fn a_former_leader_without_biha_takes_no_writes() {
    let mut lines = failover_lines();
    lines.push(expect("cannot execute CREATE TABLE in a read-only transaction", "what this is about"));
    lines.push(expect(
        "] WARNING:  specified neither primary_conninfo nor",
        "a standby of nobody, without biha",
    ));
    run(test_name!(), Cluster::builder(), &lines, |cluster, _| {
        let old = cluster.leader()?;
        // After a kill -9 the node has no chance to write anything more, as after a power loss.
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.start_with_setting("shared_preload_libraries=")?;
        expect_read_only(old)?;
        old.stop(StopMode::Fast)?;
        old.start()?;

        let old = cluster.wait_healthy(LONG_ENOUGH)?;
        old.stop(StopMode::Fast)?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        // Somebody writes the file anew, and does not know of the line that includes biha's settings.
        let path = old.data.join("postgresql.conf");
        let before = fs::read_to_string(&path)?;
        let sockets = cluster.directory.join("sockets");
        let plain = format!(
            "port = {}\nlisten_addresses = '*'\nunix_socket_directories = '{}'\nmax_worker_processes = 14\n",
            old.address.port,
            sockets.display()
        );
        fs::write(&path, plain)?;
        old.start()?;
        expect_read_only(old)?;
        old.stop(StopMode::Fast)?;
        fs::write(&path, before)?;
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// This is the way out of any trouble: the last node that led is started without biha, after a clean stop or a crash.
/// None of the settings that biha made meanwhile may be left.
fn the_last_leader_is_a_plain_server(name: &str, end: impl Fn(&Node) -> Result<()> + Sync) {
    let builder =
        Cluster::builder().network(Network::Loopback).sync_standbys(1).setting("restore_command", "false");
    run(name, builder, &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE kept AS SELECT 42 AS n")?;
        let others = cluster.others(leader.id);
        ensure!(leader.data.join("standby.signal").exists(), "two others could lead");
        // One node announces its end, and the other one cannot.
        others[0].stop(StopMode::Fast)?;
        others[1].kill_all()?;
        wait_until("the leader to know that it is the last", LONG_ENOUGH, || {
            ensure!(!leader.data.join("standby.signal").exists(), "it does not");
            ensure!(leader.value("SHOW default_transaction_read_only")? == "on", "it looks writable");
            ensure!(!leader.value("SHOW synchronous_standby_names")?.is_empty(), "no commit waits");
            Ok(())
        })?;
        end(leader)?;
        leader.start_with_setting("shared_preload_libraries=")?;
        let plain = [
            ("synchronous_standby_names", ""),
            ("default_transaction_read_only", "off"),
            ("restore_command", "false"),
        ];
        for (setting, value) in plain {
            let is = leader.value(&format!("SHOW {setting}"))?;
            ensure!(is == value, "{setting} is \"{is}\"");
        }
        leader.query("INSERT INTO kept VALUES (43)")?;
        ensure!(leader.value("SELECT sum(n) FROM kept")? == "85", "other rows than those written");
        Ok(())
    });
}

#[test]
fn the_last_leader_without_biha_is_a_plain_server() {
    the_last_leader_is_a_plain_server(test_name!(), |leader| leader.stop(StopMode::Fast));
}

#[test]
fn the_last_leader_without_biha_is_a_plain_server_after_a_crash() {
    the_last_leader_is_a_plain_server(test_name!(), Node::kill_all);
}

/// The statements of the documentation remove what biha leaves in the databases, and each role.
#[test]
fn a_server_that_has_left_keeps_no_role() {
    run(test_name!(), Cluster::builder().nodes(1), &[], |cluster, _| {
        let node = cluster.leader()?;
        node.query("CREATE TABLE kept AS SELECT 42 AS n")?;
        node.stop(StopMode::Fast)?;
        let mut command = node.runner.command(&cluster.bihactl);
        run_program(command.arg("remove").arg("-D").arg(&node.data))?;
        node.start()?;
        for statement in crate::documentation::manual::recipe("remove-traces").text.lines() {
            node.query(statement).context(statement.to_owned())?;
        }
        let left = node.value("SELECT count(*) FROM pg_roles WHERE rolname ILIKE '%biha%'")?;
        ensure!(left == "0" && node.value("SELECT n FROM kept")? == "42", "{left} roles are left");
        Ok(())
    });
}
