//! Compares the data of the nodes while clients write: everything on request, and the footprint of the discarded WAL after a repair.
//!
//! The coordinator asks every node, including its own, through a session ([`connection`]). Those sessions compute the digests
//! ([`answer`]).
//!
//! **Architecture invariant:** only [`answer`], [`common_history`], [`evidence`] and [`connection::Addresses::of`] call PostgreSQL, so a thread can run the rest.

pub mod answer;
pub mod catalog;
pub mod common_history;
mod comparison;
pub mod connection;
pub mod databases;
pub mod evidence;
pub mod names;
mod nodes;
pub mod protocol;
pub mod repair;
pub mod repair_verdict;
pub mod report;

use std::fmt::{self, Display, Formatter};

/// Why a verification has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    Canceled,
    /// The node, or the extension in `biha_db`, is too old.
    Unsupported(biha_core::NodeId),
    /// A node has not answered, for this reason.
    NoAnswer(biha_core::NodeId, String),
    LeaderChanged,
    UnknownDatabase(String),
    UnknownTable(String),
}

impl Display for Error {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Error::Canceled => f.write_str("the verification was canceled"),
            Error::Unsupported(node) => {
                write!(
                    f,
                    "node {node} has a version of biha before 0.7.0, or ALTER EXTENSION biha UPDATE is due"
                )
            }
            Error::NoAnswer(node, why) => write!(f, "node {node} did not answer: {why}"),
            Error::LeaderChanged => f.write_str("the leader changed during the verification"),
            Error::UnknownDatabase(name) => write!(f, "database \"{name}\" does not exist"),
            Error::UnknownTable(name) => write!(f, "table {name} does not exist"),
        }
    }
}

/// The process or thread for which a verification runs.
pub trait Caller {
    /// Called at least ten times a second.
    fn check_canceled(&self) -> Result<(), Error>;

    /// Reports how many bytes of each node have been read for the first time.
    fn progress(&self, _done: u64, _total: u64) {}
}
