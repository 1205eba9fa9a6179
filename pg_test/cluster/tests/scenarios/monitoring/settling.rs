//! `bihactl status --wait` returns when the cluster has settled, and otherwise says what is missing. The harness agrees.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::process::signal;
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines, wait_process};

/// Runs `bihactl status --wait` on node 1. Returns the exit status and the output.
fn status(cluster: &Cluster, timeout: Duration) -> Result<(Option<i32>, String)> {
    let node = cluster.node(1);
    let mut command = node.runner.command(&cluster.bihactl);
    command.args(["status", &format!("--wait={}", timeout.as_secs()), "-D"]).arg(&node.data);
    let done = output(&mut command)?;
    Ok((done.status.code(), both_streams(&done)))
}

fn expect_settled(cluster: &Cluster) -> Result<()> {
    let (code, text) = status(cluster, LONG_ENOUGH)?;
    ensure!(code == Some(0) && text.contains("LEADER_RW"), "exit status {code:?}: {text}");
    Ok(())
}

fn expect_unsettled(cluster: &Cluster, reason: &str) -> Result<()> {
    // On a busy machine another condition may be unmet at first.
    wait_until(reason, LONG_ENOUGH, || {
        let (code, text) = status(cluster, Duration::ZERO)?;
        ensure!(code == Some(1) && text.contains(reason), "exit status {code:?}: {text}");
        Ok(())
    })?;
    cluster
        .settle_within(Duration::ZERO)
        .err()
        .map(drop)
        .with_context(|| format!("settled although {reason}"))
}

#[test]
fn status_waits_until_the_cluster_has_settled() {
    run(test_name!(), Cluster::builder().referee_with_wal(), &failover_lines(), |cluster, _| {
        let [leader, second, third] = [1, 2, 3].map(|id| cluster.node(id));
        second.query("SELECT pg_wal_replay_pause()")?;
        second.wait_value("the pause", "SELECT pg_get_wal_replay_pause_state()", "paused", LONG_ENOUGH)?;
        leader.query("CREATE TABLE t ()")?;
        expect_unsettled(cluster, "bytes of WAL left to replay")?;
        second.query("SELECT pg_wal_replay_resume()")?;
        expect_settled(cluster)?;
        second.query("TABLE t")?;

        // The agent makes the copies of slots. Node 3 is configured to keep none.
        third.set("biha.keep_slots", "other*")?;
        let agent = wait_process(second, "biha agent", LONG_ENOUGH)?.pid;
        signal(agent, Signal::STOP)?;
        leader.query("SELECT pg_create_physical_replication_slot('backup', true)")?;
        expect_unsettled(cluster, "node 2 has no ready copy of slot \"backup\"")?;
        second.thaw()?;
        expect_settled(cluster)?;
        second.value("SELECT slot_name FROM pg_replication_slots WHERE slot_name = 'backup'")?;

        third.stop(StopMode::Fast)?;
        expect_unsettled(cluster, "node 3 is not online")?;
        third.start_unawaited()?;
        expect_settled(cluster)?;
        cluster.settle().map(drop)
    });
}
