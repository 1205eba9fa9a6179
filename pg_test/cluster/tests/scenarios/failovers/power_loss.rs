//! Nodes that lose their power, and with it everything that they had not synced, start again by themselves, also
//! right after a change of leader has rewritten their settings.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::wait_until;

use crate::commits::lost_acknowledged_wal::WAL_LOST;
use crate::common::{LONG_ENOUGH, failover_lines};

/// Number of repetitions. What is on a disk when the power goes depends on milliseconds.
const TIMES: usize = 3;
/// Number of spare files that a node has for its settings.
const SPARES: usize = 16;

fn expected() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect("ERROR:  cannot execute*in a read-only transaction", "the leader has changed"));
    lines
}

/// The inodes of the spare files for a node's settings. Their blocks are on disk already, unlike those of a new file.
fn spares(node: &Node) -> Result<Vec<u64>> {
    wait_until(&format!("spare files of node {}", node.id), LONG_ENOUGH, || {
        (1..=SPARES).map(|number| spare(node, number)).collect()
    })
}

fn spare(node: &Node, number: usize) -> Result<u64> {
    let path = node.data.join(format!("pg_biha/server.conf.spare{number}"));
    Ok(fs::metadata(&path).with_context(|| path.display().to_string())?.ino())
}

/// Both followers lose their power as soon as the new leader takes writes. By then they have rewritten their settings
/// twice.
fn lose_followers(cluster: &Cluster, leader: u32) -> Result<()> {
    let followers = cluster.others(leader);
    followers.iter().try_for_each(|node| node.kill_all())?;
    followers.iter().try_for_each(|node| cluster.disk(node.id)?.lose_power())?;
    for node in followers {
        cluster.disk(node.id)?.mend()?;
        let file = node.data.join("pg_biha/server.conf");
        let settings = fs::read(&file).with_context(|| file.display().to_string())?;
        ensure!(!settings.contains(&0), "{} holds zero bytes: no server starts with it", file.display());
        node.start()?;
    }
    Ok(())
}

#[test]
fn power_loss_of_followers_after_a_change_of_leader() {
    let name = test_name!();
    require(Need::Network);
    run(name, Cluster::builder().sync_standbys(1).disks(), &expected(), |cluster, figures| {
        let oracle = Oracle::start(cluster, Load::default())?;
        let started = Instant::now();
        for _ in 0..TIMES {
            let leader = cluster.wait_healthy(LONG_ENOUGH)?;
            let target = cluster.others(leader.id)[0];
            let third = cluster.others(leader.id)[1];
            let mut known = spares(third)?;
            cluster.set_leader(target, target.id)?;
            // The old leader's vote is enough, so the third node may change its settings later. During a slow promotion it renews its spares.
            wait_until("the new leader, and the settings to be in a spare file", LONG_ENOUGH, || {
                known.extend((1..=SPARES).flat_map(|number| spare(third, number)));
                ensure!(target.own_status()?.state == "LEADER_RW", "node {} does not lead", target.id);
                let settings = fs::metadata(third.data.join("pg_biha/server.conf"))?.ino();
                ensure!(known.contains(&settings), "the settings of node {} are in a new file", third.id);
                Ok(())
            })?;
            lose_followers(cluster, target.id)?;
        }
        cluster.wait_healthy(LONG_ENOUGH)?;
        oracle.wait_acks(50, LONG_ENOUGH)?;
        figures.note("losses", 2 * TIMES);
        figures.time("all of them", started.elapsed());
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}

/// A power loss between the first received byte of a new timeline and its first flush leaves WAL segments that hold
/// only zero bytes.
#[test]
fn power_loss_before_the_first_flush_of_a_timeline() {
    let name = test_name!();
    run(name, Cluster::builder(), &[expected(), vec![WAL_LOST]].concat(), |cluster, figures| {
        let leader = cluster.leader()?;
        let (target, victim) = (cluster.others(leader.id)[0], cluster.others(leader.id)[1]);
        cluster.set_leader(target, target.id)?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        victim.kill_all()?;
        let timeline = format!("{:08X}", target.timeline()?);
        let mut emptied = 0;
        for entry in fs::read_dir(victim.data.join("pg_wal"))? {
            let path = entry?.path();
            let is_segment = |name: &str| name.starts_with(&timeline) && name.len() == 24;
            if path.file_name().and_then(|name| name.to_str()).is_some_and(is_segment) {
                let length = usize::try_from(fs::metadata(&path)?.len())?;
                fs::write(&path, vec![0; length])?;
                emptied += 1;
            }
        }
        ensure!(emptied > 0, "node {} has received nothing of timeline {timeline}", victim.id);
        let mark = victim.log_mark();
        let started = Instant::now();
        victim.start()?;
        victim.wait_log(mark, "removed WAL segments that were never flushed", LONG_ENOUGH)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        figures.time("healthy after", started.elapsed());
        Ok(())
    });
}
