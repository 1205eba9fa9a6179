//! Many databases and many tables: a switchover, `status`, `doctor`, a rewind, the idle CPU time and the memory, beside plain PostgreSQL.

use std::env;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use super::cpu_usage::CpuUsage;
use super::faults;
use super::figure::{Figure, Target, median, ms, repeat};
use super::rebuild::{await_verified_rewind, rewind_plain};
use crate::client::{Session, query};
use crate::cluster::{Builder, Cluster};
use crate::node::Node;
use crate::oracle::Load;
use crate::run::run;

const TIMEOUT: Duration = Duration::from_secs(1800);
/// Every periodic job runs at least once a minute.
const MINUTE: Duration = Duration::from_secs(60);
/// More tables in one transaction would exhaust the lock table.
const TABLES_PER_TRANSACTION: u32 = 500;

#[derive(Clone, Copy)]
enum Size {
    Databases(u32),
    Tables(u32),
}

const SIZES: [Size; 4] =
    [Size::Databases(50), Size::Databases(500), Size::Tables(10_000), Size::Tables(100_000)];

impl Size {
    fn name(self) -> String {
        match self {
            Size::Databases(count) => format!("scale, {count} databases"),
            Size::Tables(count) => format!("scale, {count} tables"),
        }
    }

    /// Each table has a row and is vacuumed, so it also has a free space map and a visibility map.
    fn create(self, builder: Builder) -> Result<Cluster> {
        let cluster = builder.start()?;
        let session = Session::open(&cluster.node(1).address, "postgres", TIMEOUT)?;
        match self {
            Size::Databases(count) => {
                for number in 0..count {
                    session.query(&format!("CREATE DATABASE customer_{number}"))?;
                }
            }
            Size::Tables(count) => {
                for first in (0..count).step_by(TABLES_PER_TRANSACTION as usize) {
                    let numbers = first..count.min(first + TABLES_PER_TRANSACTION);
                    let statements =
                        numbers.map(|number| format!("CREATE TABLE t_{number} AS SELECT 1 AS n;"));
                    session.query(&statements.collect::<String>())?;
                }
                session.query("VACUUM")?;
            }
        }
        session.query("CHECKPOINT")?;
        cluster.wait_caught_up(TIMEOUT)?;
        rustix::fs::sync();
        Ok(cluster)
    }
}

/// Without autovacuum, the CPU time of an idle cluster is that of biha and of replication.
fn builder() -> Builder {
    Cluster::builder().nodes(2).setting("autovacuum", "off").setting("wal_keep_size", "1GB")
}

fn time(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    work()?;
    Ok(ms(start.elapsed()))
}

/// The CPU time of the nodes of both clusters in the same idle minute, in ms.
fn idle_minute(clusters: [&Cluster; 2]) -> Result<[f64; 2]> {
    let before = [CpuUsage::read(clusters[0].nodes())?, CpuUsage::read(clusters[1].nodes())?];
    sleep(MINUTE);
    let used = |index: usize| -> Result<f64> {
        let now = CpuUsage::read(clusters[index].nodes())?;
        Ok(now.seconds_since(&before[index]).map(|(_, seconds)| seconds * 1e3).sum())
    };
    Ok([used(0)?, used(1)?])
}

/// Kills the primary with WAL that only a rewind can undo.
fn diverge(old: &Node) -> Result<()> {
    old.query("CHECKPOINT")?;
    old.freeze_walsenders()?;
    old.query("CREATE TABLE only_here (n int)")?;
    old.kill_all()
}

fn log_in_everywhere(node: &Node) -> Result<()> {
    for name in
        node.query("SELECT datname FROM pg_database WHERE datallowconn")?.into_iter().flatten().flatten()
    {
        query(&node.address, &name, "SELECT 1", TIMEOUT)?;
    }
    Ok(())
}

/// `doctor` visits all nodes at the same time, and here they share the processors.
fn log_in_on_both(first: &Node, second: &Node) -> Result<()> {
    thread::scope(|scope| {
        let other = scope.spawn(|| log_in_everywhere(second));
        log_in_everywhere(first)?;
        other.join().map_err(|_| anyhow!("the logins have panicked"))?
    })
}

/// The series of plain PostgreSQL, in ms.
#[derive(Default)]
struct Plain {
    logins: Vec<f64>,
    promotion: Vec<f64>,
    rewind: Vec<f64>,
}

fn measure_plain(size: Size, times: usize) -> Result<Plain> {
    let cluster = size.create(builder().plain())?;
    let (mut old, mut new) = (cluster.node(1), cluster.node(2));
    let mut plain = Plain::default();
    // The first login to a database builds its cache of the catalogs.
    log_in_on_both(old, new)?;
    for _ in 0..times {
        plain.logins.push(time(|| log_in_on_both(old, new))?);
    }
    for _ in 0..times {
        diverge(old)?;
        plain.promotion.push(time(|| promote_and_write(new))?);
        new.query("CHECKPOINT")?;
        plain.rewind.push(time(|| rewind_plain(old, new))?);
        (old, new) = (new, old);
    }
    Ok(plain)
}

/// pg_promote() and pg_ctl look for the end of the promotion only ten times a second.
fn promote_and_write(node: &Node) -> Result<()> {
    let session = Session::open(&node.address, "postgres", TIMEOUT)?;
    session.query("SELECT pg_promote(false)")?;
    session.query("DO $$ BEGIN WHILE pg_is_in_recovery() LOOP PERFORM pg_sleep(0.001); END LOOP; END $$")?;
    session.query("SELECT pg_logical_emit_message(true, 'scale', '')").map(drop)
}

fn bihactl(cluster: &Cluster, command: &str) -> Result<f64> {
    let leader = cluster.settle_within(TIMEOUT)?;
    time(|| run(leader.runner.command(&cluster.bihactl).args([command, "-D"]).arg(&leader.data)).map(drop))
}

fn rewind(cluster: &Cluster) -> Result<f64> {
    let old = cluster.settle_within(TIMEOUT)?;
    diverge(old)?;
    cluster.wait_leader_other_than(old.id, TIMEOUT)?.query("CHECKPOINT")?;
    time(|| await_verified_rewind(old))
}

/// The private memory of biha's processes on the data nodes, in MB.
fn own_memory(cluster: &Cluster) -> Result<f64> {
    let mut kilobytes = 0;
    for title in ["biha controller", "biha agent", "biha checks"] {
        for process in cluster.nodes().iter().flat_map(|node| node.processes_titled(title)) {
            kilobytes += process.private_memory()?;
        }
    }
    Ok(kilobytes as f64 / 1024.0)
}

fn measure_size(size: Size, times: usize) -> Result<Vec<Figure>> {
    let plain = measure_plain(size, times)?;
    let cluster = size.create(builder().referee())?;
    log_in_on_both(cluster.node(1), cluster.node(2))?;
    let series = |what: &str, once: &dyn Fn() -> Result<f64>| {
        repeat(&format!("{}: {what}", size.name()), times, &cluster, once)
    };
    let empty = Size::Databases(0).create(builder().referee())?;
    let minutes = (0..times).map(|_| idle_minute([&cluster, &empty])).collect::<Result<Vec<_>>>()?;
    drop(empty);
    let (idle, idle_when_empty): (Vec<f64>, Vec<f64>) = minutes.into_iter().map(<(f64, f64)>::from).unzip();
    let mut rows = vec![
        ("idle CPU in a minute", "ms", Target::AtMost(2.0 * median(&idle_when_empty)?), idle),
        ("idle CPU in a minute, empty", "ms", Target::Reference, idle_when_empty),
    ];
    if env::var_os("BIHA_LONG").is_some() {
        let before = own_memory(&cluster)?;
        sleep(60 * MINUTE);
        rows.push((
            "growth of memory in an hour",
            "MB",
            Target::AtMost(1.0),
            vec![own_memory(&cluster)? - before],
        ));
    }
    rows.push(("status", "ms", Target::AtMost(1000.0), series("status", &|| bihactl(&cluster, "status"))?));

    let target = Target::AtMost(2.0 * median(&plain.logins)?);
    rows.push(("doctor", "ms", target, series("doctor", &|| bihactl(&cluster, "doctor"))?));
    rows.push(("a login to each database, plain", "ms", Target::Reference, plain.logins));

    let target = Target::AtMost(median(&plain.promotion)? + 100.0);
    rows.push((
        "switchover",
        "ms",
        target,
        series("switchover", &|| faults::switchover(&cluster, Load::measured()))?,
    ));
    rows.push(("promotion, plain", "ms", Target::Reference, plain.promotion));

    let target = Target::AtMost(1.5 * median(&plain.rewind)?);
    rows.push(("rewind", "ms", target, series("rewind", &|| rewind(&cluster))?));
    rows.push(("pg_rewind and a start, plain", "ms", Target::Reference, plain.rewind));

    let figure = |(what, unit, target, series)| Figure {
        name: format!("{}: {what}", size.name()),
        unit,
        target,
        series,
    };
    Ok(rows.into_iter().map(figure).collect())
}

/// Measures the wanted sizes. This needs 12 GB of disk space.
pub fn measure(times: usize, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for size in SIZES.into_iter().filter(|size| wanted(&size.name())) {
        figures.extend(measure_size(size, times)?);
    }
    Ok(figures)
}
