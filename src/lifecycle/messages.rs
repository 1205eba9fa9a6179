//! What the postmaster writes to the server's log about its own life.

use std::io;

use crate::pg::report::ToPostgres;
use biha_core::Diagnostic;
use pgrx::{PgLogLevel, PgSqlErrorCode};

/// Reports a message to PostgreSQL's log. With level FATAL it ends the postmaster.
pub fn report(level: PgLogLevel, text: String, hint: Option<&str>) {
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    Diagnostic::new(text).hint(hint.unwrap_or_default()).report(level, code);
}

/// Logs a step of a restart in place.
#[cfg(not(test))]
pub fn log(text: &str, hint: Option<&str>) {
    report(PgLogLevel::LOG, text.to_string(), hint);
}

/// The same in a unit test, which has no server to link with.
#[cfg(test)]
pub fn log(text: &str, hint: Option<&str>) {
    eprintln!("{text} {hint:?}");
}

/// Warns of an error that stops nothing: "could not `what`".
#[cfg(not(test))]
pub fn warn_could_not(what: &str, error: &io::Error) {
    report(PgLogLevel::WARNING, format!("could not {what}: {error}"), None);
}

/// The same in a unit test, which has no server to link with.
#[cfg(test)]
pub fn warn_could_not(what: &str, error: &io::Error) {
    eprintln!("could not {what}: {error}");
}
