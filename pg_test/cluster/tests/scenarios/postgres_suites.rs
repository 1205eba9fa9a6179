//! PostgreSQL's own test suites as a workload. On healthy hardware they put no node in doubt and need no operator, the nodes' dumps are
//! equal, and biha refuses nothing that PostgreSQL's tools accept.

mod crashes;
mod databases;
mod operations;
mod suite;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::provision;
use biha_cluster_tests::scenario::run;

use crate::common::{IN_PLACE, fault_lines};
use suite::Suite;

/// The suites overload the machine, which must not cause an election.
fn builder() -> Builder {
    require(Need::RegressionSuites);
    let builder = Cluster::builder().heartbeat(200, 50).setting("max_prepared_transactions", "10");
    // The suites set this only in their sessions. biha refuses that, because a standby could not start with such a tablespace.
    builder.setting("allow_in_place_tablespaces", "on")
}

fn lines() -> Vec<Expected> {
    let provoked = [
        expect("client backend XX000 ERROR:  *", "the suites provoke internal errors"),
        expect("parallel worker XX000 ERROR:  *", "the suites provoke internal errors"),
        IN_PLACE,
    ];
    [fault_lines().as_slice(), &provoked].concat()
}

fn failed_tests(cluster: &Cluster, node: &Node, suite: &Suite) -> Result<BTreeSet<String>> {
    suite.start(cluster, node, &suite.schedule()?)?.failed_tests()
}

fn expect_results_of_a_plain_server(name: &str, suite: Suite) {
    run(name, builder().setting("autovacuum", "on"), &lines(), |cluster, figures| {
        let plain = cluster.next_node()?;
        provision::plain_primary(cluster, &plain)?;
        let leader = cluster.settle()?;
        let on_plain = failed_tests(cluster, &plain, &suite)?;
        let on_leader = failed_tests(cluster, leader, &suite)?;
        let tests = suite.schedule()?.concat().len();
        figures.note("tests", tests);
        figures.note("failed on the plain server", format!("{on_plain:?}"));
        ensure!(20 * on_plain.len() < tests, "the plain server is no control, because too many tests fail");
        let only_on_leader: Vec<&String> = on_leader.difference(&on_plain).collect();
        ensure!(only_on_leader.is_empty(), "these tests fail only on the leader: {only_on_leader:?}");
        databases::expect_healthy(cluster, "the suite").map(drop)
    });
}

#[test]
fn the_regression_suite_gives_the_results_of_a_plain_server() {
    expect_results_of_a_plain_server(test_name!(), Suite::regression().with_initial_superuser());
}

#[test]
fn the_isolation_suite_gives_the_results_of_a_plain_server() {
    expect_results_of_a_plain_server(test_name!(), Suite::isolation().with_initial_superuser());
}
