//! pgbench as a load.

use std::fs;
use std::process::Command;

use anyhow::Result;

use crate::cluster::Cluster;
use crate::node::Node;
use crate::run::run;
use crate::tools::Running;
use crate::wait::LONG_ENOUGH;

/// A pgbench that connects to this node.
pub fn command(node: &Node) -> Command {
    let mut command = Command::new(node.bindir.join("pgbench"));
    command.args(["-h", &node.address.host, "-p", &node.address.port.to_string(), "-U", "postgres"]);
    // A server with encrypted replication also offers TLS to its clients, whose cost is not biha's.
    command.env("PGSSLMODE", "disable");
    command
}

/// Creates pgbench's tables, and waits until all nodes have them.
pub fn initialize(cluster: &Cluster, scale: u32) -> Result<()> {
    run(command(cluster.leader()?).args(["-i", "-q", "-s", &scale.to_string(), "postgres"]))?;
    cluster.wait_caught_up(LONG_ENOUGH)
}

/// Runs the default script at full speed until the node ends the sessions or the result is dropped, for ten minutes at most.
pub fn start(cluster: &Cluster, node: &Node, clients: u32) -> Result<Running> {
    spawn(cluster, &mut command(node), clients)
}

/// Like [`start`], with transactions that each update 20 random accounts. That changes many pages in a short time.
pub fn start_updates(cluster: &Cluster, node: &Node, clients: u32) -> Result<Running> {
    let (script, accounts) =
        (cluster.directory.join("updates.sql"), node.value("SELECT max(aid) FROM pgbench_accounts")?);
    let random = format!("ARRAY(SELECT (random() * {accounts})::int FROM generate_series(1, 20))");
    fs::write(
        &script,
        format!("UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = ANY ({random})"),
    )?;
    spawn(cluster, command(node).arg("-f").arg(script), clients)
}

fn spawn(cluster: &Cluster, pgbench: &mut Command, clients: u32) -> Result<Running> {
    let options = ["-n", "-c", &clients.to_string(), "-T", "600", "postgres"];
    Running::start(pgbench.args(options), &cluster.directory.join("pgbench.out"))
}
