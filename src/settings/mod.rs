//! Settings: this node's ([`guc`], [`keep_slots`], [`log_level`]), the cluster's ([`cluster`]), and those that stand in for PostgreSQL's own
//! ([`shadows`]).

pub mod client_rules;
pub mod cluster;
pub mod guc;
pub mod keep_slots;
pub mod log_level;
pub mod parameters;
pub mod programs;
pub mod shadows;
mod unreadable_files;
pub mod version;

/// Why a cluster parameter or a client rule cannot be set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invalid {
    pub message: String,
    pub detail: String,
}
