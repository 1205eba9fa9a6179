//! The SQL functions of schema biha.
//!
//! Functions that read take what they show from shared memory, and do not wait. Two of them log in to the other members for that
//! ([`health`], [`service_mode`]), and [`wait_for_lsn`] waits, as its name says. Functions that change something submit a
//! command to the controller, which forwards to the leader what only the leader may do. The functions of [`parameters`] write a table instead.
//!
//! **Architecture invariant:** nothing here decides, or writes a file.

mod command;
mod commit_outcome;
mod commit_token;
mod conninfo;
mod dry_run;
mod durability;
mod encryption;
mod force_quorum;
mod forecast;
mod health;
mod heartbeat_gaps;
mod kept_slots;
mod lost;
mod max_loss;
mod member;
mod missing_wal;
mod monitoring;
mod node_error;
mod open_transactions;
mod parameters;
mod prewarm;
mod problems;
mod read;
mod reclone;
mod reload;
mod repair_block;
mod replay_lag;
mod restart;
mod restore;
mod rotation;
mod schedule;
mod service_mode;
mod standby_names;
mod switchover;
mod topology;
mod verify;
mod wait_for_lsn;

use biha_core::Diagnostic;
use pgrx::PgSqlErrorCode;

use crate::board::{self, Status};
use crate::pg::client::Client;
use crate::pg::report::ToPostgres;

/// The status that the controller has published. Raises an ERROR if biha does not run on this server.
fn published_status() -> Status {
    require_member();
    board::status()
        .unwrap_or_else(|| does_not_run("See the server log for why the biha controller is not running."))
}

/// Raises an ERROR if this server is no member of a cluster.
fn require_member() {
    if !board::exists() {
        does_not_run(
            "biha must be in shared_preload_libraries, and biha.id must be set; \"bihactl init\" and \
             \"bihactl add\" do that.",
        )
    }
}

fn does_not_run(hint: &str) -> ! {
    error_with_hint(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "biha is not running on this server",
        hint,
    )
}

fn error_with_hint(code: PgSqlErrorCode, text: impl Into<String>, hint: &str) -> ! {
    error_with_detail(code, text, "", hint)
}

fn error_with_detail(code: PgSqlErrorCode, text: impl Into<String>, detail: &str, hint: &str) -> ! {
    Diagnostic::new(text).detail(detail).hint(hint).raise(code)
}

fn invalid(text: impl Into<String>, hint: &str) -> ! {
    error_with_hint(PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE, text, hint)
}

/// An argument that must not be null. The functions are not STRICT: a call that returned null and did nothing could be
/// taken for one that has succeeded.
fn require<T>(name: &str, value: Option<T>) -> T {
    match value {
        Some(value) => value,
        None => error_with_hint(
            PgSqlErrorCode::ERRCODE_NULL_VALUE_NOT_ALLOWED,
            format!("{name} must not be null"),
            "",
        ),
    }
}

/// A numeric argument that must not be null or negative.
fn non_negative(name: &str, value: Option<i32>) -> u32 {
    match u32::try_from(require(name, value)) {
        Ok(value) => value,
        Err(_) => invalid(format!("{name} must not be negative"), ""),
    }
}

/// An argument that is a node's number.
fn node_id(value: Option<i32>) -> biha_core::NodeId {
    let id = non_negative("node number", value);
    if id == 0 {
        invalid("a node's number is at least 1", "");
    }
    biha_core::NodeId(id)
}

/// Raises an ERROR unless the client is a member or a superuser. Whoever may call biha's functions may not read all tables.
fn require_access_to_blocks() {
    if !Client::of_this_session().is_some_and(|client| client.is_superuser() || client.is_member()) {
        error_with_hint(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "only the members of the cluster may read blocks",
            "",
        );
    }
}
