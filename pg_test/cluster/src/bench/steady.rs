//! A cluster while no fault happens: its throughput, and its CPU time without load.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};

use super::cpu_usage::CpuUsage;
use super::figure::{Figure, Target};
use crate::cluster::Cluster;
use crate::network::Network;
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

/// The CPU time of three idle nodes, beside plain streaming replication in the same minutes.
pub fn idle_cpu(times: usize, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    const NAME: &str = "idle CPU";
    /// The work that follows the creation of a cluster is done after this time.
    const WARM_UP: Duration = Duration::from_secs(20);
    /// Every periodic job runs at least once a minute.
    const MINUTE: Duration = Duration::from_secs(60);
    if !wanted(NAME) {
        return Ok(Vec::new());
    }
    let builder = || Cluster::builder().network(Network::Loopback).encrypted();
    let clusters = [builder().start()?, builder().plain().start()?];
    let read = || clusters.iter().map(|cluster| CpuUsage::read(cluster.nodes())).collect::<Result<Vec<_>>>();
    sleep(WARM_UP);
    let mut series = [Vec::new(), Vec::new()];
    for _ in 0..times {
        let before = read()?;
        sleep(MINUTE);
        for ((series, after), before) in series.iter_mut().zip(read()?).zip(before) {
            let parts: Vec<_> =
                after.seconds_since(&before).map(|(kind, seconds)| (kind, seconds * 1e3)).collect();
            eprintln!("{NAME} in ms: {parts:.0?}");
            series.push(parts.iter().map(|(_, ms)| ms).sum::<f64>());
        }
    }
    let [biha, plain] = series;
    let ratios = biha.iter().zip(&plain).map(|(biha, plain)| biha / plain).collect();
    let figure =
        |name, unit, target, series| Figure { name: format!("{NAME}: {name}"), unit, target, series };
    Ok(vec![
        figure("biha", "ms a minute", Target::Reference, biha),
        figure("plain", "ms a minute", Target::Reference, plain),
        figure("relative to plain", "times", Target::AtMost(4.0), ratios),
    ])
}
