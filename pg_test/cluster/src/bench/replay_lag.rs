//! `biha.set_max_replay_lag()`: failovers during a bulk load that the followers cannot replay as fast.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::process::Signal;

use super::figure::{Figure, Target, ms, spread};
use crate::client::Session;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::process;
use crate::wait::LONG_ENOUGH;

/// The tables of [`with_bulk_load`].
pub const TABLES: &str =
    "CREATE TABLE bulk (n int, filler text) WITH (autovacuum_enabled = off); CREATE TABLE small (n int)";
/// Writes about 500 kB of WAL.
const BATCH: &str = "INSERT INTO bulk SELECT n, 'filler' FROM generate_series(1, 8000) n";

const PERIOD: Duration = Duration::from_millis(50);
const REPLAY_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs `work` while each step is repeated in a thread of its own. A step that fails is not repeated.
fn meanwhile<T>(
    steps: Vec<impl FnMut() -> Result<()> + Send>,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let is_over = &AtomicBool::new(false);
    thread::scope(|scope| {
        for mut step in steps {
            scope.spawn(move || while !is_over.load(Relaxed) && step().is_ok() {});
        }
        let result = work();
        is_over.store(true, Relaxed);
        result
    })
}

/// Runs `work` while the startup processes of these nodes run for only one part in `divisor` of the time.
pub fn with_slow_replay<T>(nodes: &[&Node], divisor: u32, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let steps = nodes.iter().flat_map(|node| node.processes_titled("startup")).map(|startup| {
        move || {
            process::signal(startup.pid, Signal::STOP)?;
            thread::sleep(PERIOD - PERIOD / divisor);
            process::signal(startup.pid, Signal::CONT)?;
            thread::sleep(PERIOD / divisor);
            anyhow::ensure!(process::alive(startup.pid), "the node was promoted");
            Ok(())
        }
    });
    meanwhile(steps.collect(), work)
}

/// Runs `work` while two sessions insert as fast as they can.
pub fn with_bulk_load<T>(leader: &Node, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let step = |_| {
        let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        Ok(move || session.query(BATCH).map(drop))
    };
    meanwhile((0..2).map(step).collect::<Result<_>>()?, work)
}

/// One failover. The times are in ms, and the rates in MB per second.
struct Run {
    downtime: f64,
    estimate: f64,
    small_transaction: f64,
    written: f64,
    replayed: f64,
}

fn fail_over(bound: &str, load: Duration) -> Result<Run> {
    let cluster = Cluster::builder().encrypted().start()?;
    let old = cluster.settle()?;
    let followers = cluster.others(old.id);
    old.query(TABLES)?;
    old.biha(&format!("SELECT biha.set_max_replay_lag('{bound}')"))?;
    let megabytes = |position: &str| -> Result<f64> {
        Ok(old
            .value(&format!("SELECT ({position} - '0/0') / 1048576 FROM pg_stat_replication LIMIT 1"))?
            .parse()?)
    };
    let positions =
        || Ok::<_, anyhow::Error>((megabytes("pg_current_wal_lsn()")?, megabytes("max(replay_lsn)")?));
    let session = Session::open(&old.address, "postgres", LONG_ENOUGH)?;
    let work = || {
        let (start, before, mut latencies) = (Instant::now(), positions()?, Vec::new());
        while start.elapsed() < load {
            let sent = Instant::now();
            session.query("INSERT INTO small VALUES (1)")?;
            latencies.push(ms(sent.elapsed()));
            thread::sleep(PERIOD);
        }
        let (after, seconds) = (positions()?, start.elapsed().as_secs_f64());
        let estimate = old.biha_value("SELECT after_crash_ms FROM biha.failover_estimate()")?.parse()?;
        let killed = Instant::now();
        old.kill_postmaster()?;
        cluster.wait_leader_other_than(old.id, REPLAY_TIMEOUT)?.query("INSERT INTO small VALUES (2)")?;
        Ok(Run {
            downtime: ms(killed.elapsed()),
            estimate,
            small_transaction: spread(&latencies).context("no transaction")?.median,
            written: (after.0 - before.0) / seconds,
            replayed: (after.1 - before.1) / seconds,
        })
    };
    with_slow_replay(&followers, 5, || with_bulk_load(old, work)).with_context(|| cluster.dump())
}

/// Measures each case `times` times. `wanted` chooses by the case's name.
pub fn measure(times: usize, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for (bound, seconds) in [("off", 3), ("off", 30), ("2s", 30), ("2s", 300)] {
        let case = format!("max_replay_lag {bound}, {seconds} s of inserts");
        if !wanted(&case) {
            continue;
        }
        let runs =
            (0..times).map(|_| fail_over(bound, Duration::from_secs(seconds))).collect::<Result<Vec<_>>>()?;
        let mut add = |what, unit, target, value: fn(&Run) -> f64| {
            figures.push(Figure {
                name: format!("{case}: {what}"),
                unit,
                target,
                series: runs.iter().map(value).collect(),
            });
        };
        add(
            "downtime",
            "ms",
            if bound == "off" { Target::Reference } else { Target::AtMost(4000.0) },
            |run| run.downtime,
        );
        add("error of the estimate", "×", Target::AtMost(2.0), |run| {
            (run.estimate / run.downtime).max(run.downtime / run.estimate)
        });
        add("small transaction", "ms", Target::Reference, |run| run.small_transaction);
        add("written", "MB/s", Target::Reference, |run| run.written);
        add("replayed", "MB/s", Target::Reference, |run| run.replayed);
    }
    Ok(figures)
}
