//! `biha.fence_command` decides whether a node takes the place of a lost leader, and has no part in a switchover.

use std::fs;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines, wait_recorded};

/// Succeeds once the node has a file, and leaves a line for each run that did.
const COMMAND: &str = "test -e biha-test-may-lead && echo %l %h:%p by %n >>biha-test-fenced";

fn fenced(node: &Node) -> Option<String> {
    fs::read_to_string(node.data.join("biha-test-fenced")).ok()
}

fn allow(node: &Node) -> Result<()> {
    fs::write(node.data.join("biha-test-may-lead"), "").context("cannot write into the data directory")
}

#[test]
fn a_lost_leader_is_replaced_once_it_is_fenced() {
    let mut expected = failover_lines();
    expected.push(expect("biha.fence_command", "commands that fail"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        for node in cluster.nodes() {
            node.set("biha.fence_command", COMMAND)?;
        }
        // A leader that hands over needs no fence.
        let first = cluster.leader()?;
        let old = cluster.others(first.id)[0];
        cluster.set_leader(first, old.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(cluster.nodes().iter().all(|node| fenced(node).is_none()), "a switchover ran the command");

        // While the command fails nobody leads, and the log and the history say why.
        let others = cluster.others(old.id);
        let marks: Vec<_> = others.iter().map(|node| (node, node.log_mark())).collect();
        old.freeze()?;
        for (node, mark) in marks {
            node.wait_log(mark, "biha.fence_command failed with exit code 1", LONG_ENOUGH)?;
            node.wait_log(mark, "the promotion failed: biha.fence_command failed", LONG_ENOUGH)?;
        }
        ensure!(cluster.leader_among(&others).is_err(), "a node leads that could not fence");

        for node in &others {
            allow(node)?;
        }
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let run = fenced(new).context("the new leader has not run the command")?;
        let (host, port) = (&old.address.host, old.address.port);
        ensure!(run == format!("{} {host}:{port} by {}\n", old.id, new.id), "it was run with {run:?}");
        wait_recorded(new, &format!("biha.fence_command against node {} succeeded", old.id))?;
        wait_recorded(new, &format!("biha.fence_command against node {} failed with exit code 1", old.id))?;
        figures.note("the command's line", run.trim_end());
        old.thaw()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        Ok(())
    });
}
