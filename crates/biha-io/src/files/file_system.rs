//! The space on a file system.

use std::io;
use std::path::Path;

/// What statvfs(2) reports. As in df, the space that is reserved for root counts as neither free nor used.
#[derive(Clone, Copy, Debug)]
pub struct FileSystem {
    /// The bytes that a user without privileges may still write.
    pub free_bytes: u64,
    /// The bytes that files occupy.
    pub used_bytes: u64,
    /// The number of inodes, which is 0 if that number is not fixed.
    pub inodes: u64,
    /// The inodes that a user without privileges may still use.
    pub free_inodes: u64,
}

impl FileSystem {
    /// The file system that contains this path.
    pub fn of(path: &Path) -> io::Result<FileSystem> {
        let status = rustix::fs::statvfs(path)?;
        let used_blocks = status.f_blocks.saturating_sub(status.f_bfree);
        Ok(FileSystem {
            free_bytes: status.f_bavail.saturating_mul(status.f_frsize),
            used_bytes: used_blocks.saturating_mul(status.f_frsize),
            inodes: status.f_files,
            free_inodes: status.f_favail,
        })
    }
}
