//! What a process can ask of another member's server, and how psql's output becomes the answer.
//!
//! The requests need only PostgreSQL's own functions, so members with any version of biha answer them.

use std::marker::PhantomData;

use serde::de::DeserializeOwned;

use super::rows;

/// With these bytes a binary copy begins: a signature, flags, and the length of a header that is never there (COPY in
/// PostgreSQL's reference).
const HEADER: &[u8; 19] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";

/// A request with the type of its answer.
pub trait Request {
    type Answer;

    /// The commands for psql. Each runs in its own transaction, and the first error ends the session.
    fn commands(&self) -> Vec<String>;

    /// `None` if the output is malformed.
    fn answer(&self, output: &[u8]) -> Option<Self::Answer>;
}

/// Statements whose answer is psql's text, without its last line ending.
pub struct Statements<'a>(pub &'a [&'a str]);

impl Request for Statements<'_> {
    type Answer = String;

    fn commands(&self) -> Vec<String> {
        self.0.iter().map(|statement| (*statement).to_owned()).collect()
    }

    fn answer(&self, output: &[u8]) -> Option<String> {
        Some(String::from_utf8_lossy(output).trim_end_matches('\n').to_owned())
    }
}

/// Queries whose columns have the names of the fields of `Row`.
pub struct Rows<'a, Row> {
    queries: &'a [&'a str],
    row: PhantomData<Row>,
}

impl<'a, Row> Rows<'a, Row> {
    pub fn of(queries: &'a [&'a str]) -> Self {
        Rows { queries, row: PhantomData }
    }
}

impl<Row: DeserializeOwned> Request for Rows<'_, Row> {
    type Answer = Vec<Row>;

    fn commands(&self) -> Vec<String> {
        self.queries.iter().map(|query| rows::statement(query)).collect()
    }

    fn answer(&self, output: &[u8]) -> Option<Vec<Row>> {
        rows::parse(&String::from_utf8_lossy(output))
    }
}

/// A query of one column, whose values are returned in binary form.
pub struct BinaryColumn<'a> {
    /// Statements that run first, and whose output is ignored.
    pub before: &'a [&'a str],
    pub query: &'a str,
}

impl Request for BinaryColumn<'_> {
    type Answer = Vec<Option<Vec<u8>>>;

    fn commands(&self) -> Vec<String> {
        let mut commands = vec![r"\o /dev/null".to_owned()];
        commands.extend(Statements(self.before).commands());
        commands.push(format!(r"\copy ({}) TO pstdout (FORMAT binary)", self.query));
        commands
    }

    fn answer(&self, output: &[u8]) -> Option<Self::Answer> {
        binary_rows(output)
    }
}

/// The rows of a binary copy of one column.
fn binary_rows(copy: &[u8]) -> Option<Vec<Option<Vec<u8>>>> {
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
        assert_eq!(binary_rows(&copy), Some(vec![Some(b"ab".to_vec()), None, Some(Vec::new())]));
        for length in 0..copy.len() {
            assert_eq!(binary_rows(&copy[..length]), None, "cut off after {length} bytes");
        }
        assert_eq!(binary_rows(&[&copy[..], b"x"].concat()), None, "something follows");
    }
}
