//! The parts of shared memory through which the controller, the agent and the sessions of a server talk to each other.
//!
//! Shared memory is a view: the state files are the truth. PostgreSQL recreates it at every start and whenever it
//! restarts after the crash of one process.
//!
//! # Concurrency
//! Single words are atomics, each struct with its reason. Everything longer is a [`shared::Encoded`] value behind an LWLock.
//! Values are encoded before the lock is taken and decoded after it is released: while it is held bytes are copied, or a short
//! list is edited, so that no ERROR can be raised there.

mod agent;
pub mod backups;
pub mod block_repairs;
pub mod callbacks;
pub mod checks_worker;
pub mod clients;
mod commit_rule;
mod commits;
mod consumer_rule;
pub mod counts;
pub mod damaged_pages;
mod disks;
mod gate;
pub mod health;
mod hold;
pub mod incidents;
mod latches;
pub mod leader_wal;
pub mod mailbox;
pub mod max_loss;
pub mod orders;
pub mod outcomes;
mod page_list;
pub mod parameters;
pub mod secrets;
mod shared;
mod status;
pub mod verification;

use std::sync::atomic::{AtomicBool, Ordering};

pub use self::agent::{agent, receiver_epoch_assigned};
pub use self::commit_rule::{set_commit_rule, site_rule};
pub use self::commits::commits;
pub use self::consumer_rule::{consumer_rule, set_consumer_rule};
pub use self::disks::disks;
pub use self::gate::gate;
pub use self::hold::hold;
pub use self::latches::latches;
pub use self::status::{HeartbeatGaps, MemberStatus, Status, publish, status};

/// Set in the postmaster, whose other processes inherit it.
static EXISTS: AtomicBool = AtomicBool::new(false);

/// Asks PostgreSQL for the shared memory. Called in `_PG_init`, and only on a configured node.
pub fn register() {
    EXISTS.store(true, Ordering::Relaxed);
    gate::register();
    commits::register();
    clients::register();
    health::register();
    checks_worker::register();
    outcomes::register();
    backups::register();
    incidents::register();
    hold::register();
    agent::register();
    consumer_rule::register();
    disks::register();
    latches::register();
    commit_rule::register();
    max_loss::register();
    status::register();
    orders::register();
    mailbox::register();
    callbacks::register();
    block_repairs::register();
    leader_wal::register();
    parameters::register();
    secrets::register();
    verification::register();
}

/// Whether the shared memory was made. It was not if biha is not configured, or is not in `shared_preload_libraries`.
pub fn exists() -> bool {
    EXISTS.load(Ordering::Relaxed)
}
