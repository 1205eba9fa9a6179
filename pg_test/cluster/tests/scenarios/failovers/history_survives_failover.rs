//! `biha.history()` has each failover and switchover with the milliseconds of its steps, is the same on all nodes,
//! and survives further failovers and restarts.

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, failover_lines};

/// Waits until all nodes have the same events of this kind, and gives them.
fn wait_event(cluster: &Cluster, kind: &str) -> anyhow::Result<Vec<String>> {
    let tell = |node: &Node| -> anyhow::Result<Vec<String>> {
        let rows: Vec<String> = node.history()?.into_iter().flatten().flatten().collect();
        let found: Vec<String> = rows.iter().filter(|row| row.contains(kind)).cloned().collect();
        ensure!(!found.is_empty(), "node {} has {rows:?}", node.id);
        Ok(found)
    };
    wait_until(&format!("the same events {kind} everywhere"), LONG_ENOUGH, || {
        // Node 1 is asked each time: it may be the last to have the newest event in its file.
        let first = tell(cluster.node(1))?;
        for node in cluster.others(1) {
            let theirs = tell(node)?;
            ensure!(theirs == first, "node {} tells {theirs:?}, node 1 {first:?}", node.id);
        }
        Ok(first)
    })
}

#[test]
fn history_survives_failover() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        let target = cluster.others(old.id)[0];
        cluster.set_leader(old, target.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        let switchover = wait_event(cluster, "SWITCHOVER")?;
        target.kill_postmaster()?;
        cluster.wait_leader_other_than(target.id, LONG_ENOUGH)?;
        target.wait_gone(LONG_ENOUGH)?;
        target.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        let failover = wait_event(cluster, "FAILOVER")?;
        for node in cluster.nodes() {
            node.kill_all()?;
        }
        for node in cluster.nodes() {
            node.start()?;
        }
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(wait_event(cluster, "SWITCHOVER")?.starts_with(&switchover), "the switchover is forgotten");
        let after = wait_event(cluster, "FAILOVER")?;
        ensure!(failover.iter().all(|event| after.contains(event)), "{failover:?} became {after:?}");
        Ok(())
    });
}
