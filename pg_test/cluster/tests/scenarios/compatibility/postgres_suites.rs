//! PostgreSQL's own test suites as a workload. On healthy hardware they put no node in doubt and need no operator, the nodes' dumps are
//! equal, and biha refuses nothing that PostgreSQL's tools accept.

mod crashes;
mod databases;
mod extensions;
mod operations;
mod schedulers;
pub mod suite;

use anyhow::ensure;
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::provision;
use biha_cluster_tests::scenario::run;

use crate::common::{IN_PLACE, fault_lines};
use suite::Suite;

/// The suites overload the machine, which must not cause an election.
pub fn builder() -> Builder {
    require(Need::RegressionSuites);
    let builder = Cluster::builder().heartbeat(200, 50).setting("max_prepared_transactions", "10");
    // The suites set this only in their sessions. biha refuses that, because a standby could not start with such a tablespace.
    builder.setting("allow_in_place_tablespaces", "on")
}

/// The suites provoke internal errors. Any other internal error could be biha's.
pub fn lines() -> Vec<Expected> {
    let mut lines = fault_lines();
    lines.push(IN_PLACE);
    // The runner collects a scenario's needs before it provides the suites.
    let suites =
        [Suite::regression(), Suite::isolation()].into_iter().chain(Suite::contrib().unwrap_or_default());
    for message in suites.flat_map(|suite| suite.provoked_errors().unwrap_or_default()) {
        lines.push(expect(format!(" XX000 ERROR:  {message}").leak(), "the suites expect this error"));
    }
    lines
}

fn expect_results_of_a_plain_server(name: &str, suite: Suite) {
    run(name, builder().setting("autovacuum", "on"), &lines(), |cluster, figures| {
        let plain = cluster.next_node()?;
        provision::plain_primary(cluster, &plain)?;
        let leader = cluster.settle()?;
        let schedule = suite.schedule()?;
        let mut on_plain = suite.start(cluster, &plain, &schedule)?;
        let failed_on_plain = on_plain.failed_tests()?;
        let mut on_leader = suite.start(cluster, leader, &schedule)?;
        let failed_on_leader = on_leader.failed_tests()?;
        let tests = schedule.concat().len();
        figures.note("tests", tests);
        figures.note("failed on the plain server", format!("{failed_on_plain:?}"));
        ensure!(
            20 * failed_on_plain.len() < tests,
            "the plain server is no control, because too many tests fail"
        );
        let mut different = Vec::new();
        for test in failed_on_leader {
            if on_leader.result(&test)? != on_plain.result(&test)? {
                different.push(test);
            }
        }
        ensure!(different.is_empty(), "the leader's results differ from the plain server's in {different:?}");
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
