//! If the stream of WAL breaks again and again while the leader is there, the follower connects again at once.
//! PostgreSQL by itself would pause from the second time on.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::poll_servers;

use crate::common::{LONG_ENOUGH, failover_lines};

/// `wal_retrieve_retry_interval` of the follower, which is the length of PostgreSQL's pause.
const RETRY: &str = "wal_retrieve_retry_interval=60s";
/// Shorter than any pause of PostgreSQL's. The startup process is woken by other things after 5 s at the earliest.
const LIMIT: Duration = Duration::from_secs(4);
/// The pause depends on the moment at which the startup process is met, so several of them are tried.
const RESTARTS: usize = 4;
const BREAKS: usize = 3;

#[test]
fn stream_that_breaks_again_is_asked_for_at_once() {
    let mut lines = failover_lines();
    lines.extend([
        expect("walsender*FATAL:  terminating connection due to administrator command", "the fault"),
        expect("walreceiver*FATAL:  *terminating connection due to administrator command", "the fault"),
    ]);
    run(test_name!(), Cluster::builder(), &lines, |cluster, figures| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        let mut pauses = Vec::new();
        for _ in 0..RESTARTS {
            follower.stop(StopMode::Fast)?;
            follower.start_with_setting(RETRY)?;
            cluster.wait_healthy(LONG_ENOUGH)?;
            for _ in 0..BREAKS {
                pauses.push(break_stream(leader, follower)?);
            }
        }
        pauses.sort_unstable();
        let median = pauses[pauses.len() / 2];
        figures.time("median of the pauses", median);
        // On a busy machine some may be longer.
        ensure!(median < LIMIT, "the pauses were {pauses:?}");
        cluster.wait_caught_up(LONG_ENOUGH)
    });
}

/// Ends the WAL sender for this follower. Gives the time until the follower streamed again.
fn break_stream(leader: &Node, follower: &Node) -> Result<Duration> {
    let receiver = "SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'";
    let before = follower.value(receiver)?;
    let senders = format!("FROM pg_stat_replication WHERE application_name = 'biha_node_{}'", follower.id);
    // A sender tells its follower that it ends before it does so.
    leader.wait_value("the former sender to end", &format!("SELECT count(*) {senders}"), "1", LONG_ENOUGH)?;
    let broken = leader.value(&format!("SELECT count(pg_terminate_backend(pid)) {senders}"))?;
    ensure!(broken == "1", "{broken} streams were broken");
    let started = Instant::now();
    poll_servers("the follower to stream again", LONG_ENOUGH, || {
        let now = follower.value(receiver)?;
        ensure!(!now.is_empty() && now != before, "receiver {before}, then '{now}'");
        Ok(())
    })?;
    Ok(started.elapsed())
}
