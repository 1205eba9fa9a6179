//! biha's files in the data directory. The general operations on files are in [`biha_io::files`], and are available under this module's name.

pub mod certificates;
pub mod cluster_conf;
pub mod cluster_rules;
pub mod disk_usage;
pub mod fallback_conf;
pub mod fault;
pub mod last_verification;
pub mod pause_point;
pub mod probation;
pub mod referee;
pub mod replaced;
pub mod rule_lines;
pub mod secrets;
pub mod server_conf;
pub mod slot_directory;
pub mod space;
pub mod standby_signal;
pub mod state_files;

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub use biha_io::files::*;
pub use biha_pgdata::paths;

/// Durably replaces the content of one of the operator's files, which keeps its mode. It may be a link into a directory for
/// configuration files.
pub fn rewrite(file: &Path, text: &[u8]) -> io::Result<()> {
    replace_preserving(&rewritable(file)?, text, 0o600, Ownership::IfPossible)
}

/// The real path of a file, unless [`rewrite`] would change its owner.
pub fn rewritable(file: &Path) -> io::Result<PathBuf> {
    let file = fs::canonicalize(file)?;
    if fs::metadata(&file)?.uid() != fs::metadata(".")?.uid() {
        return Err(io::Error::new(ErrorKind::PermissionDenied, "it belongs to another user"));
    }
    Ok(file)
}

/// Bytes that a user without privileges may still write to the file system of this path.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    Ok(FileSystem::of(path)?.free_bytes)
}

/// Whether the file system of this path has too few free inodes.
pub fn lacks_inodes(path: &Path) -> io::Result<bool> {
    let file_system = FileSystem::of(path)?;
    Ok(biha_health::lacks_inodes(file_system.inodes, file_system.free_inodes))
}
