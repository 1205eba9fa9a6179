//! The rules by which biha finds the problems of a cluster.
//!
//! **Architecture invariant:** every problem is judged here or by the server itself, and no output has a rule of its own. Only
//! servers apply these rules.
#![forbid(unsafe_code)]

pub mod backups;
pub mod checks;
pub mod choices;
pub mod clients;
pub mod cluster;
pub mod incidents;
pub mod losses;
mod problem;
pub mod releases;
pub mod text;
pub mod transfer;
pub mod upgrade_tasks;
pub mod verification;

pub use problem::{Code, Problem, Severity, keep_start_times, merge};

/// With fewer free bytes a file system counts as full. It is two WAL segments of the usual size.
pub const MIN_FREE_SPACE: u64 = 32 << 20;
/// A file system also counts as full with fewer free inodes. These suffice for a relation's forks and for biha's state files.
const MIN_FREE_INODES: u64 = 16;

/// Whether a file system is full of files. A file system without a fixed number of inodes reports a total of 0.
pub fn lacks_inodes(total: u64, free: u64) -> bool {
    total > 0 && free < MIN_FREE_INODES
}
