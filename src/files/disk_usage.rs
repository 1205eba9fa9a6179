//! How full the file systems of this server are.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use biha_io::files::FileSystem;
use biha_pgdata::tablespaces;

/// A file system is nearly full if less than this share is free.
const LOW_RATIO: f64 = 0.1;

/// The space on one file system.
#[derive(Clone, Debug)]
pub struct DiskUsage {
    /// The server's first directory there.
    pub directory: PathBuf,
    pub free: u64,
    /// The used and the free bytes. As in df, the space that is reserved for root does not count.
    pub total: u64,
}

impl DiskUsage {
    /// The file systems of the data, the WAL and the tablespaces. Missing directories are omitted. Any thread may call this, and may hang.
    pub fn of_server() -> Vec<DiskUsage> {
        let tablespaces = tablespaces::readable("".as_ref());
        let mut devices = BTreeSet::new();
        let read = |path: PathBuf| {
            devices.insert(fs::metadata(&path).ok()?.dev()).then_some(())?;
            let space = FileSystem::of(&path).ok()?;
            let total = space.free_bytes.saturating_add(space.used_bytes);
            if total == 0 {
                return None;
            }
            Some(DiskUsage { directory: fs::canonicalize(path).ok()?, free: space.free_bytes, total })
        };
        [".", "base", "pg_wal"].map(PathBuf::from).into_iter().chain(tablespaces).filter_map(read).collect()
    }

    pub fn free_ratio(&self) -> f64 {
        self.free as f64 / self.total.max(1) as f64
    }

    pub fn is_low(&self) -> bool {
        self.free_ratio() < LOW_RATIO
    }
}

impl Display for DiskUsage {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of {} MB are free for \"{}\"",
            self.free >> 20,
            self.total >> 20,
            self.directory.display()
        )
    }
}
