//! The commands of docs/start/quick-start.md lead to a cluster that has survived a failover, and print what the page shows.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::process::{kill_below, wait_reaped};
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::LONG_ENOUGH;

const PAGE: &str = include_str!("../../../../../docs/start/quick-start.md");

/// The commands whose result depends on an election or on replication. A reader is slower than those, and the test repeats them.
const REPEATABLE: [&str; 4] = ["bihactl status", "bihactl switchover", "pg_ctl start", "psql -p"];

/// Each command of the page, with the lines of its output that are the same in every run.
fn commands() -> impl Iterator<Item = (&'static str, Vec<&'static str>)> {
    PAGE.split("\n$ ").skip(1).filter_map(|text| {
        let mut lines = text.lines().take_while(|line| *line != "```");
        let command = lines.next()?;
        let is_constant = |line: &&str| *line != "..." && !line.contains(|c: char| c.is_ascii_digit());
        Some((command, lines.filter_map(|line| line.split('|').next()).filter(is_constant).collect()))
    })
}

fn single_spaced(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Each command gets a new shell, which first repeats the commands that have set variables or the working directory.
fn type_page(cluster: &Cluster, directory: &Path) -> Result<()> {
    let node = cluster.node(1);
    let bihactl = cluster.bihactl.parent().context("bihactl has no directory")?;
    let mut prelude = format!("set -e; HOME=/; PATH={}:{}:$PATH", bihactl.display(), node.bindir.display());
    for (command, expected) in commands() {
        let command = command.replace("/tmp/quickstart", &directory.to_string_lossy());
        let is_kill = command.starts_with("kill -9 ");
        // The last follower may still be joining, which a reader is too slow to see.
        let command =
            if is_kill { format!("bihactl status -D node1 --wait=120; {command}") } else { command };
        let attempt = || {
            let ended = output(node.runner.command("sh").args(["-c", &format!("{prelude}; {command}")]))?;
            let printed = single_spaced(&both_streams(&ended));
            let is_complete = expected.iter().all(|line| printed.contains(&single_spaced(line)));
            ensure!(ended.status.success() && is_complete, "{command}: {}: {printed}", ended.status);
            Ok(())
        };
        if REPEATABLE.iter().any(|start| command.starts_with(start)) {
            wait_until(&command, LONG_ENOUGH, attempt)?;
        } else {
            attempt()?;
        }
        if is_kill {
            // The harness has adopted the postmaster, and PostgreSQL takes a zombie for a running server.
            let lock = fs::read_to_string(directory.join("node1/postmaster.pid"))?;
            wait_reaped(lock.lines().next().unwrap_or_default().parse()?, LONG_ENOUGH)?;
        } else if command.starts_with("DB=") {
            prelude += &format!("; {command}");
        } else if command.starts_with("mkdir ") {
            prelude += &format!("; cd {}", directory.display());
        }
    }
    Ok(())
}

#[test]
fn the_quick_start_survives_a_failover() {
    assert!(commands().any(|(command, _)| command.starts_with("kill -9")), "the page has no failover");
    // The harness's server is not used. Its network namespace keeps the page's ports free.
    let builder = Cluster::builder().nodes(1).network(Network::Namespaces);
    run(test_name!(), builder, &[], |cluster, _| {
        let directory = cluster.directory.join("quickstart");
        let typed = type_page(cluster, &directory);
        if directory.exists() {
            kill_below(&directory)?;
        }
        typed
    });
}
