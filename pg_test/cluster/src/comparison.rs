//! The comparison of the nodes' data with `biha.verify()`, with which every test ends that has repaired a node.

use anyhow::{Context, Result, ensure};

use crate::client::Rows;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::release::has_loaded_current;
use crate::wait::{LONG_ENOUGH, poll_servers};

/// What a node logs when it is rewound, trimmed or re-cloned. Unlike its history, its log outlives a re-clone.
const REPAIRS: [&str; 3] = ["rewinding before the restart", "discarded the WAL after", "re-cloning from "];
/// `max_lag` in seconds if a running node cannot catch up. The other nodes have caught up before the comparison begins.
const SHORT_LAG: u64 = 3;
/// Whether the scenario holds the replay of a standby.
const IS_HELD: &str = "SELECT CASE WHEN pg_is_in_recovery()
    THEN pg_is_wal_replay_paused() OR current_setting('recovery_min_apply_delay') <> '0' ELSE false END";

/// The number of repairs that a node has begun since this mark of its log.
pub fn repairs_since(node: &Node, mark: u64) -> Result<usize> {
    let log = node.log_since(mark)?;
    Ok(REPAIRS.iter().map(|line| log.matches(line).count()).sum())
}

/// The number of repairs that the present nodes have begun.
pub fn repairs(cluster: &Cluster) -> Result<usize> {
    cluster.nodes().iter().map(|node| repairs_since(node, 0)).sum()
}

/// Waits for the verification of all repairs, and compares all databases. Fails on a difference, and if a node was not compared.
///
/// Nodes that are down, removed, in NODE_ERROR, delayed, paused or of an older release are exempt. Returns the number of equal
/// blocks, which is 0 only if the exemptions leave nothing to compare.
pub fn expect_same_data(cluster: &Cluster) -> Result<u64> {
    let ready =
        poll_servers("the nodes to be ready for a comparison", LONG_ENOUGH, || participants(cluster))?;
    let Some((leader, followers)) = ready else { return Ok(0) };
    let end = leader.biha_value("SELECT pg_current_wal_flush_lsn()")?;
    let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
    for node in &followers {
        node.wait_biha_value("the replay before a comparison", &replayed, "t", LONG_ENOUGH)?;
    }
    let running = cluster.nodes().iter().filter(|node| node.postmaster().is_some()).count();
    let max_lag = if running > followers.len() + 1 { SHORT_LAG } else { LONG_ENOUGH.as_secs() / 2 };
    let rows = leader.biha(&format!(
        "SET statement_timeout = 0;
         SELECT result, node, kind, count, v::text FROM biha.verify(max_lag => '{max_lag} s') v"
    ))?;
    equal_blocks(&rows, &followers.iter().map(|node| node.id).collect::<Vec<_>>())
}

/// The leader and the followers that must be compared with it, if there are any. An error is a reason to wait.
fn participants(cluster: &Cluster) -> Result<Option<(&Node, Vec<&Node>)>> {
    let running = cluster.nodes().iter().filter(|node| node.postmaster().is_some());
    let states: Vec<_> = running.map(|node| (node, node.own_status().map(|own| own.state))).collect();
    let in_state = |prefix: &'static str| {
        states.iter().filter(move |(_, state)| state.as_ref().is_ok_and(|state| state.starts_with(prefix)))
    };
    if states.len() - in_state("NODE_ERROR").count() < 2 {
        return Ok(None);
    }
    let leader = in_state("LEADER_").next().context("no node leads")?.0;
    let is_older = |node: &Node| anyhow::Ok(cluster.builder.release.is_some() && !has_loaded_current(node)?);
    let lacks_function = "SELECT to_regproc('biha.verify') IS NULL";
    if cluster.builder.release.is_some() && (is_older(leader)? || leader.biha_value(lacks_function)? == "t") {
        return Ok(None);
    }
    let members = leader.status()?;
    let mut followers = Vec::new();
    for (node, state) in states {
        if node.id == leader.id || is_older(node)? || members.iter().all(|member| member.id != node.id) {
            continue;
        }
        let state = state?;
        if state != "NODE_ERROR" && node.biha_value(IS_HELD)? == "f" {
            ensure!(state == "FOLLOWER", "node {} is in state {state}", node.id);
            ensure!(node.timeline()? == leader.timeline()?, "node {} is on another timeline", node.id);
            followers.push(node);
        }
    }
    if followers.is_empty() {
        return Ok(None);
    }
    for node in followers.iter().chain([&leader]) {
        let is_pending = node.biha_value("SELECT state FROM biha.repair_verification()")? == "pending";
        let is_held = node.data.join("pg_biha/fault.hold-verification").exists();
        ensure!(!is_pending || is_held, "node {} has not verified its repair yet", node.id);
    }
    Ok(Some((leader, followers)))
}

/// Judges rows of result, node, kind, count and the whole row as text.
fn equal_blocks(rows: &Rows, followers: &[u32]) -> Result<u64> {
    let rows: Vec<Vec<&str>> = rows
        .iter()
        .map(|row| row.iter().map(|field| field.as_deref().unwrap_or_default()).collect())
        .collect();
    let listed = |result| {
        rows.iter().filter(|row| row[0] == result).take(20).map(|row| row[4]).collect::<Vec<_>>().join("\n  ")
    };
    ensure!(
        rows.iter().all(|row| row[0] != "different"),
        "the nodes' data differs:\n  {}",
        listed("different")
    );
    let mut total = 0;
    for id in followers.iter().map(u32::to_string) {
        let find = |result, kind| rows.iter().find(|row| row[..3] == [result, id.as_str(), kind]);
        let equal: u64 = find("equal", "block").map_or(Ok(0), |row| row[3].parse())?;
        let is_compared = equal > 0 && find("not compared", "node").is_none();
        ensure!(is_compared, "node {id} was not compared:\n  {}", listed("not compared"));
        total += equal;
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_fails_and_so_does_a_node_that_was_not_compared() {
        let judge = |lines: &[&str], followers: &[u32]| {
            let row = |line: &&str| line.split(',').map(|field| Some(field.to_owned())).collect();
            equal_blocks(&lines.iter().map(row).collect(), followers).ok()
        };
        let equal = "equal,2,block,7,";
        assert_eq!(judge(&[equal, "not compared,3,node,1,"], &[2]), Some(7));
        assert_eq!(judge(&[equal], &[2, 3]), None);
        assert_eq!(judge(&[equal, "not compared,2,node,1,"], &[2]), None);
        assert_eq!(judge(&[equal, "different,,block,1,"], &[2]), None);
    }
}
