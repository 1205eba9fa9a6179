//! Keeps the servers that bihactl starts for its own work away from other servers' files, archives, slots and publishers.
//!
//! Such a server has a member's configuration, and often a copy of a member's data directory. [`SETTINGS`] disarm the configuration,
//! [`Links`] finds what the copy still shares, and biha's library decides where replay creates tablespaces ([`require_library`]).

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::Result;
use biha_core::confinement::RELOCATED;
use biha_io::replaced;
use biha_pgdata::paths;

use crate::conf::setting;
use crate::files::{self, BrokenLinks};
use crate::host::pid_file::{Owner, PidFile};
use crate::local_server::LocalServer;
use crate::outcome::{Advice, refused};
use crate::sql::version::is_older;

/// The settings of every temporary server.
pub const SETTINGS: [(&str, &str); 9] = [
    ("archive_cleanup_command", ""),
    ("recovery_end_command", ""),
    ("primary_conninfo", ""),
    ("primary_slot_name", ""),
    ("max_logical_replication_workers", "0"),
    ("synchronous_standby_names", ""),
    ("external_pid_file", ""),
    ("logging_collector", "off"),
    ("log_destination", "stderr"),
];
/// A server that recovers a copy must not write into the original's archive either.
pub const NO_ARCHIVING: (&str, &str) = ("archive_mode", "off");
/// The background workers of other libraries run scheduled jobs, and connect to publishers. A hot standby refuses this setting, but
/// starts no worker that waits for the end of recovery.
pub const NO_WORKERS: (&str, &str) = ("max_worker_processes", "0");
const TABLESPACE_MAP: &str = "tablespace_map";
/// The first version whose library confines replay.
const FIRST_VERSION: &str = "0.6.0";

/// A recovering server loads biha's library. An older library would load too, but would confine nothing.
pub fn require_library(server: &LocalServer) -> Result<()> {
    let Some(share) = server.tools.directory("--sharedir") else { return Ok(()) };
    let control = fs::read_to_string(share.join("extension/biha.control")).unwrap_or_default();
    let installed = control.lines().filter_map(setting).find(|(name, _)| name == "default_version");
    if installed.is_some_and(|(_, version)| !is_older(&version, FIRST_VERSION)) {
        return Ok(());
    }
    let bindir = server.tools.bindir.display();
    Err(refused(format!(
        "the recovery needs biha {FIRST_VERSION} or later in the PostgreSQL of \"{bindir}\""
    ))
    .hint("Install biha for that PostgreSQL, or name another one with --bindir."))
}

/// Fails if the configuration would make the server run on another directory.
pub fn require_own_directory(server: &LocalServer) -> Result<()> {
    let configured = server.setting("data_directory")?;
    if fs::canonicalize(&configured).ok() == Some(fs::canonicalize(&server.pgdata)?) {
        return Ok(());
    }
    Err(refused(format!("the copy's configuration names the data directory \"{configured}\""))
        .hint(format!("Correct data_directory in \"{}\".", server.config_file.display())))
}

/// The entries of a data directory through which its server, or bihactl, would write to files that have another name too.
pub struct Links {
    pgdata: PathBuf,
    /// The symbolic links that lead out of the directory.
    pub symbolic: Vec<PathBuf>,
    pub hard: Vec<PathBuf>,
}

impl Links {
    /// Searches a copy. Its `tablespace_map` is first turned into links, which PostgreSQL would otherwise do at the start.
    pub fn of_copy(pgdata: &Path) -> Result<Links> {
        let pgdata = fs::canonicalize(pgdata)?;
        link_tablespaces(&pgdata)?;
        let mut pending = written_entries(&pgdata);
        let mut links = Links { pgdata, symbolic: Vec::new(), hard: Vec::new() };
        while let Some(path) = pending.pop() {
            let entry = path.symlink_metadata()?;
            if entry.is_symlink() {
                if fs::canonicalize(&path).is_ok_and(|target| !target.starts_with(&links.pgdata)) {
                    links.symbolic.push(path);
                }
            } else if entry.is_dir() {
                // No server writes into replaced data.
                pending
                    .extend(entries(&path).into_iter().filter(|entry| !entry.ends_with(replaced::DIRECTORY)));
            } else if entry.nlink() > 1 {
                links.hard.push(path);
            }
        }
        links.symbolic.sort();
        Ok(links)
    }

    /// Fails if a symbolic link leads to the files of a server that runs on this host, or of the server in `also`.
    pub fn refuse_shared(&self, also: Option<&Path>) -> Result<()> {
        let original = match PidFile::read(&self.pgdata)?.owner() {
            Owner::Original(original) => Some(original),
            _ => None,
        };
        let others = running_servers().into_iter().chain(original).chain(also.map(Path::to_owned));
        for other in others.flat_map(fs::canonicalize).filter(|other| *other != self.pgdata) {
            let linked = written_entries(&other).into_iter().chain(entries(&other.join("pg_tblspc")));
            let used: Vec<PathBuf> = linked.flat_map(fs::canonicalize).collect();
            let is_used = |target: PathBuf| {
                // A restore in place works within the leader's directories, and replaced data lies there, but no server uses those parts.
                let is_apart = target.iter().any(|name| {
                    name == paths::RESTORE_WORK_NAME
                        || name.as_bytes().starts_with(replaced::OUTSIDE_PREFIX.as_bytes())
                });
                !is_apart && used.iter().any(|path| target.starts_with(path) || path.starts_with(&target))
            };
            if let Some(link) = self.symbolic.iter().find(|link| fs::canonicalize(link).is_ok_and(is_used)) {
                return Err(refused(format!(
                    "the copy shares \"{}\" with the server that runs on \"{}\"",
                    link.strip_prefix(&self.pgdata)?.display(),
                    other.display()
                ))
                .hint(
                    "Copy that directory too, and make the copy's \
                     link point to the new directory. A backup's command must relocate the tablespaces.",
                ));
            }
        }
        Ok(())
    }

    /// Replaces one of the links by a copy of what it leads to.
    pub fn replace_by_copy(&self, link: &Path) -> Result<()> {
        let staged = files::free_name(&self.pgdata.join(".bihactl-copy"));
        files::copy_tree(link, &staged, BrokenLinks::Fail)?;
        fs::remove_file(link)?;
        // PostgreSQL accepts only links in pg_tblspc.
        let Some(number) = link.file_name().filter(|_| link.parent() == Some(&self.pgdata.join("pg_tblspc")))
        else {
            return Ok(fs::rename(staged, link)?);
        };
        let relocated = self.pgdata.join(RELOCATED);
        fs::create_dir_all(&relocated)?;
        let own = files::free_name(&relocated.join(number));
        Ok(fs::rename(staged, &own).and_then(|()| symlink(own, link))?)
    }
}

/// The time at which an inode was last changed. Unlike the time of modification, no program can restore it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeTime(i64, i64);

impl ChangeTime {
    /// The present time on the clock of the directory's file system.
    pub fn now(directory: &Path) -> Result<ChangeTime> {
        Ok(ChangeTime::of(&tempfile::tempfile_in(directory)?.metadata()?))
    }

    fn of(file: &fs::Metadata) -> ChangeTime {
        ChangeTime(file.ctime(), file.ctime_nsec())
    }

    /// Whether the path is, or contains, a file that has not been written since this time.
    pub fn finds_older_file(self, path: &Path) -> bool {
        match fs::metadata(path) {
            Ok(entry) if entry.is_dir() => entries(path).iter().any(|entry| self.finds_older_file(entry)),
            entry => entry.is_ok_and(|file| ChangeTime::of(&file) < self),
        }
    }
}

/// A mount point has a directory that only root can read.
fn entries(directory: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(directory).into_iter().flatten().flatten();
    all.filter(|entry| entry.file_name() != "lost+found").map(|entry| entry.path()).collect()
}

/// PostgreSQL's directories and the configuration files. Certificates are only read, and a temporary server collects no log.
fn written_entries(pgdata: &Path) -> Vec<PathBuf> {
    let is_written = |name: &str| {
        ["base", "global"].contains(&name)
            || name.starts_with("pg_") && name != "pg_log"
            || name.ends_with(".conf")
    };
    let mut all = entries(pgdata);
    all.retain(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(is_written));
    all
}

/// The data directories of this user's running servers, which are their working directories.
fn running_servers() -> Vec<PathBuf> {
    let mut directories: Vec<PathBuf> =
        entries(Path::new("/proc")).iter().flat_map(|process| fs::read_link(process.join("cwd"))).collect();
    directories.sort();
    directories.dedup();
    directories.retain(|directory| PidFile::read(directory).is_ok_and(|file| file.owner() == Owner::Server));
    directories
}

fn link_tablespaces(pgdata: &Path) -> Result<()> {
    for (link, location) in mapped_tablespaces(pgdata)? {
        symlink(location, link)?;
        files::sync_directory(&pgdata.join("pg_tblspc"))?;
    }
    files::remove_file(&pgdata.join(TABLESPACE_MAP))
}

/// The links that a backup's `tablespace_map` asks for, each with its location. A link that exists already was made by the backup's
/// command, and takes precedence over the original location.
pub fn mapped_tablespaces(pgdata: &Path) -> Result<Vec<(PathBuf, PathBuf)>> {
    let listed = parse_tablespace_map(&files::read(&pgdata.join(TABLESPACE_MAP))?.unwrap_or_default());
    let links =
        listed.into_iter().map(|(number, location)| (pgdata.join(format!("pg_tblspc/{number}")), location));
    Ok(links.filter(|(link, _)| link.symlink_metadata().is_err()).collect())
}

/// A backslash escapes the next byte, which may be the end of a line (`read_tablespace_map` in xlogrecovery.c).
fn parse_tablespace_map(text: &[u8]) -> Vec<(u32, PathBuf)> {
    let (mut lines, mut line, mut bytes) = (Vec::new(), Vec::new(), text.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => line.extend(bytes.next()),
            b'\n' | b'\r' => lines.push(std::mem::take(&mut line)),
            other => line.push(*other),
        }
    }
    let parse = |line: &Vec<u8>| {
        let (number, location) = line.split_at(line.iter().position(|byte| *byte == b' ')?);
        Some((str::from_utf8(number).ok()?.parse().ok()?, OsStr::from_bytes(&location[1..]).into()))
    };
    lines.iter().chain([&line]).filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::pid_file::tests::Occupant;

    #[test]
    fn the_tablespace_map_has_escapes() {
        let parsed = parse_tablespace_map(b"1 /a b\r\n22 /c\\\nd\\\\\nx /e\n3 /f");
        assert_eq!(parsed, [(1, "/a b".into()), (22, "/c\nd\\".into()), (3, "/f".into())]);
    }

    #[test]
    fn a_copy_keeps_no_link_to_other_files() -> Result<()> {
        let root = tempfile::tempdir()?;
        let [copy, live, space] = ["copy", "live", "space"].map(|name| root.path().join(name));
        for directory in [copy.join("pg_tblspc"), copy.join("base"), live.join("pg_tblspc"), space.clone()] {
            fs::create_dir_all(directory)?;
        }
        let originals = [space.join("table"), root.path().join("catalog"), root.path().join("rules")];
        originals.iter().try_for_each(|file| fs::write(file, "original"))?;
        symlink(&space, live.join("pg_tblspc/7"))?;
        fs::write(copy.join("tablespace_map"), format!("7 {}\n", space.display()))?;
        fs::hard_link(&originals[1], copy.join("base/1"))?;
        symlink(&originals[2], copy.join("pg_hba.conf"))?;

        let server = Occupant::start(&live, "postgres");
        let links = Links::of_copy(&copy)?;
        assert!(links.refuse_shared(None).is_err_and(|error| error.to_string().contains("pg_tblspc/7")));
        drop(server);
        assert!(links.refuse_shared(Some(&live)).is_err());
        links.refuse_shared(None)?;

        links.symbolic.iter().chain(&links.hard).try_for_each(|link| links.replace_by_copy(link))?;
        for (own, original) in ["pg_tblspc/7/table", "base/1", "pg_hba.conf"].iter().zip(&originals) {
            assert_eq!(fs::read(copy.join(own))?, b"original");
            fs::write(copy.join(own), "changed")?;
            assert_eq!(fs::read(original)?, b"original");
        }
        assert!(copy.join("pg_tblspc/7").is_symlink());
        Ok(())
    }
}
