//! A follower is promoted only with all WAL that it has received, however far its replay is behind.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::run;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines, wait_received};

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
        let mut segments = Vec::new();
        for _ in 0..3 {
            segments.push(old.value("SELECT pg_walfile_name(pg_switch_wal())")?);
            old.query("INSERT INTO t VALUES (0)")?;
        }
        followers.iter().try_for_each(|node| wait_received(node, old))?;
        // Only the damaged node receives the last row.
        let sender = old.value(&format!(
            "SELECT pid FROM pg_stat_replication WHERE application_name = 'biha_node_{}'",
            intact.id
        ))?;
        signal(sender.parse()?, Signal::STOP)?;
        old.query("INSERT INTO t VALUES (0)")?;
        wait_received(damaged, old)?;
        fs::remove_file(damaged.data.join("pg_wal").join(&segments[1]))?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let rows = new.value(COUNT)?;
        ensure!(rows == "30004", "the new leader has {rows} rows");
        damaged.wait_log(0, "the promotion failed: could not read the WAL", LONG_ENOUGH)?;
        // The node receives the segment again, and its delay is back in effect.
        wait_delayed(damaged)?;
        damaged.set("recovery_min_apply_delay", "0")?;
        damaged.wait_value("all rows", COUNT, "30004", LONG_ENOUGH)
    });
}
