//! The rules by which biha finds the problems of a cluster.
//!
//! **Architecture invariant:** every problem is judged here or by the server itself, and no output has a rule of its own. Servers apply
//! these rules. bihactl applies the same rules only on behalf of a server that cannot, such as a server of an earlier release.
#![forbid(unsafe_code)]

pub mod backups;
pub mod checks;
pub mod clients;
pub mod cluster;
pub mod losses;
mod problem;
pub mod releases;
pub mod text;
pub mod transfer;
pub mod upgrade_tasks;

pub use problem::{Code, Problem, Severity, keep_start_times, merge};

/// With fewer free bytes a file system counts as full. It is two WAL segments of the usual size.
pub const MIN_FREE_SPACE: u64 = 32 << 20;
