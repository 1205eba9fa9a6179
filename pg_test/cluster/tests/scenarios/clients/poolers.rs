//! psycopg and asyncpg with their defaults work behind PgBouncer, and see no error at a switchover. `make test EXTRA=poolers` runs this.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::entry_points::{
    Host, PGBOUNCER, TRANSACTION_POOLING, expect_behind, pooler_script, set_pooler_script, start_haproxy,
};
use biha_cluster_tests::http::with_http;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::CLIENT;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::{Figures, run};
use biha_cluster_tests::tools::{self, Running};
use biha_cluster_tests::wait::{judges_times, poll_servers, wait_until};
use serde_json::Value;

use crate::clients::pooler::pooler_lines;
use crate::common::LONG_ENOUGH;

/// The number of clients in clients.py.
const CLIENTS: usize = 8;
/// psycopg prepares a statement when it has run five times.
const ROWS_UNTIL_PREPARED: usize = 8;

/// A program that `scripts/test/tools` has installed for these scenarios.
fn tool(path: &str) -> PathBuf {
    tools::external("poolers").join(path)
}

/// Runs PgBouncer with the file that bihactl prints for its version and these options.
fn start_pooler(cluster: &Cluster, program: &Path, options: &[&str]) -> Result<Running> {
    let said = run_program(Command::new(program).arg("--version"))?;
    let version = said.split_whitespace().nth(1).context("no version")?;
    let options = [&["--pgbouncer-version", version], options].concat();
    let running = Host { cluster, id: CLIENT }.pgbouncer(program, &options)?;
    wait_until("the way through the pooler", LONG_ENOUGH, || expect_behind(PGBOUNCER, "f"))?;
    Ok(running)
}

/// The drivers, which end at their first error.
struct Clients {
    running: Running,
    log: PathBuf,
}

impl Clients {
    fn start(cluster: &Cluster) -> Result<Clients> {
        cluster.leader()?.query("CREATE TABLE pooled (id bigserial PRIMARY KEY, client text)")?;
        let mut command = Command::new(tool("python/bin/python"));
        command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../poolers/clients.py"));
        command.arg(format!("postgresql://postgres@127.0.0.1:{PGBOUNCER}/postgres"));
        let log = cluster.directory.join("clients.log");
        let mut clients = Clients { running: Running::start(&mut command, &log)?, log };
        clients.wait_rows(cluster, ROWS_UNTIL_PREPARED)?;
        Ok(clients)
    }

    /// Waits until each client has written so many more rows.
    fn wait_rows(&mut self, cluster: &Cluster, rows: usize) -> Result<()> {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let last = leader.value("SELECT coalesce(max(id), 0) FROM pooled")?;
        let sql = format!("SELECT client FROM pooled WHERE id > {last} GROUP BY 1 HAVING count(*) >= {rows}");
        let ended = poll_servers("rows of each client", LONG_ENOUGH, || {
            let (ended, writers) = (self.running.0.try_wait()?.is_some(), leader.query(&sql)?);
            ensure!(ended || writers.len() == CLIENTS, "only these write: {writers:?}");
            Ok(ended)
        })?;
        ensure!(!ended, "a client saw an error: {}", fs::read_to_string(&self.log)?);
        Ok(())
    }

    /// Stops them, and compares the commits that they were told of with the rows.
    fn stop(mut self, cluster: &Cluster, figures: &mut Figures) -> Result<()> {
        self.running.end()?;
        let said = fs::read_to_string(&self.log)?;
        let report: Value =
            serde_json::from_str(&said).with_context(|| format!("a client saw an error: {said}"))?;
        let stored: u64 = cluster.leader()?.value("SELECT count(*) FROM pooled")?.parse()?;
        ensure!(report["commits"] == stored, "{stored} rows after {report}");
        figures.note("commits", stored);
        figures.note("longest pause in ms", &report["longest_ms"]);
        Ok(())
    }
}

fn switch_behind(name: &str, start_balancer: impl FnOnce(&Cluster) -> Result<Running> + Send) {
    run(name, with_http(), &pooler_lines(), |cluster, figures| {
        let _balancer = start_balancer(cluster)?;
        let _pooler = start_pooler(cluster, &tool("pgbouncer/bin/pgbouncer"), &TRANSACTION_POOLING)?;
        set_pooler_script(cluster, &pooler_script(cluster, &[CLIENT])?)?;
        let mut clients = Clients::start(cluster)?;
        let switchovers = if judges_times() { 100 } else { 4 };
        for number in 1..=switchovers {
            let old = cluster.wait_healthy(LONG_ENOUGH)?;
            let target = cluster.others(old.id)[number % 2];
            cluster.set_leader(old, target.id)?;
            target.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
            clients.wait_rows(cluster, 2).with_context(|| format!("switchover {number}"))?;
        }
        figures.note("switchovers", switchovers);
        clients.stop(cluster, figures)
    });
}

#[test]
fn default_drivers_see_no_switchover_with_haproxy() {
    require(Need::External("poolers".into()));
    let name = test_name!();
    let haproxy = tools::program("haproxy");
    switch_behind(name, |cluster| start_haproxy(cluster, &haproxy));
}

#[test]
fn default_drivers_see_no_switchover_with_the_proxy() {
    require(Need::External("poolers".into()));
    switch_behind(test_name!(), |cluster| Host { cluster, id: CLIENT }.proxy());
}

/// Debian 12 has 1.18, which supports prepared statements only with session pooling.
#[test]
fn default_drivers_work_with_the_systems_pgbouncer() {
    require(Need::External("poolers".into()));
    let name = test_name!();
    let (haproxy, pgbouncer) = (tools::program("haproxy"), tools::program("pgbouncer"));
    run(name, with_http().nodes(1), &[], |cluster, figures| {
        let _balancer = start_haproxy(cluster, &haproxy)?;
        let _pooler = start_pooler(cluster, &pgbouncer, &[])?;
        let mut clients = Clients::start(cluster)?;
        clients.wait_rows(cluster, 2 * ROWS_UNTIL_PREPARED)?;
        clients.stop(cluster, figures)
    });
}
