//! Incremental backups of PostgreSQL 17 and later, and what a plain server restores from them.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::Address;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::{both_streams, make_directory, output, run as run_program};
use biha_health::releases::has_faulty_incremental_backups;

use crate::common::{LONG_ENOUGH, base_backup};

pub const REFUSED_BACKUP: [Expected; 2] = [
    expect("walsender 55000 ERROR:  ", "an incremental backup is refused"),
    expect("WARNING:  aborting backup due to backend exiting", "an incremental backup is refused"),
];

/// A full backup, and the incremental backups that build on it.
pub struct Chain {
    directory: PathBuf,
    backups: Vec<PathBuf>,
}

impl Chain {
    /// Replaces the cluster's last chain by a full backup of this node.
    pub fn begin(cluster: &Cluster, node: &Node) -> Result<Chain> {
        let directory = cluster.directory.join("chain");
        remove(&directory)?;
        make_directory(&directory)?;
        let full = directory.join("0");
        run_program(&mut base_backup(node, &full))?;
        Ok(Chain { directory, backups: vec![full] })
    }

    pub fn length(&self) -> usize {
        self.backups.len()
    }

    /// Adds an incremental backup of this node. The inner error is the server's refusal.
    pub fn extend(&mut self, node: &Node) -> Result<Result<(), String>> {
        let next = self.directory.join(self.backups.len().to_string());
        let manifest = self.backups.last().context("no backup")?.join("backup_manifest");
        let ended = output(base_backup(node, &next).arg("--incremental").arg(manifest))?;
        if !ended.status.success() {
            let said = both_streams(&ended);
            ensure!(said.contains("could not initiate base backup: ERROR"), "the backup has failed: {said}");
            return Ok(Err(said));
        }
        self.backups.push(next);
        Ok(Ok(()))
    }

    /// Combines the backups, starts a server without biha beside `host`, and returns the value of this query.
    pub fn restored(&self, host: &Node, sql: &str) -> Result<String> {
        let data = self.directory.join("restored");
        remove(&data)?;
        let mut combine = host.program("pg_combinebackup");
        run_program(combine.args(["--no-sync", "--no-manifest"]).args(&self.backups).arg("-o").arg(&data))?;
        let address = Address { port: host.address.port + 5, ..host.address.clone() };
        let settings = format!(
            "port = {}\nlisten_addresses = '*'\nunix_socket_directories = ''\nhot_standby = off\nfsync = off\nautovacuum = off\n\
             shared_buffers = 4MB\nrestore_command = 'false'\n",
            address.port
        );
        fs::write(data.join("postgresql.conf"), settings)?;
        fs::write(data.join("postgresql.auto.conf"), "")?;
        if data.join("standby.signal").exists() {
            fs::rename(data.join("standby.signal"), data.join("recovery.signal"))?;
        }
        let server = Node { address, log: data.with_extension("log"), data, ..host.clone() };
        let value =
            server.start().and_then(|()| server.wait_answers(LONG_ENOUGH)).and_then(|()| server.value(sql));
        server.quit();
        server.kill_all()?;
        value
    }
}

fn remove(directory: &Path) -> Result<()> {
    if directory.exists() { Ok(fs::remove_dir_all(directory)?) } else { Ok(()) }
}

/// Whether biha guards this server's incremental backups.
pub fn is_faulty_release(node: &Node) -> Result<bool> {
    Ok(has_faulty_incremental_backups(node.value("SHOW server_version_num")?.parse()?))
}

/// A follower's backup begins at its last restartpoint, which must follow the end of the earlier backup.
pub fn prepare_backup(cluster: &Cluster) -> Result<()> {
    let leader = cluster.wait_healthy(LONG_ENOUGH)?;
    leader.query("SELECT pg_logical_emit_message(true, 'test', '')")?;
    leader.query("CHECKPOINT")?;
    cluster.wait_caught_up(LONG_ENOUGH)
}
