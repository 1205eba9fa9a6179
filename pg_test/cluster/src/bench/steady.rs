//! A cluster while no fault happens: its throughput, and its CPU time without load.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::cluster::Cluster;
use crate::pgbench;
use crate::run::run;

/// Connections of pgbench; the same as the oracle's.
const CLIENTS: &str = "4";
/// pgbench's scale factor: 150 MB, more than shared_buffers, less than the page cache.
const SCALE: u32 = 10;

/// Makes pgbench's tables.
pub fn prepare(cluster: &Cluster) -> Result<()> {
    pgbench::initialize(cluster, SCALE)
}

/// Runs pgbench for so many seconds, and returns its transactions per second.
pub fn throughput(cluster: &Cluster, seconds: u32) -> Result<f64> {
    cluster.leader()?.query("CHECKPOINT")?;
    let seconds = seconds.to_string();
    let told = run(pgbench::command(cluster.leader()?)
        .args(["-n", "-N", "-c", CLIENTS, "-j", "2", "-T", &seconds, "postgres"]))?;
    cluster.wait_caught_up(Duration::from_secs(60))?;
    let rate =
        told.lines().find_map(|line| line.strip_prefix("tps =")?.split_whitespace().next()?.parse().ok());
    rate.with_context(|| format!("pgbench reported no throughput: {told}"))
}

/// CPU seconds per minute that biha's workers take on each node without load, measured over `time`.
pub fn idle_cpu(cluster: &Cluster, time: Duration) -> Result<Vec<f64>> {
    cluster.wait_healthy(Duration::from_secs(60))?;
    let before: Vec<Duration> = cluster.nodes().iter().map(|node| node.worker_cpu()).collect();
    sleep(time);
    let minutes = time.as_secs_f64() / 60.0;
    let used = cluster.nodes().iter().zip(before);
    Ok(used.map(|(node, before)| node.worker_cpu().saturating_sub(before).as_secs_f64() / minutes).collect())
}
