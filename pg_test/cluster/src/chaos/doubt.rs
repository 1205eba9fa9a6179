//! The last part of a round: a disk has lost writes, a comparison has found that, and nodes keep failing. No intact copy may be overwritten,
//! and no node may forget the difference.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::chaos::timing::{LONG_TIMEOUT, SHORT_TIMEOUT};
use crate::client::query;
use crate::cluster::Cluster;
use crate::lost_writes::{damage, is_intact};
use crate::node::{Node, StopMode};
use crate::random::Random;
use crate::wait::wait_until;

const FAULTS: usize = 4;

/// Leaves the cluster healthy.
pub fn run(cluster: &Cluster, seed: u64) -> Result<()> {
    let mut random = Random::new(seed);
    let followers = cluster.others(cluster.wait_healthy(LONG_TIMEOUT)?.id);
    let damaged = followers[random.index(followers.len())];
    damage(cluster, damaged)?;
    if random.below(2) == 0 {
        wait_until("a switchover", LONG_TIMEOUT, || cluster.set_leader(cluster.leader()?, damaged.id))?;
    }
    cluster.settle()?.biha("SELECT biha.verify('{postgres}', '{invoice}')")?;
    let is_in_doubt = format!(
        "SELECT current_setting('biha.data_standings')::jsonb ->> '{}' IN ('differs', 'disputed')",
        damaged.id
    );
    let check = || {
        cluster.nodes().iter().try_for_each(|node| {
            let is_right = wait_until("the rows", LONG_TIMEOUT, || is_intact(node))?;
            ensure!(is_right || node.id == damaged.id, "the intact copy of node {} was overwritten", node.id);
            // A rewind that is interrupted ends in a re-clone, which ends the doubt.
            if !wait_until("the rows", LONG_TIMEOUT, || is_intact(damaged))? {
                node.wait_value("the doubt", &is_in_doubt, "t", LONG_TIMEOUT)?;
            }
            Ok(())
        })
    };
    check()?;
    for _ in 0..FAULTS {
        let leader = cluster.wait_leader(LONG_TIMEOUT)?;
        match random.below(4) {
            0 => cluster.nodes().iter().try_for_each(Node::kill_all)?,
            1 => cluster.nodes()[random.index(cluster.nodes().len())].stop(StopMode::Fast)?,
            _ => fail_over(cluster, leader, damaged)?,
        }
        cluster.nodes().iter().try_for_each(Node::start_if_down)?;
        cluster.wait_leader(LONG_TIMEOUT)?;
        check()?;
    }
    let leader = cluster.wait_leader(LONG_TIMEOUT)?;
    leader.biha(&format!("SELECT biha.declare_intact({})", leader.id))?;
    leader.query("DROP TABLE invoice")?;
    cluster.settle().map(drop)
}

/// Kills the leader with WAL that only it has. The rewind of an intact leader then needs every page of the table from its source.
fn fail_over(cluster: &Cluster, leader: &Node, damaged: &Node) -> Result<()> {
    // With two data nodes, nothing is streamed while the other node's rewind is postponed.
    if !leader.processes_titled("walsender").is_empty() {
        leader.freeze_walsenders()?;
    }
    // The page images of a damaged leader would reach the other nodes if it were elected again.
    let change = if leader.id == damaged.id { "" } else { "UPDATE invoice SET id = -id" };
    // A synchronous commit gets no answer.
    query(
        &leader.address,
        "postgres",
        &format!("CREATE TEMP TABLE only_here (); {change}"),
        Duration::from_secs(1),
    )
    .ok();
    leader.kill_all()?;
    // A node whose rewind is postponed has missed a term, and waits for this leader.
    cluster.wait_leader_other_than(leader.id, SHORT_TIMEOUT).ok();
    Ok(())
}
