//! A node that has lost WAL which it had acknowledged says so, and the loss is reported.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use biha_core::{Lsn, WalMarks, image};

use crate::common::{LONG_ENOUGH, failover_lines, freeze_other_walsenders};

/// The warning of a node whose WAL a scenario has removed or damaged.
pub const WAL_LOST: Expected = expect(
    "XX001 WARNING:  this node has lost WAL that it had acknowledged",
    "the scenario has damaged the WAL",
);
const STATE: &str = "SELECT coalesce(max(state), 'none') FROM biha.missing_wal()";
const ROWS: &str = "SELECT count(*) FROM t WHERE n > 0";

fn builder() -> Builder {
    Cluster::builder().sync_standbys(1).setting("bgwriter_lru_maxpages", "0")
}

fn expected() -> Vec<Expected> {
    [failover_lines(), vec![WAL_LOST]].concat()
}

/// The beginning of commits that only the leader and one other node have.
struct Tail {
    segment: String,
    offset: u64,
}

impl Tail {
    /// Commits 100 rows in a new segment, and waits until all nodes have learned that `holder` has acknowledged them.
    fn write(cluster: &Cluster, leader: &Node, holder: &Node) -> Result<Tail> {
        leader.query("CREATE TABLE t (n int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        freeze_other_walsenders(leader, holder)?;
        leader.query("SELECT pg_switch_wal()")?;
        leader.query("INSERT INTO t VALUES (0)")?;
        let start = leader.value(
            "SELECT file_name || ' ' || file_offset FROM pg_walfile_name_offset(pg_current_wal_lsn())",
        )?;
        let (segment, offset) = start.split_once(' ').context("no WAL position")?;
        leader.query("INSERT INTO t SELECT generate_series(1, 100)")?;
        let end: Lsn =
            leader.value("SELECT pg_current_wal_flush_lsn()")?.parse().map_err(anyhow::Error::msg)?;
        wait_until("the marks of the acknowledged WAL", LONG_ENOUGH, || {
            // The last commit may have ended with a page, which sets no mark.
            leader.query("INSERT INTO t VALUES (0)")?;
            ensure!(marks(holder)?.flushed.is_some_and(|own| own.lsn >= end), "the holder has no mark");
            for node in cluster.servers() {
                ensure!(
                    marks(node)?.replicated.is_some_and(|wal| wal.end.lsn >= end),
                    "node {} has no mark",
                    node.id
                );
            }
            Ok(())
        })?;
        Ok(Tail { segment: segment.to_owned(), offset: offset.parse()? })
    }

    fn corrupt_in(&self, file: &Path) -> Result<()> {
        Ok(File::options().write(true).open(file)?.write_all_at(b"XXXX", self.offset + 30)?)
    }
}

pub fn marks(node: &Node) -> Result<WalMarks> {
    let state = image::decode_state(&fs::read(node.data.join("pg_biha/biha.state"))?)?;
    image::decode_marks(&state, &fs::read(node.data.join("pg_biha/biha.flushed"))?)?
        .context("the marks are outdated")
}

/// Starts the holder, and waits for its warning and for its event in the history of `witness`.
fn start_and_expect_report(holder: &Node, witness: &Node) -> Result<()> {
    holder.start()?;
    holder.wait_log(0, "WARNING:  this node has lost WAL", LONG_ENOUGH)?;
    let events = format!(
        "SELECT count(*) FROM biha.history() WHERE node_id = {} AND cause LIKE 'this node has lost WAL%'",
        holder.id
    );
    witness.wait_biha_value("the event", &events, "1", LONG_ENOUGH)
}

fn expect_wait_for_leader(cluster: &Cluster, old: &Node, survivor: &Node) -> Result<()> {
    survivor.wait_biha_value("a blocked election", STATE, "blocked", LONG_ENOUGH)?;
    old.start()?;
    let leader = cluster.settle()?;
    ensure!(leader.biha_value(STATE)? == "none", "a loss is reported");
    for node in cluster.nodes() {
        ensure!(node.value(ROWS)? == "100", "node {} lacks acknowledged rows", node.id);
    }
    Ok(())
}

#[test]
fn an_election_waits_if_the_only_other_copy_is_corrupt() {
    run(test_name!(), builder(), &expected(), |cluster, _| {
        let old = cluster.leader()?;
        let (holder, behind) = (cluster.others(old.id)[0], cluster.others(old.id)[1]);
        let tail = Tail::write(cluster, old, holder)?;
        holder.kill_all()?;
        old.kill_all()?;
        tail.corrupt_in(&holder.data.join("pg_wal").join(&tail.segment))?;
        start_and_expect_report(holder, behind)?;
        expect_wait_for_leader(cluster, old, behind)
    });
}

#[test]
fn an_election_waits_if_a_referees_copy_is_corrupt() {
    run(test_name!(), builder().nodes(2).referee_with_wal(), &expected(), |cluster, _| {
        let (old, referee) = (cluster.leader()?, cluster.referee());
        let behind = cluster.others(old.id)[0];
        let tail = Tail::write(cluster, old, referee)?;
        referee.kill_all()?;
        old.kill_all()?;
        tail.corrupt_in(&referee.data.join(format!("pg_biha/wal/{}.partial", tail.segment)))?;
        start_and_expect_report(referee, behind)?;
        expect_wait_for_leader(cluster, old, behind)
    });
}

#[test]
fn a_deleted_segment_is_reported_after_a_crash_of_all_nodes() {
    run(test_name!(), builder(), &expected(), |cluster, _| {
        let old = cluster.leader()?;
        let (holder, behind) = (cluster.others(old.id)[0], cluster.others(old.id)[1]);
        let tail = Tail::write(cluster, old, holder)?;
        [holder, behind, old].iter().try_for_each(|node| node.kill_all())?;
        fs::remove_file(holder.data.join("pg_wal").join(&tail.segment))?;
        behind.start()?;
        start_and_expect_report(holder, behind)?;
        behind.wait_biha_value("a blocked election", STATE, "blocked", LONG_ENOUGH)?;
        behind.biha("SELECT biha.accept_loss('the last leader is destroyed')")?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        ensure!(new.value(ROWS)? == "0", "the rows were not lost");
        new.wait_biha_value("the report of the loss", STATE, "discarded", LONG_ENOUGH)
    });
}

fn damage_beside_leader(name: &str, damage: fn(&Tail, &Path) -> Result<()>) {
    run(name, builder(), &expected(), |cluster, _| {
        let leader = cluster.leader()?;
        let holder = cluster.others(leader.id)[0];
        let tail = Tail::write(cluster, leader, holder)?;
        holder.kill_all()?;
        leader.thaw()?;
        damage(&tail, &holder.data.join("pg_wal").join(&tail.segment))?;
        start_and_expect_report(holder, leader)?;
        holder.wait_value("the rows", ROWS, "100", LONG_ENOUGH)?;
        ensure!(leader.biha_value(STATE)? == "none", "a loss is reported");
        Ok(())
    });
}

#[test]
fn a_corrupt_record_is_reported_and_received_again() {
    damage_beside_leader(test_name!(), Tail::corrupt_in);
}

#[test]
fn a_truncated_segment_is_reported_and_received_again() {
    damage_beside_leader(test_name!(), |tail, file| {
        Ok(File::options().write(true).open(file)?.set_len(tail.offset)?)
    });
}
