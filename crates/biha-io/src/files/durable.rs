//! Writing files so that they survive a crash.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use biha_pgdata::paths;
use tempfile::NamedTempFile;

use super::{sync_parent, with_suffix};

/// The name of a file whose space [`durable_write`] takes for other files of that directory when the disk is full.
pub const RESERVE_FILE: &str = paths::name(paths::RESERVE);
/// The reserve is released in steps of so many bytes, because other processes take whatever is free.
const RESERVE_STEP: u64 = 32 << 10;

/// Replaces a file's content atomically: writes a new file (mode 0600), syncs it, renames it, and syncs the
/// directory. After an error either the old or the new content is there, never a mixture. If the last fsync
/// failed it is not known which of the two (fsync(2)), so the caller must rely on neither.
pub fn durable_write(path: &Path, content: &[u8]) -> io::Result<()> {
    let is_full =
        |error: &io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    loop {
        match replace(path, content) {
            Err(error) if is_full(&error) && shrink(&path.with_file_name(RESERVE_FILE)).is_ok() => {}
            result => return result,
        }
    }
}

fn shrink(reserve: &Path) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(reserve)?;
    file.set_len(file.metadata()?.len().checked_sub(RESERVE_STEP).ok_or(ErrorKind::StorageFull)?)?;
    file.sync_all()
}

fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = with_suffix(path, ".tmp");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&temporary, path)?;
    sync_parent(path)
}

/// What [`replace_preserving`] does if the new file cannot get the owner and the group of the old file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// The replacement fails.
    Required,
    /// The new file belongs to this process.
    IfPossible,
}

/// As [`durable_write`], for one of the operator's files, which keeps its mode, owner and group. A file that does not exist gets
/// `new_mode`. The temporary file has a random name, so that it overwrites none of the operator's files.
pub fn replace_preserving(
    path: &Path,
    content: &[u8],
    new_mode: u32,
    ownership: Ownership,
) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    let mut file = NamedTempFile::with_prefix_in(".biha-", directory)?;
    file.write_all(content)?;
    let mut mode = new_mode;
    if let Ok(old) = fs::metadata(path) {
        mode = old.mode() & 0o7777;
        let new = file.as_file().metadata()?;
        if (old.uid(), old.gid()) != (new.uid(), new.gid()) {
            let changed = fchown(file.as_file(), Some(old.uid()), Some(old.gid()));
            if ownership == Ownership::Required {
                changed?;
            }
        }
    }
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    file.as_file().sync_all()?;
    file.persist(path).map_err(|failure| failure.error)?;
    sync_parent(path)
}
