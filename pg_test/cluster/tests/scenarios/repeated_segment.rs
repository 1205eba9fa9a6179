//! After a change of leader, a follower does not receive the beginning of the current segment again, and has the leader's file anyway.

use std::fs;

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines, wait_process};

const FILLED_BYTES: u64 = 10_000_000;

#[test]
fn a_follower_keeps_the_beginning_of_the_segment() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        old.query("SELECT pg_switch_wal()")?;
        old.query(&format!("SELECT pg_logical_emit_message(true, '', repeat('x', {FILLED_BYTES}))"))?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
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

        let file = new.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
        new.query("DROP TABLE t")?;
        let content = format!("SELECT md5(pg_read_binary_file('pg_wal/{file}'))");
        ensure!(follower.value(&content)? == new.value(&content)?, "the copies of {file} differ");
        old.start()?;
        cluster.settle().map(drop)
    });
}
