//! Everything that bihactl does on a server with SQL.

pub mod archiver;
mod client;
mod cluster;
mod configuration;
mod conninfo;
mod facts;
pub mod health;
mod http;
mod login;
mod lossy_text;
mod objects;
mod optional;
pub mod parameters;
pub mod responsive;
mod rotation;
mod schedule;
mod scram_only;
mod server_files;
mod tls;
pub mod verification;
pub mod version;

use tokio_postgres::error::SqlState;

use biha_core::Diagnostic;

use crate::hint;

pub use client::{Client, STATEMENT_TIMEOUT, SqlError};
pub use cluster::{
    ClusterView, Durability, KeptSlot, LossBound, MissingWal, NodeView, ask_members, find_leader, mode_name,
    no_leader, read_cluster, read_view, require_leader,
};
pub use configuration::{Configuration, Origin, ParameterStatus, Setting};
pub use conninfo::{Parameters, Variables};
pub use facts::*;
pub use http::{HttpSetting, HttpSettings, read_http_settings};
pub use login::{CLOSED_STANDBY, Login, MEMBER_USER, NoAnswer, Refusal, os_user};
pub use lossy_text::LossyText;
pub use objects::*;
pub use optional::{Answer, can_call};
pub use rotation::read_rotation;
pub use schedule::Scheduled;
pub use server_files::{RuleLine, ServerFiles};
pub use tls::supports_channel_binding;

/// A server's error with its detail and hint, as psql shows it.
pub fn describe(error: &SqlError) -> String {
    server_error(error).to_string()
}

/// As [`describe`], with the detail and the hint as separate parts.
pub fn server_error(error: &SqlError) -> anyhow::Error {
    let Some(db) = error.as_db_error() else { return Diagnostic::of(error).into() };
    let lock_hint = "It may have waited for a lock: pg_stat_activity and pg_locks show who holds it.";
    let default_hint = if *db.code() == SqlState::QUERY_CANCELED { lock_hint } else { "" };
    let mut report = Diagnostic::new(db.message())
        .detail(db.detail().unwrap_or_default())
        .hint(db.hint().unwrap_or(default_hint));
    // The sentence with the options that reach the cluster follows the last part, whichever part names a command.
    let text = report.to_string();
    let last_part = report.hints.last_mut().or(report.detail.as_mut()).unwrap_or(&mut report.message);
    last_part.push_str(hint::with_route(&text).strip_prefix(&text).unwrap_or_default());
    report.into()
}

/// Did the server go away, rather than answer the request?
pub fn is_loss(error: &SqlError) -> bool {
    match (error, error.code()) {
        (SqlError::Interrupted, _) => false,
        (_, Some(state)) => state.code().starts_with("57P") || state.code().starts_with("08"),
        (_, None) => true,
    }
}
