//! A cluster that is stopped or killed as a whole can be started in any order, has a leader again by itself, and has
//! lost nothing once all nodes are back, unless a failover began in between.

use anyhow::Result;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::verdict::Verdict;

use crate::common::{LONG_ENOUGH, expect_no_loss, failover_lines};

/// Stops all nodes in one order under load, and starts them in another.
fn cycle(
    cluster: &Cluster,
    stop: impl Fn(&Node) -> Result<()>,
    stop_order: [usize; 3],
    start_order: [usize; 3],
) -> Result<Verdict> {
    cluster.wait_healthy(LONG_ENOUGH)?;
    let oracle = Oracle::start(cluster, Load::default())?;
    oracle.wait_acks(100, LONG_ENOUGH)?;
    let nodes = cluster.nodes();
    let stopped: Result<()> = stop_order.iter().try_for_each(|index| stop(&nodes[*index]));
    let record = oracle.stop()?;
    stopped?;
    start_order.iter().try_for_each(|index| nodes[*index].start())?;
    judge(cluster, &record)
}

#[test]
fn whole_cluster_stopped_and_started_in_any_order() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let fast = |node: &Node| node.stop(StopMode::Fast);
        cycle(cluster, fast, [0, 1, 2], [0, 1, 2])?.expect_nothing_lost()?;
        cycle(cluster, fast, [2, 0, 1], [2, 1, 0])?.expect_nothing_lost()?;
        cycle(cluster, fast, [1, 2, 0], [1, 0, 2])?.expect_nothing_lost()
    });
}

#[test]
fn whole_cluster_killed_and_started_in_any_order() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?.id;
        let first = usize::try_from(leader)? - 1;
        let (second, third) = ((first + 1) % 3, (first + 2) % 3);
        // The followers are killed first: the leader may have rows that they lack, and must win the election when it
        // is back.
        cycle(cluster, Node::kill_all, [second, third, first], [first, second, third])?
            .expect_nothing_lost()?;
        // Here the others may have elected a leader before they are killed, too.
        expect_no_loss(&cycle(cluster, Node::kill_all, [0, 1, 2], [2, 1, 0])?)?;
        expect_no_loss(&cycle(cluster, Node::kill_all, [1, 0, 2], [1, 2, 0])?)
    });
}
