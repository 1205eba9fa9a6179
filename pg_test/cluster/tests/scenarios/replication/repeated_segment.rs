//! After a change of leader, a follower does not receive the beginning of the current segment again, and has the leader's file anyway.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};

use anyhow::{Result, bail, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines, freeze_other_walsenders, wait_process};

const FILLED_BYTES: u64 = 10_000_000;

fn write_wal(leader: &Node, bytes: u64) -> Result<()> {
    leader.query(&format!("SELECT pg_logical_emit_message(true, '', repeat('x', {bytes}))")).map(drop)
}

fn fill_segment(cluster: &Cluster, leader: &Node) -> Result<()> {
    leader.query("SELECT pg_switch_wal()")?;
    write_wal(leader, FILLED_BYTES)?;
    cluster.wait_caught_up(LONG_ENOUGH)
}

/// Completes the current segment, compares both copies, and returns its name.
fn compare_segment(leader: &Node, follower: &Node) -> Result<String> {
    let file = leader.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
    write_wal(leader, 1)?;
    let content = format!("SELECT md5(pg_read_binary_file('pg_wal/{file}'))");
    ensure!(follower.value(&content)? == leader.value(&content)?, "the copies of {file} differ");
    Ok(file)
}

#[test]
fn a_follower_keeps_the_beginning_of_the_segment() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        fill_segment(cluster, old)?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("CREATE TABLE t ()")?;
        let follower = cluster.node(5 - new.id);
        // WAL is the only thing that a sender reads in large amounts.
        let sender = wait_process(new, "walsender", LONG_ENOUGH)?;
        let statistics = fs::read_to_string(format!("/proc/{}/io", sender.pid))?;
        let read: u64 =
            statistics.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap_or_default().parse()?;
        figures.note("bytes read by the sender", read);
        ensure!(read < FILLED_BYTES / 2, "the sender has read {read} bytes");
        compare_segment(new, follower)?;
        old.start()?;
        cluster.settle().map(drop)
    });
}

#[test]
fn a_copy_from_the_time_of_the_promotion_gets_the_wal_that_arrives_later() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        let [new, follower] = cluster.others(old.id)[..] else { bail!("the cluster must have three nodes") };
        fill_segment(cluster, old)?;
        freeze_other_walsenders(old, new)?;
        write_wal(old, FILLED_BYTES / 10)?;
        let promotion = PausePoint::arm(new, "promotion")?;
        old.kill_all()?;
        let agent = promotion.reached()?;
        let copy = follower.data.join("pg_wal/xlogtemp.biha_receiver");
        wait_for("the follower's copy", LONG_ENOUGH, || copy.exists())?;
        // The link keeps the file's inode number from being reused.
        let link = cluster.directory.join("copy");
        fs::hard_link(&copy, &link)?;
        process::signal(agent, Signal::CONT)?;
        new.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        let segment = follower.data.join("pg_wal").join(compare_segment(new, follower)?);
        ensure!(segment.metadata()?.ino() == link.metadata()?.ino(), "the follower has not used its copy");
        old.start()?;
        cluster.settle().map(drop)
    });
}

/// PostgreSQL's reader notices the damage only at the record's end, which is on the last page.
#[test]
fn a_damaged_long_record_is_not_copied_to_the_new_timeline() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        let [new, follower] = cluster.others(old.id)[..] else { bail!("the cluster must have three nodes") };
        old.biha(&format!("SELECT biha.set_can_be_leader({}, false)", follower.id))?;
        fill_segment(cluster, cluster.settle()?)?;
        let end = old.value("SELECT pg_current_wal_flush_lsn()")?;
        let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        follower.wait_value("the replay of the record", &has_replayed, "t", LONG_ENOUGH)?;
        let name = old.value(&format!("SELECT pg_walfile_name('{end}')"))?;
        let file = fs::File::options().write(true).open(follower.data.join("pg_wal").join(name))?;
        file.write_all_at(b"damage", FILLED_BYTES / 2)?;

        old.kill_all()?;
        new.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        compare_segment(new, follower)?;
        old.start()?;
        cluster.settle().map(drop)
    });
}
