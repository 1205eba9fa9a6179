//! The time of `bihactl verify` beside that of `pg_checksums --check`, and its memory at two sizes of the database.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::figure::{Figure, Target, median, ms, repeat};
use super::memory::peak_during;
use crate::cluster::{Builder, Cluster};
use crate::node::{Node, StopMode};
use crate::pgbench;
use crate::run::run;
use crate::wait::LONG_ENOUGH;

pub(super) const GIGABYTES: [u32; 2] = [1, 10];
/// At this scale, pgbench's tables and indexes take 1 GB.
const SCALE_OF_GIGABYTE: u32 = 68;
/// The verification may take this many times as long as pg_checksums.
const TIME_FACTOR: f64 = 2.0;
/// The memory at the larger size may be this many times that at the smaller size.
const MEMORY_FACTOR: f64 = 1.2;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Measures the wanted sizes. The three nodes need up to 35 GB of disk space.
pub fn measure(times: usize, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    let (mut figures, mut memory_target) = (Vec::new(), Target::Reference);
    for gigabytes in GIGABYTES {
        let [reference, time, memory] =
            ["pg_checksums", "time", "memory"].map(|what| format!("verify {gigabytes} GB: {what}"));
        if !wanted(&time) {
            continue;
        }
        // All nodes share a disk, whose stalls during the load must not cause an election.
        let cluster = cluster_of(Cluster::builder().heartbeat(1000, 60), gigabytes)?;
        let verifications = repeat(&time, times, &cluster, || verify(&cluster))?;
        let peak = peak_memory(&cluster)?;
        // The leader stops last, so that no follower is promoted.
        let leader = cluster.leader()?;
        cluster
            .others(leader.id)
            .into_iter()
            .chain([leader])
            .try_for_each(|node| node.stop(StopMode::Fast))?;
        let checks = repeat(&reference, times, &cluster, || check_checksums(&cluster))?;
        let time_target = Target::AtMost(TIME_FACTOR * median(&checks)?);
        figures.extend([
            Figure { name: reference, unit: "ms", target: Target::Reference, series: checks },
            Figure { name: time, unit: "ms", target: time_target, series: verifications },
            Figure { name: memory, unit: "MB", target: memory_target, series: vec![peak] },
        ]);
        memory_target = Target::AtMost(MEMORY_FACTOR * peak);
    }
    Ok(figures)
}

pub(super) fn cluster_of(builder: Builder, gigabytes: u32) -> Result<Cluster> {
    let cluster = builder.encrypted().setting("autovacuum", "off").start()?;
    pgbench::initialize(&cluster, SCALE_OF_GIGABYTE)?;
    for copy in 1..gigabytes {
        let sql = format!("CREATE DATABASE copy{copy} TEMPLATE postgres STRATEGY file_copy");
        crate::client::query(&cluster.leader()?.address, "template1", &sql, LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
    }
    rustix::fs::sync();
    Ok(cluster)
}

/// Fails unless all data is equal.
fn verify(cluster: &Cluster) -> Result<f64> {
    let leader = cluster.leader()?;
    let from = Instant::now();
    run(leader.runner.command(&cluster.bihactl).args(["verify", "-D"]).arg(&leader.data))?;
    Ok(ms(from.elapsed()))
}

/// Checks all nodes at the same time, as the verification does.
fn check_checksums(cluster: &Cluster) -> Result<f64> {
    let check = |node: &Node| run(node.program("pg_checksums").arg("--check").arg(&node.data));
    let from = Instant::now();
    thread::scope(|scope| {
        let checks: Vec<_> = cluster.nodes().iter().map(|node| scope.spawn(|| check(node))).collect();
        checks.into_iter().try_for_each(|check| check.join().expect("a check does not panic").map(drop))
    })?;
    Ok(ms(from.elapsed()))
}

/// The most memory in MB that the processes of a verification use on the leader, which also coordinates.
fn peak_memory(cluster: &Cluster) -> Result<f64> {
    let leader = cluster.leader()?;
    let before: Vec<i32> = leader.processes().iter().map(|process| process.pid).collect();
    let kilobytes = || {
        leader
            .processes()
            .iter()
            .filter(|process| !before.contains(&process.pid))
            .map(|process| process.memory())
            .sum()
    };
    let (_, peak) = peak_during(SAMPLE_INTERVAL, kilobytes, || verify(cluster))?;
    ensure!(peak > 0.0, "no process of the verification was seen");
    Ok(peak)
}
