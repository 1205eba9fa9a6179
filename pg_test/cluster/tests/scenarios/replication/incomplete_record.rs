//! A node whose WAL ends at a segment boundary, in the middle of a record, gets the rest of that record or abandons it.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines};
use crate::membership::referee::{Kind, follower};

/// No page may be written after the record, because the scenario removes that WAL.
fn builder() -> Builder {
    Cluster::builder().asynchronous().setting("bgwriter_lru_maxpages", "0")
}

fn lines() -> Vec<Expected> {
    let mut lines = [failover_lines(), vec![crate::commits::lost_acknowledged_wal::WAL_LOST]].concat();
    lines.push(expect("Is a directory", "a directory stops the stream at a segment boundary"));
    lines
}

/// Writes a record of which the other data nodes receive only the first segment. Returns the name of the next segment, in whose place
/// those nodes have a directory.
fn stream_part_of_a_record(cluster: &Cluster) -> Result<String> {
    cluster.leader()?.query("CREATE TABLE t (n int); SELECT pg_switch_wal()")?;
    let leader = cluster.settle()?;
    let name = leader.value("SELECT pg_walfile_name(pg_current_wal_insert_lsn() + 16777216)")?;
    let followers = cluster.others(leader.id);
    for path in followers.iter().map(|node| node.data.join("pg_wal").join(&name)) {
        if path.exists() {
            fs::remove_file(&path)?;
        }
        fs::create_dir(path)?;
    }
    leader.query("SELECT pg_logical_emit_message(true, 'test', repeat('x', 16777216))")?;
    followers.iter().try_for_each(|node| node.wait_log(0, "Is a directory", LONG_ENOUGH))?;
    Ok(name)
}

/// Kills the leader so that the WAL of every node ends with the first part of a record, at the end of a segment.
fn crash_within_a_record(cluster: &Cluster) -> Result<&Node> {
    let (old, name) = (cluster.leader()?, stream_part_of_a_record(cluster)?);
    let next_segment = |node: &Node| node.data.join("pg_wal").join(&name);
    let followers = cluster.others(old.id);
    // A receiver that has just reconnected must not get the rest of the record.
    followers.iter().try_for_each(|node| node.freeze())?;
    old.kill_all()?;
    for node in followers {
        node.processes_titled("walreceiver")
            .iter()
            .try_for_each(|receiver| signal(receiver.pid, Signal::TERM))?;
        fs::remove_dir(next_segment(node))?;
        node.thaw()?;
    }
    fs::remove_file(next_segment(old))?;
    Ok(old)
}

#[test]
fn followers_and_the_former_leader_abandon_an_incomplete_record() {
    run(test_name!(), builder(), &lines(), |cluster, _| {
        let old = crash_within_a_record(cluster)?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("INSERT INTO t VALUES (1)")?;
        old.start()?;
        for node in cluster.others(new.id) {
            node.wait_value("the new row", "SELECT count(*) FROM t", "1", LONG_ENOUGH)?;
            let log = node.log_since(0)?;
            ensure!(!log.contains("re-cloning"), "node {} was re-cloned", node.id);
            ensure!(log.contains("abandoning the incomplete"), "node {} had no incomplete record", node.id);
        }
        Ok(())
    });
}

/// The former leader has never followed the second timeline, and fetches it as a candidate.
#[test]
fn a_candidate_abandons_an_incomplete_record() {
    run(test_name!(), builder(), &lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let voter = cluster.others(leader.id)[0];
        leader.biha(&format!("SELECT biha.set_can_be_leader({}, false)", voter.id))?;
        let old = crash_within_a_record(cluster)?;
        let second = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        second.query("INSERT INTO t VALUES (1)")?;
        voter.wait_value("the new row", "SELECT count(*) FROM t", "1", LONG_ENOUGH)?;
        second.kill_all()?;
        old.start()?;
        old.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        ensure!(old.value("SELECT count(*) FROM t")? == "1", "the row was lost");
        Ok(())
    });
}

/// The follower reports how far it has flushed, but fetches from the end of its last complete record.
#[test]
fn a_referee_keeps_the_beginning_of_a_record_that_a_follower_has_in_part() {
    let mut lines = lines();
    lines.extend(Kind::WithWal.lines());
    run(test_name!(), Kind::WithWal.cluster(), &lines, |cluster, _| {
        let (old, follower) = (cluster.leader()?, follower(cluster)?);
        let obsolete = old.value("SELECT pg_walfile_name(pg_current_wal_insert_lsn())")?;
        let obsolete = cluster.referee().data.join("pg_biha/wal").join(obsolete);
        let name = stream_part_of_a_record(cluster)?;
        old.query("INSERT INTO t VALUES (1)")?;
        let (id, flushed) = (follower.id, follower.value("SELECT pg_last_wal_receive_lsn()")?);
        let reported = format!("SELECT flush_lsn = '{flushed}' FROM biha.monitoring() WHERE id = {id}");
        cluster.referee().wait_biha_value("the follower's position", &reported, "t", LONG_ENOUGH)?;
        follower.kill_all()?;
        wait_for("the removal of old WAL", LONG_ENOUGH, || !obsolete.exists())?;
        old.kill_all()?;
        fs::remove_dir(follower.data.join("pg_wal").join(name))?;
        follower.start()?;
        follower.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        ensure!(follower.value("SELECT count(*) FROM t")? == "1", "the row was lost");
        Ok(())
    });
}
