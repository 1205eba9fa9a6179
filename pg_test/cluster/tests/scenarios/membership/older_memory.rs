//! A node whose state file was replaced by an older copy may have forgotten a vote. The others notice that, tell it,
//! and continue without it until `bihactl rejoin` takes it back.

use std::fs;

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::{judge, run};

use crate::common::{LONG_ENOUGH, failover_lines};

#[test]
fn a_node_that_was_put_back_is_refused() {
    let mut lines = failover_lines();
    lines.push(expect("ERROR:  MEMORY_OLDER cannot be reset", "the test tries it"));
    run(test_name!(), Cluster::builder(), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let node = cluster.others(leader.id)[0];
        let (state, copy) = (node.data.join("pg_biha/biha.state"), cluster.directory.join("older"));
        node.stop(StopMode::Fast)?;
        fs::copy(&state, &copy)?;
        node.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;

        let oracle = Oracle::start(cluster, Load::default())?;
        node.stop(StopMode::Fast)?;
        // The file is written in place, so that it keeps its owner.
        fs::write(&state, fs::read(&copy)?)?;
        node.start()?;
        node.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
        let kind = node.biha_value("SELECT type FROM biha.error_details()")?;
        ensure!(kind == "MEMORY_OLDER", "the error is {kind}");
        // The leader still shows the node as online, although the server that it has heard is down.
        let rejoin = |options: &[&str]| {
            let mut command = node.runner.command(&cluster.bihactl);
            run_program(command.arg("rejoin").args(options).args(["-U", "postgres", "-D"]).arg(&node.data))
        };
        rejoin(&["--dry-run"])?;
        // Restarts do not help.
        for _ in 0..3 {
            node.restart(StopMode::Fast)?;
            node.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
        }
        oracle.wait_acks(100, LONG_ENOUGH)?;
        ensure!(cluster.leader_among(&cluster.others(node.id))?.id == leader.id, "the leader changed");

        ensure!(node.biha("SELECT biha.reset_node_error()").is_err(), "the error of a voter was reset");
        rejoin(&[])?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}
