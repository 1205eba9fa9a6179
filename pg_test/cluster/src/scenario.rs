//! Running one scenario: a cluster, a body, the check of the logs and the data, figures, and a dump where it fails.

use std::env;
use std::fmt::Write as _;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use crate::client::reusing_sessions;
use crate::cluster::{Builder, Cluster};
use crate::comparison::{expect_same_data, repairs};
use crate::logs::{self, Expected, expect};
use crate::need::end_declarations;
use crate::network::Namespaces;
use crate::node::Node;
use crate::oracle::rows_of;
use crate::verdict::{LoadRecord, Verdict};
use crate::wait::LONG_ENOUGH;

/// What a scenario measured.
#[derive(Debug, Default)]
pub struct Figures(String);

impl Figures {
    /// Notes a figure.
    pub fn note(&mut self, name: &str, value: impl std::fmt::Display) {
        let separator = if self.0.is_empty() { "" } else { ", " };
        // Writing to a string can't fail.
        write!(self.0, "{separator}{name} {value}").ok();
    }

    /// Notes a time in ms.
    pub fn time(&mut self, name: &str, time: Duration) {
        self.note(name, format!("{:.0} ms", time.as_secs_f64() * 1000.0));
    }
}

/// Runs a scenario in a thread of its own. If it fails, this panics with the state of all nodes.
pub fn run(
    name: &str,
    mut builder: Builder,
    expected: &[Expected],
    body: impl FnOnce(&mut Cluster, &mut Figures) -> Result<()> + Send,
) {
    // Autovacuum writes WAL and takes locks at unpredictable times. A scenario that needs it sets one of its parameters.
    if !builder.settings.iter().any(|(name, _)| name.starts_with("autovacuum")) {
        builder = builder.setting("autovacuum", "off");
    }
    if env::var_os("BIHA_WAL_CONSISTENCY").is_some() {
        builder = builder.setting("wal_consistency_checking", "all");
    }
    run_without_cluster(name, |figures| {
        let started = Instant::now();
        let mut cluster = builder.start()?;
        figures.time("created in", started.elapsed());
        body(&mut cluster, figures)
            .and_then(|()| check_logs(&cluster, expected))
            .and_then(|()| compare_if_repaired(&cluster, expected, figures))
            .map_err(|error| {
                cluster.keep_files();
                anyhow!("{error:#}\nfigures: {}\n{}", figures.0, cluster.dump())
            })
    });
}

/// Runs a scenario that has declared its needs, in a separate thread. The last line of its output has its name and its figures.
pub fn run_without_cluster(name: &str, body: impl FnOnce(&mut Figures) -> Result<()> + Send) {
    end_declarations();
    let mut figures = Figures::default();
    match thread::scope(|scope| scope.spawn(|| body(&mut figures)).join()) {
        Ok(Ok(())) => eprintln!("{name}: {}", figures.0),
        Ok(Err(error)) => panic!("{name}: {error:#}"),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

fn check_logs(cluster: &Cluster, expected: &[Expected]) -> Result<()> {
    let lines = logs::check(&cluster.directory, cluster.servers(), expected)?;
    ensure!(lines.is_empty(), "unexpected lines in the server logs:\n  {}", lines.join("\n  "));
    Ok(())
}

/// If a node was repaired, this ends the partitions and freezes that the scenario has left, and compares the nodes' data.
fn compare_if_repaired(cluster: &Cluster, expected: &[Expected], figures: &mut Figures) -> Result<()> {
    if repairs(cluster)? == 0 {
        return Ok(());
    }
    if let Some(why) = cluster.builder.not_compared {
        figures.note("not compared:", why);
        return Ok(());
    }
    cluster.thaw_disks();
    cluster.servers().try_for_each(Node::thaw)?;
    cluster.network().map_or(Ok(()), Namespaces::heal)?;
    let equal = reusing_sessions(|| expect_same_data(cluster))
        .context("the final comparison (see Builder::not_compared)")?;
    figures.note("equal blocks", equal);
    // Crashes, internal errors and failed verifications still count.
    let ordinary =
        [" WARNING:  ", " ERROR:  ", " FATAL:  "].map(|level| expect(level, "the scenario is over"));
    check_logs(cluster, &[expected, &ordinary].concat())
}

/// Compares the record with the rows of the leader, and all other nodes' rows with the leader's.
pub fn judge(cluster: &Cluster, record: &LoadRecord) -> Result<Verdict> {
    let leader = reusing_sessions(|| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH).map(|()| leader)
    })?;
    let mut rows = rows_of(leader)?;
    rows.sort();
    for node in cluster.others(leader.id) {
        let mut theirs = rows_of(node)?;
        theirs.sort();
        ensure!(theirs == rows, "node {} and the leader, node {}, have different rows", node.id, leader.id);
    }
    Ok(record.judge(&rows))
}
