//! Replaces the old database's files after the commit point. The data directory itself stays, with its configuration, certificates
//! and logs, so it may be a mount point. Each function can be repeated after an interruption.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};
use biha_core::{HardState, Mode, Position, image};
use biha_pgdata::Action::{Remove, Replace};
use biha_pgdata::Procedure::Upgrade;
use biha_pgdata::mounts::is_mount_point;
use biha_pgdata::paths;

use super::control_file::ControlFile;
use super::host::{Host, entries};
use crate::checks::Findings;
use crate::files;
use crate::pause_point::pause_point;

/// The old WAL waits here, because its removal would prolong the pause.
const OLD_WAL: &str = "pg_wal/pgsql_tmp.upgrade";

/// Refuses a layout in which the files could not be linked or renamed.
pub fn check(findings: &mut Findings, host: &Host) -> Result<()> {
    let pgdata = fs::canonicalize(&host.pgdata)?;
    let device = fs::metadata(&pgdata)?.dev();
    let directories = Upgrade.entries(Replace).chain([paths::DIR]).map(|name| pgdata.join(name));
    for path in directories.chain(entries(&pgdata.join("base"))?) {
        let metadata = path.symlink_metadata()?;
        if metadata.is_symlink() || metadata.is_dir() && metadata.dev() != device || is_mount_point(&path) {
            findings.error(
                format!("\"{}\" is a symbolic link or a mount point", path.display()),
                "Only pg_wal, pg_stat_tmp and tablespaces may be outside of the data directory's file system.",
            );
        }
    }
    for link in host.tablespaces()? {
        let new = link.join(&host.new_tablespace_directory);
        if !link.is_symlink() {
            findings.error(
                format!("\"{}\" is an in-place tablespace", link.display()),
                "Move its contents to another tablespace, and drop it.",
            );
        } else if new.exists() {
            findings.error(
                format!("\"{}\" already exists", new.display()),
                "Remove that directory if no server uses it.",
            );
        }
    }
    Ok(())
}

fn move_into(path: &Path, directory: &Path) -> Result<()> {
    let target = directory.join(path.file_name().unwrap_or_default());
    match fs::rename(path, &target) {
        Err(_) if path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) => Ok(()),
        result => result
            .with_context(|| format!("could not rename \"{}\" to \"{}\"", path.display(), target.display())),
    }
}

/// Moves the old database aside.
pub fn clear(host: &Host) -> Result<()> {
    let (aside, wal_aside) = (host.work("old"), host.pgdata.join(OLD_WAL));
    host.create_directory(&aside)?;
    host.create_directory(&wal_aside)?;
    for name in Upgrade.entries(Replace).chain(Upgrade.entries(Remove)) {
        move_into(&host.pgdata.join(name), &aside)?;
        pause_point(&host.pgdata, "upgrade_clearing");
    }
    for path in entries(&host.pgdata.join("pg_wal"))?.iter().filter(|path| is_wal(path)) {
        move_into(path, &wal_aside)?;
    }
    host.sync()
}

/// A separate volume for WAL may hold other files too.
fn is_wal(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let number = name.split('.').next().unwrap_or_default();
    ["archive_status", "summaries"].contains(&&*name)
        || [8, 24].contains(&number.len()) && number.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Moves the new database into the data directory. Its WAL begins at `start`.
pub fn fill(host: &Host, start: Position) -> Result<()> {
    let staged = host.staged().pgdata;
    for path in entries(&staged.join("pg_wal"))? {
        let target = host.pgdata.join(path.strip_prefix(&staged)?);
        if path.is_dir() {
            host.create_directory(&target)?;
        } else {
            fs::copy(&path, &target).with_context(|| format!("could not write \"{}\"", target.display()))?;
        }
    }
    // The control file comes last, so that no server starts with a part of the files.
    for name in Upgrade.entries(Replace).chain(["PG_VERSION"]).rev() {
        move_into(&staged.join(name), &host.pgdata)?;
        pause_point(&host.pgdata, "upgrade_filling");
    }
    if host.mode == Mode::RefereeWithWal {
        let directory = host.pgdata.join("pg_biha/wal");
        host.create_directory(&directory)?;
        files::replace(
            &directory.join("start"),
            format!("{} {}\n", start.timeline, start.lsn).as_bytes(),
            0o600,
        )?;
    }
    rewrite_state(host)?;
    host.sync()
}

/// The other members would take a node that has forgotten its votes for an old copy. Promises to the old leader no longer matter.
fn rewrite_state(host: &Host) -> Result<()> {
    let file = host.pgdata.join("pg_biha/biha.state");
    let HardState { cluster, node, incarnation, term, voted_for, peer_memories, .. } =
        image::decode_state(&fs::read(&file)?)?;
    let identifier = ControlFile::read(&host.new, &host.pgdata)?.checkpoint()?.system_identifier;
    let state = HardState {
        incarnation,
        term,
        voted_for,
        peer_memories,
        ..HardState::new(cluster, identifier, node)
    };
    Ok(biha_io::durable_write(&file, &image::encode_state(&state)?)?)
}

/// The old database is unusable once the new version has written to the linked files.
pub fn remove_old(host: &Host) -> Result<()> {
    host.remove_from_tablespaces(&host.old_tablespace_directory)?;
    files::empty(&host.pgdata.join(OLD_WAL), true)?;
    files::sync_directory(&host.pgdata.join("pg_wal"))?;
    host.remove_work()
}
