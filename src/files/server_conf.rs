//! `pg_biha/server.conf`: PostgreSQL's settings that change with the node's role. Only biha writes the file, and
//! postgresql.biha.conf includes it last.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::files::paths;
use crate::pg::compat;
use crate::settings::shadows;

/// How many times the file can be replaced without an fsync before new spare files are made. A switchover takes two or
/// three on each node.
const SPARES: usize = 16;
/// Size of a spare file: one block, which the disk writes completely or not at all.
const BLOCK: usize = 4096;

/// The content of the file.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ServerConf {
    /// `primary_conninfo`; empty if the server is to receive WAL from nobody.
    pub primary_conninfo: String,
    /// `primary_slot_name`.
    pub primary_slot_name: String,
    /// `synchronous_standby_names`, for as long as biha is loaded; empty if commits are asynchronous.
    pub synchronous_standby_names: String,
    /// `synchronized_standby_slots`, for as long as biha is loaded: the slots of the standbys for which logical
    /// replication waits. PostgreSQL 17 and later have it.
    pub synchronized_standby_slots: String,
    /// Whether `restore_command` is to be empty. While no leader is known, the archive may have WAL of a branch that
    /// the cluster has abandoned; and a promotion waits for the command.
    pub blank_restore_command: bool,
    /// `restore_command`, if it is to be neither empty nor the operator's own.
    pub restore_command: Option<String>,
    /// `wal_retrieve_retry_interval` in ms; `None` leaves the operator's value.
    pub retry_interval: Option<u32>,
    /// Whether `default_transaction_read_only` is on, for as long as biha is loaded. Clients that look for a server
    /// that accepts writes then pass this one by (libpq's `target_session_attrs`).
    pub looks_read_only: bool,
    /// `biha.receiver_epoch`.
    pub epoch: i32,
}

impl ServerConf {
    /// The file's text. PostgreSQL applies the settings in this order, so a process that has read the epoch has applied
    /// all others.
    pub fn text(&self) -> String {
        let mut text = String::from("# Written by biha; changes are lost.\n");
        let mut line = |name: &str, value: &str| {
            text.push_str(&format!("{name} = {}\n", biha_io::quote::conf_value(value)));
        };
        line("primary_conninfo", &self.primary_conninfo);
        line("primary_slot_name", &self.primary_slot_name);
        line(&shadows::SYNCHRONOUS_STANDBY_NAMES.to_string_lossy(), &self.synchronous_standby_names);
        if compat::HAS_FAILOVER_SLOTS {
            line(&shadows::SYNCHRONIZED_STANDBY_SLOTS.to_string_lossy(), &self.synchronized_standby_slots);
        }
        if self.blank_restore_command {
            line("restore_command", "");
        } else if let Some(command) = &self.restore_command {
            line("restore_command", command);
        }
        if let Some(ms) = self.retry_interval {
            line("wal_retrieve_retry_interval", &format!("{ms}ms"));
        }
        if self.looks_read_only {
            line(&shadows::LOOKS_READ_ONLY.to_string_lossy(), "on");
        }
        line("biha.receiver_epoch", &self.epoch.to_string());
        text
    }

    /// Writes the file durably: it has this content even after a crash.
    pub fn write(&self) -> io::Result<()> {
        biha_io::durable_write(paths::SERVER_CONF.as_ref(), self.text().as_bytes())
    }

    /// Replaces the file atomically, but does not wait until it is on disk. Before a vote, or on the way to a new
    /// leader, an fsync may take longer than everything else. Nothing is lost without it, because every start of the
    /// server rewrites the file.
    ///
    /// A new file would be dangerous: after a power loss it may consist of zero bytes, and a server does not start with
    /// settings that it cannot read. So this overwrites a spare file, whose block is on disk already, and renames it.
    /// After a power loss the block holds the former empty lines or the new settings. Nothing else reads a spare file,
    /// and each one is used only once.
    pub fn replace(&self) -> io::Result<()> {
        let path = Path::new(paths::SERVER_CONF);
        if replace_by_spare(path, &self.text())? { Ok(()) } else { self.write() }
    }
}

/// Creates the spare files that are missing. It waits for the disk, so it must not be called when time matters.
pub fn keep_spares() -> io::Result<()> {
    make_spares(Path::new(paths::SERVER_CONF))
}

fn spares(path: &Path) -> impl Iterator<Item = PathBuf> {
    (1..=SPARES).map(move |number| path.with_extension(format!("conf.spare{number}")))
}

fn make_spares(path: &Path) -> io::Result<()> {
    let missing = |spare: &PathBuf| !fs::metadata(spare).is_ok_and(|file| file.len() == BLOCK as u64);
    spares(path).filter(missing).try_for_each(|spare| biha_io::durable_write(&spare, &[b'\n'; BLOCK]))
}

/// Replaces the file by a spare one. Returns false if there is none, or if the text is too long for it.
fn replace_by_spare(path: &Path, text: &str) -> io::Result<bool> {
    let mut image = text.as_bytes().to_vec();
    image.resize(BLOCK.max(image.len()), b'\n');
    for spare in spares(path) {
        let Ok(file) = OpenOptions::new().write(true).open(&spare) else { continue };
        if file.metadata()?.len() != image.len() as u64 {
            continue;
        }
        file.write_all_at(&image, 0)?;
        fs::rename(&spare, path)?;
        return Ok(true);
    }
    Ok(false)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_server_without_biha_neither_waits_for_standbys_nor_looks_read_only() {
        let names = "ANY 1 (biha_node_1, biha_node_2)".to_owned();
        let conf =
            ServerConf { synchronous_standby_names: names, looks_read_only: true, ..ServerConf::default() };
        let text = conf.text();
        assert!(
            text.contains("biha.synchronous_standby_names = 'ANY 1 (biha_node_1, biha_node_2)'\n"),
            "{text}"
        );
        for name in ["synchronous_standby_names", "default_transaction_read_only"] {
            assert!(!text.lines().any(|line| line.starts_with(name)), "{text}");
        }
    }

    #[test]
    fn what_replaces_the_file_has_its_block_already() {
        let directory = std::env::temp_dir().join(format!("biha-serverconf-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let path = directory.join("server.conf");
        assert!(!replace_by_spare(&path, "a = 1\n").unwrap(), "there is no spare file");
        make_spares(&path).unwrap();
        let inodes: Vec<u64> = spares(&path).map(|spare| fs::metadata(spare).unwrap().ino()).collect();
        for (number, inode) in inodes.iter().enumerate() {
            assert!(replace_by_spare(&path, &format!("a = {number}\n")).unwrap());
            assert_eq!(fs::metadata(&path).unwrap().ino(), *inode, "no new file");
            let text = fs::read_to_string(&path).unwrap();
            assert_eq!((text.trim_end(), text.len()), (format!("a = {number}").as_str(), BLOCK));
        }
        assert!(!replace_by_spare(&path, "a = 1\n").unwrap(), "none is used twice");
        make_spares(&path).unwrap();
        assert!(!replace_by_spare(&path, &"a".repeat(BLOCK + 1)).unwrap(), "it does not fit");
        fs::remove_dir_all(&directory).unwrap();
    }
}
