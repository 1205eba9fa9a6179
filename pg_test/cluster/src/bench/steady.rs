//! What biha costs while no fault happens: throughput beside plain streaming replication, and CPU time without load.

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

/// The result of a run of pgbench.
#[derive(Default)]
pub struct Throughput {
    /// Transactions a second.
    pub tps: f64,
    /// CPU time of all servers of the cluster for one transaction, in microseconds.
    pub cpu: f64,
}

/// Runs pgbench for so many seconds.
pub fn throughput(cluster: &Cluster, seconds: u32) -> Result<Throughput> {
    cluster.leader()?.query("CHECKPOINT")?;
    let seconds = seconds.to_string();
    let before = server_cpu(cluster);
    let told = run(pgbench::command(cluster.leader()?)
        .args(["-n", "-N", "-c", CLIENTS, "-j", "2", "-T", &seconds, "postgres"]))?;
    cluster.wait_caught_up(Duration::from_secs(60))?;
    let used = server_cpu(cluster).saturating_sub(before);
    let figure = |label: &str| -> Result<f64> {
        let word = told.lines().find_map(|line| line.strip_prefix(label)?.split_whitespace().next());
        let word = word.with_context(|| format!("pgbench told no \"{label}\""))?;
        word.parse().with_context(|| format!("pgbench told {word}"))
    };
    let transactions = figure("number of transactions actually processed:")?;
    Ok(Throughput { tps: figure("tps =")?, cpu: used.as_secs_f64() * 1e6 / transactions })
}

fn server_cpu(cluster: &Cluster) -> Duration {
    cluster.nodes().iter().map(|node| node.server_cpu()).sum()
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
