//! Clients with the connection strings of the documentation, and with that of `biha.conninfo()`, notice that the leader's host has
//! vanished, and find the new leader.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::run::{both_streams, output, pg_bindir};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, failover_lines};

/// The page's strings for libpq, with this cluster's hosts and ports in the place of the page's.
fn documented(cluster: &Cluster) -> Result<Vec<String>> {
    let page =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/configure/connect.md"))?;
    let addresses = cluster.addresses();
    let list = |part: &dyn Fn(usize) -> String| (0..addresses.len()).map(part).collect::<Vec<_>>().join(",");
    let hosts = list(&|i| addresses[i].host.clone());
    let ports = list(&|i| addresses[i].port.to_string());
    let pairs = list(&|i| format!("{}:{}", addresses[i].host, addresses[i].port));
    let here = |line: &str| match line {
        line if line.starts_with("host=") => line
            .replace("db1,db2,db3", &hosts)
            .replace("port=5432", &format!("port={ports}"))
            .replace("dbname=shop user=app", "dbname=postgres user=postgres"),
        line => line.replace("app@db1,db2,db3/shop", &format!("postgres@{pairs}/postgres")),
    };
    let strings: Vec<_> = page
        .lines()
        .filter(|line| line.starts_with("host=db1,db2,db3 ") || line.starts_with("postgresql://"))
        .map(here)
        .collect();
    ensure!(strings.len() == 2, "the page has other strings than this test expects: {strings:?}");
    Ok(strings)
}

/// A connection that a program keeps open. It is killed when it is dropped.
struct Open {
    psql: Child,
    what: String,
}

impl Open {
    /// Connects, and waits for the answer to a first statement.
    fn start(string: &str, what: &str) -> Result<Open> {
        let mut psql = psql(string)?;
        let psql = psql.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let mut open = Open { psql, what: format!("{what}, with {string}") };
        open.say("SELECT 'here'")?;
        let mut answer = String::new();
        BufReader::new(open.psql.stdout.take().context("no pipe")?).read_line(&mut answer)?;
        ensure!(answer == "here\n", "no answer {}: {answer}", open.what);
        Ok(open)
    }

    fn say(&mut self, sql: &str) -> Result<()> {
        Ok(writeln!(self.psql.stdin.as_ref().context("no pipe")?, "{sql};")?)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        // It may have ended by itself.
        self.psql.kill().ok();
        self.psql.wait().ok();
    }
}

fn psql(string: &str) -> Result<Command> {
    let mut psql = Command::new(pg_bindir()?.join("psql"));
    psql.args(["-XAtq", string]);
    Ok(psql)
}

#[test]
fn open_connections_end_with_a_vanished_host() {
    let builder = Cluster::builder().network(Network::Namespaces);
    run(test_name!(), builder, &failover_lines(), |cluster, figures| {
        let leader = cluster.leader()?;
        let mut strings = documented(cluster)?;
        let own = leader.biha_value("SELECT biha.conninfo('postgres')")?;

        let (mut idle, mut waiting) = (Vec::new(), Vec::new());
        for string in &strings {
            idle.push(Open::start(string, "a statement after the loss")?);
            let mut open = Open::start(string, "an answer that never comes")?;
            open.say("SELECT pg_sleep(3600)")?;
            waiting.push(open);
        }
        // This one has no keepalives, which not all drivers know. So only a connection that sends something is sure to end.
        strings.push(format!("{own} user=postgres"));
        idle.push(Open::start(&strings[2], "a statement after the loss")?);
        let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        leader.wait_value("the waiting clients", sleeping, &waiting.len().to_string(), LONG_ENOUGH)?;

        cluster.silence(leader.id)?;
        let lost = Instant::now();
        idle.iter_mut().try_for_each(|open| open.say("SELECT 1"))?;
        for open in idle.iter_mut().chain(&mut waiting) {
            // Without the strings' limits it is a quarter of an hour, or two hours.
            let status = wait_until(&format!("the end of {}", open.what), LONG_ENOUGH, || {
                open.psql.try_wait()?.context("it goes on")
            })?;
            ensure!(!status.success(), "{} ended without an error", open.what);
        }
        figures.time("all ended after", lost.elapsed());

        // The host is still silent, and a pool connects anew with the same string.
        let new = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        for string in &strings {
            let found = output(psql(string)?.args(["-c", "SHOW biha.id"]))?;
            let text = both_streams(&found);
            ensure!(text.trim() == new.id.to_string(), "{string} does not lead to node {}: {text}", new.id);
        }
        cluster.heal()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}
