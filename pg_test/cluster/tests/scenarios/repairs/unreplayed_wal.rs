//! A follower is promoted only with all WAL that it has received, however far its replay is behind. Nor does replay lag keep a
//! follower from serving the next leader as a synchronous standby.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines, freeze_other_walsenders, wait_process, wait_received};

const COUNT: &str = "SELECT count(*) FROM t";

fn wait_delayed(node: &Node) -> Result<()> {
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'RecoveryApplyDelay'";
    node.wait_value("the delay of the replay", waits, "1", LONG_ENOUGH)
}

/// Stops a follower's replay before the first of 30,000 rows, whose WAL is more than recovery reads ahead.
fn delay_replay(cluster: &Cluster, delayed: &Node) -> Result<()> {
    let leader = cluster.leader()?;
    leader.query("SELECT pg_switch_wal()")?;
    leader.query("CREATE TABLE t (n int)")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    delayed.set("recovery_min_apply_delay", "1h")?;
    delayed.wait_value("the setting", "SHOW recovery_min_apply_delay", "1h", LONG_ENOUGH)?;
    leader.query("INSERT INTO t VALUES (1)")?;
    wait_delayed(delayed)?;
    leader.query("INSERT INTO t SELECT generate_series(2, 30000)")?;
    wait_received(delayed, leader)
}

/// Completes three segments, inserts a row after each, and waits until the followers have them. Returns the names of the segments.
fn write_segments(leader: &Node, followers: &[&Node]) -> Result<Vec<String>> {
    let mut segments = Vec::new();
    for _ in 0..3 {
        segments.push(leader.value("SELECT pg_walfile_name(pg_switch_wal())")?);
        leader.query("INSERT INTO t VALUES (0)")?;
    }
    followers.iter().try_for_each(|node| wait_received(node, leader))?;
    Ok(segments)
}

/// Overwrites a part of the first record of a segment.
fn corrupt(node: &Node, segment: &str) -> Result<()> {
    let file = File::options().write(true).open(node.data.join("pg_wal").join(segment))?;
    Ok(file.write_all_at(&[0xFF; 16], 64)?)
}

#[test]
fn a_promotion_includes_a_timeline_that_replay_has_not_reached() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let first = cluster.leader()?;
        let followers = cluster.others(first.id);
        let (second, delayed) = (followers[0], followers[1]);
        delay_replay(cluster, delayed)?;
        // From now on the startup process reads from pg_wal, and does not learn of the next timeline.
        delayed.restart(StopMode::Fast)?;
        wait_received(delayed, first)?;
        cluster.set_leader(first, second.id)?;
        second.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        second.query("INSERT INTO t VALUES (0)")?;
        wait_received(first, second)?;
        wait_received(delayed, second)?;
        cluster.set_leader(second, delayed.id)?;
        delayed.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        let rows = delayed.value(COUNT)?;
        ensure!(rows == "30001", "the new leader has {rows} rows");
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

#[test]
fn a_follower_with_a_gap_in_its_unreplayed_wal_is_not_promoted() {
    run(test_name!(), Cluster::builder().setting("wal_keep_size", "1GB"), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        let followers = cluster.others(old.id);
        let (intact, damaged) = (followers[0], followers[1]);
        delay_replay(cluster, damaged)?;
        let segments = write_segments(old, &followers)?;
        // Only the damaged node receives the last row.
        freeze_other_walsenders(old, damaged)?;
        old.query("INSERT INTO t VALUES (0)")?;
        wait_received(damaged, old)?;
        fs::remove_file(damaged.data.join("pg_wal").join(&segments[1]))?;
        // The other follower has replayed the segment, but cannot supply it at first.
        intact.wait_value("the replay", COUNT, "30003", LONG_ENOUGH)?;
        let (copy, hidden) = (intact.data.join("pg_wal").join(&segments[1]), intact.data.join("hidden"));
        fs::rename(&copy, &hidden)?;
        old.kill_all()?;
        damaged.wait_log(0, "the promotion failed: could not read the WAL", LONG_ENOUGH)?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let rows = new.value(COUNT)?;
        ensure!(rows == "30004", "the new leader has {rows} rows");
        fs::rename(&hidden, &copy)?;
        // The node receives the segment again, and its delay is back in effect.
        wait_delayed(damaged)?;
        damaged.set("recovery_min_apply_delay", "0")?;
        damaged.wait_value("all rows", COUNT, "30004", LONG_ENOUGH)
    });
}

#[test]
fn a_delayed_follower_is_the_only_standby_of_the_next_leader() {
    run(test_name!(), Cluster::builder().sync_standbys(1), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        let delayed = cluster.others(old.id)[0];
        old.biha(&format!("SELECT biha.set_can_be_leader({}, false)", delayed.id))?;
        delay_replay(cluster, delayed)?;
        write_segments(old, &cluster.others(old.id))?;
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.query("INSERT INTO t VALUES (0)")?;
        ensure!(delayed.value(COUNT)? == "0", "the delay was lost");
        delayed.set("recovery_min_apply_delay", "0")?;
        delayed.wait_value("all rows", COUNT, "30004", LONG_ENOUGH)
    });
}

/// The node with the intact copy may not lead, so the elected node must repair its own WAL.
#[test]
fn an_elected_node_replaces_corrupt_wal_with_that_of_another_member() {
    run(test_name!(), Cluster::builder().setting("wal_keep_size", "1GB"), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        let followers = cluster.others(old.id);
        let (intact, damaged) = (followers[0], followers[1]);
        old.biha(&format!("SELECT biha.set_can_be_leader({}, false)", intact.id))?;
        delay_replay(cluster, damaged)?;
        corrupt(damaged, &write_segments(old, &followers)?[1])?;
        old.kill_all()?;
        let rows = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.value(COUNT)?;
        ensure!(rows == "30003", "the new leader has {rows} rows");
        Ok(())
    });
}

/// No intact copy is left, so the operator gives up the damaged node, as docs/recover/troubleshooting.md says.
#[test]
fn a_node_that_has_fetched_corrupt_wal_can_lead_with_the_valid_part() {
    let mut lines = failover_lines();
    lines.push(expect("WARNING:  commits that only node * had are lost", "the quorum is forced"));
    run(test_name!(), Cluster::builder().setting("wal_keep_size", "1GB"), &lines, |cluster, _| {
        let old = cluster.leader()?;
        let followers = cluster.others(old.id);
        let (behind, damaged) = (followers[0], followers[1]);
        delay_replay(cluster, damaged)?;
        // Otherwise replay could reach the corrupt record during the fetch, and end the stream there.
        wait_received(behind, old)?;
        behind.query("SELECT pg_wal_replay_pause()")?;
        freeze_other_walsenders(old, damaged)?;
        corrupt(damaged, &write_segments(old, &[damaged])?[1])?;
        old.kill_all()?;
        behind.wait_log(0, "the fetched WAL is corrupt", LONG_ENOUGH)?;
        damaged.stop(StopMode::Fast)?;
        let force = format!("SELECT biha.force_quorum(ARRAY[{}], 'corrupt WAL')", behind.id);
        let is_online = format!("SELECT online FROM biha.status_v WHERE id = {}", damaged.id);
        behind.wait_biha_value("the damaged node to be offline", &is_online, "f", LONG_ENOUGH)?;
        behind.biha(&force)?;
        behind.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        let rows = behind.value(COUNT)?;
        ensure!(rows == "30000", "the new leader has {rows} rows");
        Ok(())
    });
}

/// The startup process does not know the timeline that the agent streams.
#[test]
fn a_delayed_follower_passes_a_fork_at_a_segment_boundary() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        let followers = cluster.others(old.id);
        let delayed = followers[0];
        old.biha(&format!("SELECT biha.set_can_be_leader({}, false)", delayed.id))?;
        delay_replay(cluster, delayed)?;
        process::stop(wait_process(old, "background writer", LONG_ENOUGH)?.pid)?;
        old.query("SELECT pg_switch_wal()")?;
        followers.iter().try_for_each(|node| wait_received(node, old))?;
        delayed.stop(StopMode::Fast)?;
        old.kill_all()?;
        old.start()?;
        let new = cluster.wait_leader(LONG_ENOUGH)?;
        delayed.start()?;
        wait_received(delayed, new)?;
        // On a busy cluster, WAL arrives before the agent notices that replay has reached the end of the old timeline.
        let agent = wait_process(delayed, "biha agent", LONG_ENOUGH)?.pid;
        let has_passed = format!(
            "SELECT pg_last_wal_replay_lsn() > '{}'",
            new.value("SELECT pg_current_wal_flush_lsn()")?
        );
        process::stop(agent)?;
        delayed.set("recovery_min_apply_delay", "0")?;
        wait_until("replay to pass the fork", LONG_ENOUGH, || {
            new.query("INSERT INTO t VALUES (0)")?;
            ensure!(delayed.value(&has_passed)? == "t", "not yet");
            Ok(())
        })?;
        process::signal(agent, Signal::CONT)?;
        delayed.wait_value("all rows", COUNT, &new.value(COUNT)?, LONG_ENOUGH)
    });
}
