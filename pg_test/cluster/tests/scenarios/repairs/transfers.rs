//! `bihactl status` shows how far a copy or a rewind has come.

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::provision::add_command;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, diverge, expect_exit, fault_lines};

fn await_progress(cluster: &Cluster, leader: &Node, node: &Node, activity: &str) -> Result<String> {
    wait_until(activity, LONG_ENOUGH, || {
        let status = expect_exit(cluster, leader, &["status"], 0)?;
        let row = status.lines().find(|row| row.starts_with(&format!(" {} ", node.id))).unwrap_or_default();
        let progress = row.split_once(activity).unwrap_or_default().1;
        ensure!(progress.contains(" left)"), "{status}");
        Ok(progress.to_owned())
    })
}

#[test]
fn status_shows_the_progress_of_each_transfer() {
    let builder =
        Cluster::builder().setting("biha.rewind_max_rate", "2MB").setting("biha.reclone_max_rate", "2MB");
    run(test_name!(), builder, &fault_lines(), |cluster, figures| {
        let added = cluster.next_node()?;
        let old = cluster.leader()?;
        diverge(old, 1000)?;
        old.kill_all()?;
        let leader = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.start_unawaited()?;
        figures.note("rewind", await_progress(cluster, leader, old, "rewinding: ")?);
        cluster.settle()?;

        expect_exit(cluster, leader, &["reclone", "--yes", "--id", &old.id.to_string()], 0)?;
        figures.note("re-clone", await_progress(cluster, leader, old, "re-cloning: ")?);
        cluster.settle()?;

        let mut add = Running::start(
            add_command(cluster, &added).arg("--backup-options=--max-rate=2M"),
            &cluster.directory.join("add.out"),
        )?;
        figures.note("add", await_progress(cluster, leader, &added, "copying: ")?);
        ensure!(add.0.wait()?.success(), "the node was not added");
        cluster.adopt(added)?;
        cluster.settle().map(drop)
    });
}
