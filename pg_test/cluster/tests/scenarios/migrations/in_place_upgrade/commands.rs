//! Runs `bihactl upgrade` on all hosts, and checks the result.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::Oracle;
use biha_cluster_tests::run::{pg_major, private_directory, run};
use biha_cluster_tests::scenario::judge;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, expect_exit};

pub const UPGRADE_TIMEOUT: Duration = Duration::from_secs(600);

/// The programs of the later PostgreSQL.
pub fn new_bindir() -> PathBuf {
    private_directory()
        .join("newest/bin")
        .canonicalize()
        .expect("the scenario has declared Need::LaterPostgres")
}

/// PostgreSQL 15.20 stores a column option that the earlier release 18.6 does not know. Removing it is acceptable only in tests.
pub fn allow_earlier_release(leader: &Node) -> Result<()> {
    for database in
        leader.query("SELECT datname FROM pg_database WHERE datallowconn")?.into_iter().flatten().flatten()
    {
        let update = "SET ROLE NONE; SET search_path = pg_catalog;
            UPDATE pg_attribute SET attoptions = NULL WHERE attrelid >= 16384 AND attoptions::text ~ 'pg_attver'";
        client::query(&leader.address, &database, update, LONG_ENOUGH)?;
    }
    Ok(())
}

/// The running commands by node, each with the file of its output.
#[derive(Default)]
pub struct Commands(BTreeMap<u32, (Child, PathBuf)>);

impl Commands {
    pub fn everywhere(cluster: &Cluster, options: &[&str]) -> Result<Commands> {
        let mut commands = Commands::default();
        cluster.servers().try_for_each(|node| commands.start(cluster, node, options))?;
        Ok(commands)
    }

    pub fn start(&mut self, cluster: &Cluster, node: &Node, options: &[&str]) -> Result<()> {
        let mut command = node.runner.command(&cluster.bihactl);
        command.args(["upgrade", "-D"]).arg(&node.data).arg("--to-bindir").arg(new_bindir()).args(options);
        self.spawn(cluster, node, &mut command)
    }

    pub fn spawn(&mut self, cluster: &Cluster, node: &Node, command: &mut Command) -> Result<()> {
        let path = cluster.directory.join(format!("upgrade{}.out", node.id));
        let file = File::create(&path)?;
        self.0.insert(node.id, (command.stdout(file.try_clone()?).stderr(file).spawn()?, path));
        Ok(())
    }

    pub fn kill(&mut self, id: u32) -> Result<()> {
        let (mut child, _) = self.0.remove(&id).context("no command runs there")?;
        child.kill()?;
        Ok(child.wait().map(drop)?)
    }

    pub fn have_ended(&mut self) -> bool {
        self.0.values_mut().all(|(child, _)| !matches!(child.try_wait(), Ok(None)))
    }

    /// The outputs of all commands, if one of them has failed.
    pub fn failure(&mut self) -> Option<String> {
        let has_failed =
            |child: &mut Child| matches!(child.try_wait(), Ok(Some(status)) if !status.success());
        self.0.values_mut().any(|(child, _)| has_failed(child)).then(|| self.outputs().join("\n"))
    }

    fn outputs(&self) -> Vec<String> {
        self.0.values().map(|(_, path)| fs::read_to_string(path).unwrap_or_default()).collect()
    }

    /// Waits until all commands have exited with this status and have printed `text`. Returns their outputs.
    pub fn expect(mut self, code: i32, text: &str) -> Result<Vec<String>> {
        let statuses = wait_until("the commands to end", UPGRADE_TIMEOUT, || {
            let ended: Vec<_> = self.0.values_mut().filter_map(|(child, _)| child.try_wait().ok()?).collect();
            ensure!(
                ended.len() == self.0.len() || ended.iter().any(|status| status.code() != Some(code)),
                "{}",
                self.outputs().join("\n")
            );
            Ok(ended)
        })?;
        let outputs = self.outputs();
        ensure!(
            statuses.iter().all(|status| status.code() == Some(code))
                && outputs.iter().all(|output| output.contains(text)),
            "expected status {code} and \"{text}\":\n{}",
            outputs.join("\n")
        );
        Ok(outputs)
    }
}

impl Drop for Commands {
    fn drop(&mut self) {
        for (child, _) in self.0.values_mut() {
            child.kill().and_then(|()| child.wait()).ok();
        }
    }
}

/// Changes the harness's description of each node with data.
pub fn change_nodes(cluster: &mut Cluster, change: impl Fn(&mut Node) -> Result<()>) -> Result<()> {
    for id in Vec::from_iter(cluster.nodes().iter().map(|node| node.id)) {
        let mut node = cluster.forget(id)?;
        change(&mut node)?;
        cluster.adopt(node)?;
    }
    Ok(())
}

/// Checks that all servers run the old or the new version, with automatic failover and without remains of the upgrade.
pub fn expect_version(cluster: &Cluster, is_new: bool) -> Result<&Node> {
    let leader = cluster.settle()?;
    ensure!(leader.value("SHOW biha.service_mode")? == "off", "automatic failover is still suspended");
    for node in cluster.servers() {
        let major: u32 = node.value("SELECT current_setting('server_version_num')::int / 10000")?.parse()?;
        ensure!((major > pg_major()?) == is_new, "node {} runs PostgreSQL {major}", node.id);
        for remains in ["pg_biha/pgsql_tmp.upgrade", "pg_wal/pgsql_tmp.upgrade", "pg_biha/upgrade.lock"] {
            ensure!(!node.data.join(remains).exists(), "node {} still has {remains}", node.id);
        }
    }
    Ok(leader)
}

/// Compares all nodes' pages, checks their indexes, kills the leader, and compares the rows with the clients' record.
pub fn prove_upgraded(cluster: &mut Cluster, oracle: Oracle) -> Result<()> {
    change_nodes(cluster, |node| {
        node.bindir = new_bindir();
        Ok(())
    })?;
    let leader = expect_version(cluster, true)?;
    expect_exit(cluster, leader, &["verify"], 0)?;
    leader.query("CREATE EXTENSION amcheck")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    for node in cluster.nodes() {
        let port = node.address.port.to_string();
        run(node.program("pg_amcheck").args([
            "-h",
            &node.address.host,
            "-p",
            &port,
            "-U",
            "postgres",
            "--heapallindexed",
            "postgres",
        ]))?;
    }
    leader.kill_all()?;
    cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
    oracle.wait_acks(5, LONG_ENOUGH)?;
    leader.start()?;
    judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
}
