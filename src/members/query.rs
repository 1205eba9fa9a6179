//! Reads binary values from another member's server, such as the files in its data directory.

use std::time::Duration;

use biha_core::{Diagnostic, NodeId, failure};

use crate::members::psql::Psql;

/// How long an answer may take. A segment of the WAL can be large.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The connection's `application_name`.
const NAME: &str = "biha_agent";

/// With these bytes a binary copy begins: a signature, flags, and the length of a header that is never there (COPY in
/// PostgreSQL's reference).
const HEADER: &[u8; 19] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";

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

impl Part {
    /// All of a small file, such as a timeline's history.
    pub fn small_file(path: String) -> Self {
        Part { path, offset: 0, length: 1 << 20 }
    }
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
    is_superseded: impl Fn() -> bool,
) -> Result<Vec<Option<Vec<u8>>>, Diagnostic> {
    let copy = binary_copy(query);
    let commands = [&[r"\o /dev/null"], before, &[copy.as_str()]].concat();
    let answer =
        Psql::start(member, NAME, &commands).and_then(|psql| psql.wait(QUERY_TIMEOUT, is_superseded));
    let answer = answer.map_err(|error| failure!("node {member} has not answered: {error}"))?;
    rows(&answer).ok_or_else(|| failure!("the answer of node {member} is corrupt"))
}

/// As [`select`], for any thread.
pub fn select_in_thread(conninfo: &str, query: &str) -> Result<Vec<Option<Vec<u8>>>, Diagnostic> {
    let answer = Psql::run_in_thread(conninfo, NAME, &[&binary_copy(query)], QUERY_TIMEOUT);
    rows(&answer.map_err(Diagnostic::of)?).ok_or_else(|| Diagnostic::new("the answer is corrupt"))
}

fn binary_copy(query: &str) -> String {
    format!(r"\copy ({query}) TO pstdout (FORMAT binary)")
}

/// The rows of a binary copy of one column.
fn rows(copy: &[u8]) -> Option<Vec<Option<Vec<u8>>>> {
    let mut rest = copy.strip_prefix(HEADER)?;
    let mut rows = Vec::new();
    loop {
        let (columns, after) = rest.split_first_chunk::<2>()?;
        match i16::from_be_bytes(*columns) {
            -1 => return after.is_empty().then_some(rows),
            1 => {}
            _ => return None,
        }
        let (length, after) = after.split_first_chunk::<4>()?;
        let length = i32::from_be_bytes(*length);
        let (value, after) = match usize::try_from(length) {
            Ok(length) => {
                after.split_at_checked(length).map(|(value, after)| (Some(value.to_vec()), after))?
            }
            // -1 stands for NULL.
            Err(_) => (None, after),
        };
        rows.push(value);
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_copy_is_read_whole_or_not_at_all() {
        let copy =
            [&HEADER[..], b"\0\x01\0\0\0\x02ab", b"\0\x01\xff\xff\xff\xff", b"\0\x01\0\0\0\0", b"\xff\xff"];
        let copy = copy.concat();
        assert_eq!(rows(&copy), Some(vec![Some(b"ab".to_vec()), None, Some(Vec::new())]));
        for length in 0..copy.len() {
            assert_eq!(rows(&copy[..length]), None, "cut off after {length} bytes");
        }
        assert_eq!(rows(&[&copy[..], b"x"].concat()), None, "something follows");
    }
}
