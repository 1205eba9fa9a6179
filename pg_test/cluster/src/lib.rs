//! The cluster harness: real PostgreSQL servers with biha, faults on command, and an oracle client that
//! remembers every acknowledgement.
//!
//! **Architecture invariant:** nothing here links against biha. The harness sees a cluster as a user and an
//! operator see it: `bihactl`, SQL, signals, links, log files. So it can't be right by sharing a mistake with
//! the code under test.
//!
//! # Threads
//! A scenario runs in a thread of its own ([`scenario::run`]), because a thread that entered a network
//! namespace stays in it. The oracle has one thread more, which inherits that namespace.

#[cfg(feature = "suite")]
pub mod bench;
pub mod browser;
#[cfg(feature = "suite")]
pub mod chaos;
mod cheap_logins;
pub mod checkpointer;
pub mod client;
pub mod cluster;
pub mod comparison;
pub mod cpu_share;
pub mod delay;
pub mod disk;
pub mod entry_points;
pub mod http;
pub mod logs;
pub mod lost_writes;
pub mod need;
pub mod netns;
pub mod network;
pub mod node;
pub mod oracle;
pub mod pause_point;
pub mod pgbench;
pub mod problems;
pub mod process;
pub mod provision;
pub mod proxy;
pub mod random;
pub mod release;
pub mod run;
pub mod scenario;
pub mod service;
mod settle;
pub mod template;
pub mod timer;
pub mod tools;
pub mod verdict;
pub mod wait;
pub mod wal_craft;
pub mod wallclock;
