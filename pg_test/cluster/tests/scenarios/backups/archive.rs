//! An archive, and what PostgreSQL without biha restores from it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Address, query, single};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::process::kill_all;
use biha_cluster_tests::run::{base_directory, make_directory, run as run_program};
use biha_cluster_tests::wait::{poll_servers, wait_until};

use crate::common::LONG_ENOUGH;

/// The lines about a file that could not be archived.
pub const REFUSED: [Expected; 4] = [
    expect("WARNING:  the archive refuses * and is not known to have it", "the file is kept and retried"),
    expect("failed too many times, will try again later", "the archive refuses a file"),
    expect(
        "archiver 58P01 WARNING:  could not rename file *.ready",
        "the archive accepts a file that was just deferred",
    ),
    expect(
        "archiver 58P01 WARNING:  could not open file *.ready",
        "PostgreSQL 15 reports the same race like this",
    ),
];

/// A directory into which all nodes archive. Like the command in PostgreSQL's manual, its command refuses a file that is there
/// already.
pub struct Archive(PathBuf);

impl Archive {
    pub fn make() -> Result<Archive> {
        let path = base_directory().join(format!("biha-archive-{}", std::process::id()));
        make_directory(&path)?;
        Ok(Archive(path))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// A cluster that archives here.
    pub fn of(&self, cluster: Builder) -> Builder {
        self.by(cluster, &format!("test ! -f {}/%f && ", self.0.display()))
    }

    /// A cluster that archives here. The command takes a file again, as those of backup tools do.
    pub fn that_takes_all(&self, cluster: Builder) -> Builder {
        self.by(cluster, "")
    }

    fn by(&self, cluster: Builder, check: &str) -> Builder {
        let (archive, file) = (self.0.display(), format!("{}/%f", self.0.display()));
        let command = format!(
            "test ! -f {archive}/down && test ! -f {file}.no && {check}cp %p {file}.new && mv {file}.new {file}"
        );
        cluster.setting("archive_mode", "on").setting("archive_command", &command)
    }

    /// From now on it takes nothing.
    pub fn take_down(&self) -> Result<()> {
        fs::write(self.0.join("down"), "").context("the archive's directory")
    }

    /// Refuses one file, as a nearly full disk refuses a large one, or accepts it again.
    pub fn refuse(&self, name: &str, refuses: bool) -> Result<()> {
        let marker = self.0.join(format!("{name}.no"));
        Ok(if refuses { fs::write(marker, "") } else { fs::remove_file(marker) }?)
    }

    /// The `restore_command` for this archive.
    pub fn restore_command(&self) -> String {
        format!("cp {}/%f %p 2>/dev/null", self.0.display())
    }

    /// It works again.
    pub fn bring_up(&self) -> Result<()> {
        fs::remove_file(self.0.join("down")).context("the archive's directory")
    }

    pub fn wait_for(&self, segment: &str) -> Result<()> {
        wait_until(&format!("segment {segment} in the archive"), 2 * LONG_ENOUGH, || {
            ensure!(self.0.join(segment).exists(), "it is not there");
            Ok(())
        })
    }
}

impl Drop for Archive {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Makes a base backup of this node.
pub fn base_backup(cluster: &Cluster, node: &Node) -> Result<PathBuf> {
    let backup = cluster.directory.join("restored");
    let mut command = node.program("pg_basebackup");
    command.args(["-h", &node.address.host, "-p", &node.address.port.to_string()]);
    run_program(command.args(["-U", "postgres", "-c", "fast", "-D"]).arg(&backup))?;
    Ok(backup)
}

/// Restores the backup without biha on the network of `host`. Gives the number of rows, and the timeline that the
/// restored server opened.
pub fn restore(host: &Node, backup: &Path, archive: &Path) -> Result<(String, u32)> {
    let address = Address { port: host.address.port + 5, ..host.address.clone() };
    // These settings replace all of the cluster's, so biha is not loaded.
    let settings = format!(
        "port = {}\nlisten_addresses = '*'\nunix_socket_directories = ''\nmax_wal_senders = 20\n\
         max_replication_slots = 20\nmax_worker_processes = 32\nmax_connections = 200\n\
         restore_command = 'cp {}/%f %p'\nrecovery_target_timeline = latest\n",
        address.port,
        archive.display(),
    );
    let restored =
        Node { address, data: backup.to_path_buf(), log: backup.with_extension("log"), ..host.clone() };
    fs::write(backup.join("postgresql.conf"), settings)?;
    fs::write(backup.join("postgresql.auto.conf"), "")?;
    // The backup of a leader has this file as well, as long as other nodes could lead.
    fs::remove_file(backup.join("standby.signal"))?;
    fs::write(backup.join("recovery.signal"), "")?;
    let result = (|| {
        restored.start()?;
        poll_servers("the restored server to end recovery", LONG_ENOUGH, || {
            ensure!(!restored.in_recovery()?, "it is in recovery");
            Ok(())
        })?;
        ensure!(restored.value("SHOW shared_preload_libraries")?.is_empty(), "the restored server has biha");
        let rows = query(&restored.address, "postgres", "SELECT count(*) FROM t", LONG_ENOUGH)?;
        Ok((single(rows)?, restored.timeline()?))
    })();
    kill_all(backup)?;
    result
}
