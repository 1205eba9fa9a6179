//! How soon reads are back at their throughput after a switchover to a node with cold caches, with and without prewarming.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rustix::fs::{Advice, fadvise, statfs};

use super::figure::{Figure, Target, ms, spread};
use crate::cluster::Cluster;
use crate::node::{Node, StopMode};
use crate::pgbench;
use crate::run::run;
use crate::wait::{LONG_ENOUGH, wait_for};

const WARM: &str = "prewarm: reads back at 90 %";
const COLD: &str = "prewarm off: reads back at 90 %";
const DURATION: &str = "prewarm: duration of set_leader()";

/// A table of 512 MB with four rows in each page, which fits into shared buffers.
const ROWS: u32 = 262_144;
/// Throughput is counted in windows of this many ms.
const WINDOW: u64 = 100;
/// Reads are back when this many consecutive windows, and the first of them alone, reach 90 %.
const SUSTAINED: usize = 3;
/// After the switchover, pgbench runs this many times as long as before it.
const RECOVERY_FACTOR: u32 = 2;
const TMPFS_MAGIC: i128 = 0x0102_1994;

/// Measures each figure `times` times, against a run of pgbench of `seconds`. `wanted` chooses by the figure's name.
pub fn measure(times: usize, seconds: u32, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    if ![WARM, COLD, DURATION].into_iter().any(&wanted) {
        return Ok(Vec::new());
    }
    let cluster =
        Cluster::builder().setting("shared_buffers", "768MB").setting("autovacuum", "off").start()?;
    ensure!(
        i128::from(statfs(&cluster.directory)?.f_type) != TMPFS_MAGIC,
        "files in tmpfs cannot be evicted from the page cache: set BIHA_TEST_DIR to a directory on a disk"
    );
    cluster.leader()?.query(&format!(
        "CREATE TABLE hot WITH (fillfactor = 10) AS SELECT n, repeat('x', 150) AS filler FROM generate_series(1, {ROWS}) n;
         CREATE INDEX ON hot (n)"
    ))?;
    cluster.leader()?.query("VACUUM (FREEZE, ANALYZE) hot")?;
    let (mut warm, mut cold, mut durations) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..times {
        if wanted(WARM) || wanted(DURATION) {
            let (recovery, duration) = switch_over(&cluster, true, seconds)?;
            warm.push(recovery);
            durations.push(duration);
        }
        if wanted(COLD) {
            cold.push(switch_over(&cluster, false, seconds)?.0);
        }
    }
    let figures = [(WARM, 500.0, warm), (COLD, 500.0, cold), (DURATION, 10_000.0, durations)];
    let figures = figures.into_iter().filter(|(name, ..)| wanted(name));
    Ok(figures
        .map(|(name, limit, series)| Figure {
            name: name.to_owned(),
            unit: "ms",
            target: Target::AtMost(limit),
            series,
        })
        .collect())
}

/// Returns the time from the first read on the new leader until reads are back, and the duration of the request, in ms.
fn switch_over(cluster: &Cluster, prewarms: bool, seconds: u32) -> Result<(f64, f64)> {
    let old = cluster.settle()?;
    let new = cluster.others(old.id)[0];
    old.set("biha.prewarm_timeout", if prewarms { "10s" } else { "0" })?;
    // Without a restartpoint, the start would replay the table into shared buffers.
    old.query("CHECKPOINT")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    cluster.others(old.id).iter().try_for_each(|node| node.query("CHECKPOINT").map(drop))?;
    new.restart(StopMode::Fast)?;
    cluster.settle()?;
    evict(&new.data.join("base"))?;
    old.query("SET enable_seqscan = off; SELECT count(filler) FROM hot WHERE n > 0")?;
    let usual = spread(&reads(cluster, old, seconds)?).context("pgbench has read nothing")?.median;

    let began = std::time::Instant::now();
    cluster.set_leader(old, new.id)?;
    let duration = ms(began.elapsed());
    wait_for("the promotion", LONG_ENOUGH, || matches!(new.in_recovery(), Ok(false)))?;
    let after = reads(cluster, new, RECOVERY_FACTOR * seconds)?;
    let back = first_window_back(&after, usual);
    // The end of the window counts. If reads are not back, the length of the run is a lower bound.
    let recovery = (back.map_or(after.len(), |window| window + 1) as u64 * WINDOW) as f64;
    let per_second = 1000 / WINDOW as usize;
    eprintln!(
        "{}: {}{recovery:.0} ms; {:.0} reads a second before, {:.0} in the first second; set_leader() took {duration:.0} ms",
        if prewarms { WARM } else { COLD },
        if back.is_some() { "" } else { "MORE THAN " },
        usual * per_second as f64,
        after.iter().take(per_second).sum::<f64>(),
    );
    Ok((recovery, duration))
}

fn first_window_back(counts: &[f64], usual: f64) -> Option<usize> {
    counts
        .windows(SUSTAINED)
        .position(|run| run[0].min(run.iter().sum::<f64>() / SUSTAINED as f64) >= 0.9 * usual)
}

/// Reads random rows, and returns how many reads have ended in each window.
fn reads(cluster: &Cluster, node: &Node, seconds: u32) -> Result<Vec<f64>> {
    let (script, logs) = (cluster.directory.join("script.sql"), cluster.directory.join("reads"));
    fs::write(&script, format!("\\set n random(1, {ROWS})\nSELECT filler FROM hot WHERE n = :n;\n"))?;
    fs::create_dir(&logs)?;
    let mut command = pgbench::command(node);
    command.args(["-n", "-l", "-c4", "-M", "prepared", "-f"]).arg(script);
    command.arg("--log-prefix").arg(logs.join("log"));
    run(command.arg(format!("-T{seconds}")).arg("postgres"))?;
    let log = fs::read_to_string(fs::read_dir(&logs)?.next().context("pgbench has written no log")??.path())?;
    fs::remove_dir_all(&logs)?;
    // The fifth and sixth fields are the end of the transaction, in seconds and microseconds.
    let end = |line: &str| {
        let mut fields = line.split(' ').skip(4).map(|field| field.parse::<u64>().ok());
        Some(fields.next()?? * 1000 + fields.next()?? / 1000)
    };
    let ends: Vec<u64> = log.lines().map(end).collect::<Option<_>>().context("pgbench's log is malformed")?;
    let mut counts = vec![0.0; (u64::from(seconds) * 1000 / WINDOW) as usize];
    for end in &ends {
        if let Some(count) = counts.get_mut((end.saturating_sub(ends[0]) / WINDOW) as usize) {
            *count += 1.0;
        }
    }
    Ok(counts)
}

/// Evicts the files below this directory from the page cache.
fn evict(directory: &Path) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            evict(&path)?;
        } else {
            let file = File::open(&path)?;
            // The kernel keeps dirty pages.
            file.sync_data()?;
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_good_window_is_no_recovery() {
        assert_eq!(first_window_back(&[95.0, 10.0, 80.0, 95.0, 99.0, 85.0], 100.0), Some(3));
        assert_eq!(first_window_back(&[95.0, 10.0, 80.0], 100.0), None);
    }
}
