//! Reads binary values from another member's server, such as the files in its data directory.

use std::time::Duration;

use biha_core::{Diagnostic, NodeId, failure};

use super::call::{Member, Waiter};
use super::psql::PsqlError;
use super::request::BinaryColumn;

/// How long an answer may take. A segment of the WAL can be large.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The connection's `application_name`.
const NAME: &str = "biha_agent";

/// A part of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// Its path in the data directory, without characters that SQL would have to quote.
    pub path: String,
    /// Where the part begins, in bytes.
    pub offset: u64,
    /// Its length; less comes if the file ends before.
    pub length: u64,
}

/// Reads parts of files in the member's data directory: `None` where there is no such file.
pub fn read_files(
    member: NodeId,
    parts: &[Part],
    is_superseded: impl Fn() -> bool,
) -> Result<Vec<Option<Vec<u8>>>, Diagnostic> {
    let rows: Vec<String> = parts
        .iter()
        .enumerate()
        .map(|(number, part)| format!("({number}, '{}', {}, {})", part.path, part.offset, part.length))
        .collect();
    let query = format!(
        "SELECT pg_read_binary_file(path, start, length, true) FROM (VALUES {}) AS part (number, path, start, length) \
         ORDER BY number",
        rows.join(", ")
    );
    let found = select(member, &[], &query, is_superseded)?;
    match found.len() == parts.len() {
        true => Ok(found),
        false => Err(failure!("node {member} has answered with {} of {} files", found.len(), parts.len())),
    }
}

/// Runs the statements `before`, and then a query of one column on the member's server. Returns the column's values, in
/// binary form.
pub fn select(
    member: NodeId,
    before: &[&str],
    query: &str,
    mut is_superseded: impl Fn() -> bool,
) -> Result<Vec<Option<Vec<u8>>>, Diagnostic> {
    let answer = Member::with_id(member, NAME).and_then(|member| {
        member.call(&BinaryColumn { before, query }, QUERY_TIMEOUT, Waiter::Worker(&mut is_superseded))
    });
    answer.map_err(|error| match error {
        PsqlError::Malformed => failure!("the answer of node {member} is corrupt"),
        error => failure!("node {member} has not answered: {error}"),
    })
}

/// As [`select`], for any thread.
pub fn select_in_thread(conninfo: &str, query: &str) -> Result<Vec<Option<Vec<u8>>>, Diagnostic> {
    let answer =
        Member::at(conninfo, NAME).call(&BinaryColumn { before: &[], query }, QUERY_TIMEOUT, Waiter::Thread);
    answer.map_err(|error| match error {
        PsqlError::Malformed => failure!("the answer is corrupt"),
        error => Diagnostic::of(error),
    })
}
