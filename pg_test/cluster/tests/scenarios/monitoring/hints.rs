//! The command lines in bihactl's hints work as typed: without libpq's variables, on other ports than the default, and with a space
//! and a quote in the names of directories.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines};

/// The rest of the line after `lead`, in the output of a command with this exit status.
fn hint(command: &mut Command, status: i32, lead: &str) -> Result<String> {
    let ended = output(command)?;
    let said = both_streams(&ended);
    ensure!(ended.status.code() == Some(status), "{}: {said}", ended.status);
    after(&said, lead)
}

fn after(said: &str, lead: &str) -> Result<String> {
    let found = said.lines().find_map(|line| Some(line.split_once(lead)?.1.to_owned()));
    found.with_context(|| format!("no line has \"{lead}\": {said}"))
}

/// Runs a line in a shell on the node's host. The runner removes libpq's variables.
fn type_line(cluster: &Cluster, node: &Node, line: &str) -> Result<String> {
    let programs = cluster.bihactl.parent().context("bihactl has no directory")?;
    run_program(node.runner.command("sh").args(["-c", &format!("PATH=$0:$PATH; {line}")]).arg(programs))
}

fn bihactl(cluster: &Cluster, node: &Node, words: &[&str]) -> Command {
    let mut command = node.runner.command(&cluster.bihactl);
    command.args(words);
    command
}

fn node_in(cluster: &mut Cluster, name: &str) -> Result<Node> {
    let (data, log) = (cluster.directory.join(name), cluster.directory.join(format!("{name}.log")));
    Ok(Node { data, log, ..cluster.next_node()? })
}

#[test]
fn a_node_is_started_operated_and_removed_by_its_hints() {
    run(test_name!(), Cluster::builder().nodes(2), &failover_lines(), |cluster, _| {
        let node = node_in(cluster, "Ann's node")?;
        let mut add = provision::bihactl(cluster, "add", &node);
        let start = hint(add.arg("--no-network-check"), 0, "to start it: ")?;
        type_line(cluster, &node, &start)?;
        let node = cluster.adopt(node)?.clone();
        let old = cluster.settle()?;
        let local = |words: &[&str]| {
            let mut command = bihactl(cluster, &node, words);
            command.arg("-D").arg(&node.data);
            command
        };

        let (host, port) = (&old.address.host, old.address.port);
        let conninfo = format!("host={host} port={port} user=postgres password=Secret");
        let mut begin = bihactl(cluster, &node, &["service-mode", "on", "-d", &conninfo]);
        let end = format!("bihactl service-mode {}", hint(&mut begin, 0, ": bihactl service-mode ")?);
        ensure!(!end.contains("Secret"), "{end}");
        let is_on = "SELECT bool_or(service_mode) FROM biha.config()";
        old.wait_biha_value("service mode to begin", is_on, "t", LONG_ENOUGH)?;
        type_line(cluster, &node, &end)?;
        old.wait_biha_value("service mode to end", is_on, "f", LONG_ENOUGH)?;

        cluster.settle()?;
        let switchover =
            hint(&mut local(&["remove", "--id", &old.id.to_string()]), 1, "Switch over first: ")?;
        type_line(cluster, &node, &switchover)?;
        let mut leader = cluster.settle()?;
        ensure!(leader.id != old.id, "{switchover} has not changed the leader");
        if leader.id == node.id {
            run_program(&mut local(&["switchover"]))?;
            leader = cluster.settle()?;
        }

        type_line(cluster, &node, &hint(&mut local(&["remove"]), 1, "Stop it first: ")?)?;
        node.wait_gone(LONG_ENOUGH)?;
        // The node's own server is down, so this hint must lead to another member.
        type_line(cluster, &node, &hint(&mut local(&["remove"]), 1, "through another member: ")?)?;
        leader.wait_biha_value("the removal", "SELECT count(*) FROM biha.config()", "2", LONG_ENOUGH)?;
        cluster.forget(node.id).map(drop)
    });
}

#[test]
fn a_restored_server_is_queried_and_deleted_by_its_hints() {
    run(test_name!(), Cluster::builder().nodes(1), &[], |cluster, _| {
        let copy = node_in(cluster, "Ann's copy")?;
        let leader = cluster.node(1);
        let (host, port) = (&leader.address.host, leader.address.port);
        let backup = format!("pg_basebackup -h {host} -p {port} -U postgres -c fast --no-sync -D %d");
        let mut restore =
            bihactl(cluster, &copy, &["restore", "--yes", "-U", "postgres", "--from-backup", &backup]);
        restore
            .args(["--restore-command", "false", "-p", &copy.address.port.to_string(), "-D"])
            .arg(&copy.data);
        let typed = run_program(&mut restore).and_then(|said| {
            let psql = after(&said, "To connect: ")?;
            let shown = type_line(cluster, &copy, &format!("echo 'SHOW data_directory' | {psql}"))?;
            ensure!(shown.contains("Ann's copy"), "{psql} has reached another server: {shown}");
            type_line(cluster, &copy, &after(&said, "to remove it: ")?)?;
            ensure!(!copy.data.exists() && leader.value("SELECT 1")? == "1", "the copy is still there");
            Ok(())
        });
        if copy.data.exists() {
            copy.kill_all()?;
        }
        typed
    });
}
