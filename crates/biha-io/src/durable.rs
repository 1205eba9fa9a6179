//! Writing files so that they survive a crash.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use biha_pgdata::paths;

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
    let mut temporary = PathBuf::from(path).into_os_string();
    temporary.push(".tmp");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&temporary, path)?;
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    File::open(directory)?.sync_all()
}
