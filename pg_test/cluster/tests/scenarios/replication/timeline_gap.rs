//! Elections that end without a promotion use up timeline numbers. Followers and restores find their way across such
//! a gap, and a node that died on the way to it starts again.
//!
//! To make promotions fail, the scenarios put a dangling link where PostgreSQL expects the file that triggers a
//! promotion. By then the elected node has written its placeholders: empty history files for the numbers of the gap.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{poll_servers, wait_until};
use rustix::process::Signal;

use crate::backups::archive::{Archive, REFUSED, base_backup, restore};
use crate::common::{LONG_ENOUGH, failover_lines, wait_process};

/// The smallest number of timeline numbers to be used up.
const BURNT: u32 = 3;
/// How long an agent hangs, which is time for some twenty attempts, and how many terms that may cost on a busy machine.
const HANGS: Duration = Duration::from_secs(10);
const FEW: u32 = 8;

fn history(directory: &Path, number: u32) -> PathBuf {
    directory.join(format!("{number:08X}.history"))
}

/// The file with which a promotion is requested from PostgreSQL.
fn trigger(node: &Node) -> PathBuf {
    node.data.join("promote")
}

/// Stops the leader, and lets these two nodes elect each other until enough numbers are used up without a promotion.
/// Gives the leader's timeline.
fn burn_numbers(leader: &Node, nodes: &[&Node]) -> Result<u32> {
    let before = leader.timeline()?;
    for node in nodes {
        symlink("nowhere/at/all", trigger(node))?;
    }
    leader.stop(StopMode::Fast)?;
    poll_servers("elections without a promotion", LONG_ENOUGH, || {
        for node in nodes {
            let term = node.own_status()?.term;
            ensure!(term >= before + BURNT, "node {} is in term {term}", node.id);
        }
        // A term begins before anybody is elected in it, and may end without a winner.
        let has_placeholder = |node: &&Node| history(&node.data.join("pg_wal"), before + 1).exists();
        ensure!(nodes.iter().any(has_placeholder), "no node has written a placeholder");
        Ok(())
    })?;
    Ok(before)
}

/// Makes a gap, and then lets `nodes[0]` be promoted. Gives the timelines before and after the gap.
pub fn make_gap(cluster: &Cluster, leader: &Node, nodes: [&Node; 2]) -> Result<(u32, u32)> {
    let before = burn_numbers(leader, &nodes)?;
    fs::remove_file(trigger(nodes[0]))?;
    wait_until("the promotion", LONG_ENOUGH, || cluster.leader_among(&nodes).map(drop))?;
    fs::remove_file(trigger(nodes[1]))?;
    let after = nodes[0].timeline()?;
    ensure!(after >= before + BURNT, "timeline {after} follows {before}: there is no gap");
    Ok((before, after))
}

/// Each number of the gap has a history file that says that nobody led, or an empty one, and the new timeline's history file
/// names its parent.
fn expect_placeholders(directory: &Path, before: u32, after: u32) -> Result<()> {
    for number in before + 1..=after {
        let path = history(directory, number);
        let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let is_placeholder = text.is_empty() || text.contains("nobody led");
        ensure!(is_placeholder == (number < after), "{} has {text:?}", path.display());
    }
    Ok(())
}

fn wait_rows(node: &Node, rows: &str) -> Result<()> {
    node.wait_value(&format!("{rows} rows on node {}", node.id), "SELECT count(*) FROM t", rows, LONG_ENOUGH)
}

fn expect_same_everywhere(cluster: &Cluster, before: u32, after: u32, rows: &str) -> Result<()> {
    cluster.wait_caught_up(LONG_ENOUGH)?;
    for node in cluster.nodes() {
        expect_placeholders(&node.data.join("pg_wal"), before, after)?;
        ensure!(node.timeline()? == after, "node {} is on another timeline", node.id);
        ensure!(node.value("SELECT count(*) FROM t")? == rows, "node {} has other rows", node.id);
    }
    Ok(())
}

#[test]
fn followers_stream_across_a_gap_of_timelines() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let cold = cluster.leader()?;
        cold.query("CREATE TABLE t AS SELECT 1 AS n")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let (winner, live) = (cluster.others(cold.id)[0], cluster.others(cold.id)[1]);
        let pid = live.postmaster();
        let (before, after) = make_gap(cluster, cold, [winner, live])?;
        figures.note("timelines", format!("{before} to {after}"));
        winner.query("INSERT INTO t VALUES (2)")?;
        wait_rows(live, "2")?;
        let started = Instant::now();
        cold.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        figures.time("the cold follower streams after", started.elapsed());
        expect_same_everywhere(cluster, before, after, "2")?;
        ensure!(live.postmaster() == pid, "the live follower was started again");
        for node in [live, cold] {
            let rewound = node.wait_log(0, "rewinding", Duration::ZERO).is_ok();
            ensure!(!rewound, "node {} was rewound, though nothing had parted", node.id);
        }
        Ok(())
    });
}

/// The leader dies while the agent of one follower hangs. The other one needs its vote, and must not take a new term for each attempt.
#[test]
fn a_hanging_agent_leaves_few_numbers_out() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let (candidate, hanging) = (cluster.others(old.id)[0], cluster.others(old.id)[1]);
        let before = old.timeline()?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let agent = wait_process(hanging, "biha agent", LONG_ENOUGH)?.pid;
        signal(agent, Signal::STOP)?;
        old.kill_postmaster()?;
        sleep(HANGS);
        signal(agent, Signal::CONT)?;
        let after = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.timeline()?;
        figures.note("timelines", format!("{before} to {after}"));
        ensure!(after <= before + FEW, "node {} has used up the numbers up to {after}", candidate.id);
        Ok(())
    });
}

/// Such a node has empty history files, and a note that it was going to be promoted. Without a newer timeline they
/// would make its next start hang.
#[test]
fn node_that_died_before_its_promotion_starts() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        old.query("CREATE TABLE t AS SELECT 1 AS n")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let others = cluster.others(old.id);
        let before = burn_numbers(old, &others)?;
        for node in &others {
            node.kill_all()?;
        }
        let left = |node: &&&Node| {
            let file = fs::metadata(history(&node.data.join("pg_wal"), before + 1));
            file.is_ok_and(|file| file.len() == 0)
        };
        let dead: Vec<(&Node, u64)> =
            others.iter().filter(left).map(|node| (*node, node.log_mark())).collect();
        ensure!(!dead.is_empty(), "no node has left a placeholder");
        let started = Instant::now();
        for node in cluster.nodes() {
            node.start()?;
        }
        for (node, mark) in dead {
            node.wait_log(mark, "removed history files of a promotion that did not happen", LONG_ENOUGH)?;
        }
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        figures.time("healthy after", started.elapsed());
        leader.query("INSERT INTO t VALUES (2)")?;
        expect_same_everywhere(cluster, before, leader.timeline()?, "2")
    });
}

/// A node whose own promotion failed follows another one across the gap, and is killed before its control file has
/// the new timeline. Then it is needed as the leader, and by now its placeholders are part of the history.
#[test]
fn node_whose_promotion_failed_can_lead_later() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        old.query("CREATE TABLE t AS SELECT 1 AS n")?;
        let (failed, third) = (cluster.others(old.id)[0], cluster.others(old.id)[1]);
        old.biha_value(&format!("SELECT biha.set_can_be_leader({}, false)", third.id))?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let before = burn_numbers(old, &[failed, third])?;
        let placeholder = history(&failed.data.join("pg_wal"), before + 1);
        ensure!(placeholder.exists(), "node {} has no placeholders", failed.id);
        old.start()?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == old.id, "a node was promoted that can't be");
        let after = old.timeline()?;
        // The third node must not have more WAL than the one that is to lead.
        third.freeze()?;
        old.query("INSERT INTO t VALUES (2)")?;
        wait_rows(failed, "2")?;
        failed.kill_all()?;
        old.kill_all()?;
        third.thaw()?;
        let started = Instant::now();
        failed.start()?;
        wait_until("the node to lead", LONG_ENOUGH, || cluster.leader_among(&[failed, third]).map(drop))?;
        figures.time("leads after", started.elapsed());
        ensure!(failed.timeline()? > after, "timeline {after} again");
        ensure!(failed.value("SELECT count(*) FROM t")? == "2", "a row is lost");
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// PostgreSQL without biha restores a base backup from before the gap to the latest timeline in the archive, and has
/// the rows that were written after the gap. For one number of the gap the archive has another file already, and refuses a
/// second one. That holds nothing up.
#[test]
fn archive_leads_across_a_gap_of_timelines() {
    let archive = Archive::make().expect("the archive's directory");
    let mut expected = failover_lines();
    expected.extend(REFUSED);
    run(test_name!(), archive.of(Cluster::builder()), &expected, |cluster, figures| {
        let old = cluster.leader()?;
        old.query("CREATE TABLE t AS SELECT 1 AS n")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let backup = base_backup(cluster, old)?;
        let other = history(archive.path(), old.timeline()? + 1);
        fs::write(&other, "# a leader that nobody followed: nobody led\n")?;
        let others = cluster.others(old.id);
        let (before, after) = make_gap(cluster, old, [others[0], others[1]])?;
        old.start()?;
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        leader.query("INSERT INTO t SELECT n FROM generate_series(2, 1000) n")?;
        let last = leader.value("SELECT pg_walfile_name(pg_switch_wal())")?;
        archive.wait_for(&last)?;
        expect_placeholders(archive.path(), before, after)?;
        let (rows, timeline) = restore(leader, &backup, archive.path())?;
        figures.note("timelines", format!("{before} to {after}, restored {timeline}"));
        ensure!(rows == "1000", "{rows} rows of 1000 were restored");
        ensure!(timeline == after + 1, "the restored server opened timeline {timeline}, after {after}");
        Ok(())
    });
}
