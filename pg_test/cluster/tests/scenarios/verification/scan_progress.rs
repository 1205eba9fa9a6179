//! A scan that takes long reports its progress, even without a terminal. A short scan reports nothing.

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::scenario::run;

use crate::common::expect_exit;

#[test]
fn a_slow_comparison_reports_its_progress() {
    run(test_name!(), Cluster::builder().nodes(2), &[], |cluster, _| {
        let leader = cluster.settle()?;
        // The table has 3.5 MB.
        leader.query("CREATE TABLE t AS SELECT generate_series(1, 100000) n")?;
        let slow = expect_exit(cluster, leader, &["verify", "--table=t", "--max-rate=256kB"], 0)?;
        ensure!(slow.contains("bihactl: comparing the data: ") && slow.contains(" of 3 MB in 1"), "{slow}");
        Ok(())
    });
}

#[test]
fn doctor_reports_the_databases_that_it_has_checked() {
    const REPORT: &str = "bihactl: node 1: checking that sessions can start: ";
    run(test_name!(), Cluster::builder().nodes(1), &[], |cluster, _| {
        let node = cluster.leader()?;
        let quick = expect_exit(cluster, node, &["doctor"], 0)?;
        ensure!(!quick.contains(REPORT), "{quick}");
        for number in 0..6 {
            node.query(&format!("CREATE DATABASE customer_{number}"))?;
        }
        // Each new worker sleeps twice for a second.
        node.set("post_auth_delay", "1")?;
        let slow = expect_exit(cluster, node, &["doctor"], 0)?;
        ensure!(slow.contains(REPORT), "{slow}");
        node.set("post_auth_delay", "0")
    });
}
