//! The time until a node follows after `bihactl add`, a re-clone and a rewind, beside PostgreSQL's own programs, at two sizes.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::figure::{Figure, Target, median, ms, repeat};
use super::memory::peak_during;
use super::verification::{GIGABYTES, cluster_of};
use crate::cluster::Cluster;
use crate::node::{Node, StopMode};
use crate::run::run;
use crate::wait::poll_servers;
use crate::{pgbench, process, provision};

const TIMEOUT: Duration = Duration::from_secs(1800);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// With the default `max_wal_size`, the next checkpoint would begin after 512 to 528 MB.
const WAL_BEFORE_CRASH: u64 = 500 << 20;

/// What an operation has cost.
#[derive(Clone, Copy)]
struct Cost {
    time: Duration,
    /// The most private memory of all servers and programs together.
    megabytes: f64,
}

fn timed<T>(work: impl FnOnce() -> Result<T>) -> Result<Cost> {
    // The writeback of the preparations must not count.
    rustix::fs::sync();
    // The main thread adopts the servers, and this thread starts the programs.
    let parents = [rustix::process::getpid(), rustix::thread::gettid()].map(|id| id.as_raw_pid());
    let kilobytes =
        || parents.into_iter().flat_map(process::descendants).map(|process| process.private_memory()).sum();
    let start = Instant::now();
    let (time, megabytes) = peak_during(SAMPLE_INTERVAL, kilobytes, || work().map(|_| start.elapsed()))?;
    Ok(Cost { time, megabytes })
}

/// Loads the primary from a checkpoint on, and kills it with WAL that only a rewind can undo.
fn crash(cluster: &Cluster, old: &Node) -> Result<()> {
    old.query("CHECKPOINT")?;
    let _clients = pgbench::start_updates(cluster, old, 8)?;
    let is_late =
        format!("SELECT pg_current_wal_lsn() - redo_lsn > {WAL_BEFORE_CRASH} FROM pg_control_checkpoint()");
    old.wait_value("the end of a checkpoint interval", &is_late, "t", TIMEOUT)?;
    old.freeze_walsenders()?;
    old.query("CREATE TABLE only_here (n int)")?;
    old.kill_all()
}

/// Times pg_basebackup and pg_rewind, each until the standby streams.
fn plain(cluster: &Cluster) -> Result<[Cost; 2]> {
    let (first, second) = (cluster.node(1), cluster.node(2));
    let (old, new) = if first.in_recovery()? { (second, first) } else { (first, second) };
    new.stop(StopMode::Fast)?;
    fs::remove_dir_all(&new.data)?;
    poll_servers("a free slot", TIMEOUT, || {
        old.query("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
    })?;
    let copy = timed(|| provision::plain_standby(old, new).and_then(|()| streams(new)))?;
    crash(cluster, old)?;
    new.promote()?;
    new.query("CHECKPOINT")?;
    let rewind = timed(|| rewind_plain(old, new))?;
    Ok([copy, rewind])
}

fn streams(node: &Node) -> Result<()> {
    node.wait_value("the stream", "SELECT status FROM pg_stat_wal_receiver", "streaming", TIMEOUT)
}

/// Runs pg_rewind and starts the former primary, until it streams.
pub(super) fn rewind_plain(old: &Node, new: &Node) -> Result<()> {
    let source =
        format!("host={} port={} user=postgres sslcert=/nonexistent", new.address.host, new.address.port);
    run(old.program("pg_rewind").args(["-R", "--source-server", &source, "-D"]).arg(&old.data))?;
    old.append("postgresql.conf", &format!("port = {}\n", old.address.port))?;
    old.append("postgresql.auto.conf", "primary_slot_name = ''\n")?;
    old.start().and_then(|()| streams(old))
}

fn add(cluster: &Cluster) -> Result<Cost> {
    let leader = cluster.settle_within(TIMEOUT)?;
    let node = cluster.others(leader.id)[0];
    node.stop(StopMode::Fast)?;
    leader.biha(&format!("SELECT biha.remove_node({})", node.id))?;
    fs::remove_dir_all(&node.data)?;
    provision::write_magic(cluster)?;
    timed(|| provision::add(cluster, node))
}

fn reclone(cluster: &Cluster) -> Result<Cost> {
    let node = cluster.others(cluster.settle_within(TIMEOUT)?.id)[0];
    let mark = node.log_mark();
    timed(|| {
        run(node
            .runner
            .command(&cluster.bihactl)
            .args(["reclone", "--yes", "--id", &node.id.to_string(), "-D"])
            .arg(&node.data))?;
        node.wait_log(mark, "the data directory was replaced", TIMEOUT)?;
        cluster.wait_healthy(TIMEOUT)
    })
}

/// The time ends when the repair is verified, which restores full redundancy.
fn rewind(cluster: &Cluster) -> Result<Cost> {
    let old = cluster.settle_within(TIMEOUT)?;
    crash(cluster, old)?;
    cluster.wait_leader_other_than(old.id, TIMEOUT)?.query("CHECKPOINT")?;
    timed(|| await_verified_rewind(old))
}

/// Starts a former leader that has diverged, and waits until its repair is verified.
pub(super) fn await_verified_rewind(old: &Node) -> Result<()> {
    old.start_unawaited()?;
    old.wait_biha_value(
        "the verification",
        "SELECT state FROM biha.repair_verification()",
        "verified",
        TIMEOUT,
    )
}

/// Measures the wanted sizes. This needs up to 40 GB of disk space.
pub fn measure(times: usize, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for gigabytes in GIGABYTES.into_iter().filter(|gigabytes| wanted(&format!("rebuild {gigabytes} GB"))) {
        let name = |what| format!("rebuild {gigabytes} GB: {what}");
        let builder = Cluster::builder()
            .nodes(2)
            .setting("max_wal_size", "4GB")
            .setting("checkpoint_timeout", "1h")
            .setting("wal_keep_size", "1GB");
        let cluster = cluster_of(builder.clone().plain(), gigabytes)?;
        let references = (0..times).map(|_| plain(&cluster)).collect::<Result<Vec<_>>>()?;
        drop(cluster);
        let mut reference = |what, column: usize| -> Result<Target> {
            let series: Vec<f64> = references.iter().map(|run| ms(run[column].time)).collect();
            let target = Target::AtMost(1.2 * median(&series)? + 3000.0);
            figures.push(Figure { name: name(what), unit: "ms", target: Target::Reference, series });
            Ok(target)
        };
        let (copy_target, rewind_target) = (reference("pg_basebackup", 0)?, reference("pg_rewind", 1)?);

        let cluster = cluster_of(builder.referee().setting("biha.watchdog_timeout", "0"), gigabytes)?;
        let mut figure = |what, target, once: &dyn Fn(&Cluster) -> Result<Cost>| {
            let mut megabytes = Vec::new();
            let series = repeat(&name(what), times, &cluster, || {
                let cost = once(&cluster)?;
                megabytes.push(cost.megabytes);
                Ok(ms(cost.time))
            })?;
            figures.push(Figure { name: name(what), unit: "ms", target, series });
            figures.push(Figure {
                name: format!("{}, memory", name(what)),
                unit: "MB",
                target: Target::Reference,
                series: megabytes,
            });
            anyhow::Ok(())
        };
        figure("add", copy_target, &add)?;
        figure("re-clone", copy_target, &reclone)?;
        figure("rewind", rewind_target, &rewind)?;
    }
    Ok(figures)
}
