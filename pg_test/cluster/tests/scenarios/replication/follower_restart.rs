//! A follower that is restarted, stopped or killed does not disturb the leader, and streams again afterwards.

use std::time::{Duration, Instant};

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::{judges_times, wait_until};

use crate::common::{LONG_ENOUGH, failover_lines};

#[test]
fn follower_restart_disturbs_nobody() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let leader = cluster.leader()?;
        let before = leader.own_status()?;
        let follower = cluster.others(leader.id)[0];
        let oracle = Oracle::start(cluster, Load::default())?;
        let from = Instant::now();
        for mode in [StopMode::Fast, StopMode::Smart, StopMode::Immediate] {
            follower.restart(mode)?;
            cluster.wait_healthy(LONG_ENOUGH)?;
        }
        follower.kill_all()?;
        follower.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(leader.own_status()? == before, "the leader or its term changed");
        let record = oracle.stop()?;
        let pause = record.outage(from);
        figures.time("longest pause", pause);
        ensure!(pause < Duration::from_secs(1) || !judges_times(), "writes stood still");
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

/// A transaction that only reads may write WAL, too (hint bits, pruned pages), and nobody flushes that WAL if the
/// transaction fails. PostgreSQL's background writer would do so after 15 s, and a follower that was rewound
/// meanwhile is not consistent before it has it.
#[test]
fn what_readers_write_reaches_followers_soon() {
    // An automatic ANALYZE would set the hint bits before the reader does.
    run(test_name!(), Cluster::builder().setting("autovacuum", "off"), &[], |cluster, _| {
        let leader = cluster.leader()?;
        for turn in 0..4 {
            leader.query(&format!("CREATE TABLE t{turn} AS SELECT n FROM generate_series(1, 1000) n"))?;
            leader.query("CHECKPOINT")?;
            let pages = "SELECT pg_current_wal_insert_lsn() - '0/0'";
            let before: u64 = leader.value(pages)?.parse()?;
            leader.query(&format!("BEGIN; SELECT count(*) FROM t{turn}; ROLLBACK"))?;
            let after: u64 = leader.value(pages)?.parse()?;
            ensure!(after > before, "the reader has written nothing");
            for node in cluster.others(leader.id) {
                let received = "SELECT pg_last_wal_receive_lsn() - '0/0'";
                wait_until("what the reader wrote to be received", Duration::from_secs(12), || {
                    let received: u64 = node.value(received)?.parse()?;
                    // The insert position may lie behind the header of a page that is not written yet.
                    ensure!(received + 40 >= after, "node {} has {received} of {after}", node.id);
                    Ok(())
                })?;
            }
        }
        Ok(())
    });
}
