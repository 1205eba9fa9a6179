//! Ends a leader's WAL at a chosen place, like `emit_wal` in PostgreSQL's tests. The cluster must have small segments.

use anyhow::{Result, bail};

use crate::client::{Session, single};

/// The size of a WAL page, in bytes.
pub const PAGE: u64 = 8192;
/// The size of a segment with [`small_segments`](crate::cluster::Builder::small_segments), in bytes.
pub const SEGMENT: u64 = 1 << 20;
/// The sizes of the headers of a page, and of a segment's first page.
const PAGE_HEADER: u64 = 24;
const SEGMENT_HEADER: u64 = 40;
/// The least padding. A shorter record would have a shorter header.
const MIN_PADDING: u64 = 256;
/// Three or four commits reach a boundary, unless another process writes WAL in between.
const MAX_COMMITS: usize = 100;

/// A statement that adds a record with so many bytes of payload to its transaction.
pub fn padding(bytes: u64) -> String {
    format!("SELECT pg_logical_emit_message(true, 'padding', repeat('x', {bytes}))")
}

/// The end of the last record. At a boundary the insert position is already behind the next page's header.
pub fn end_of_wal(session: &Session) -> Result<u64> {
    let next: u64 = single(session.query("SELECT pg_current_wal_insert_lsn() - '0/0'")?)?.parse()?;
    Ok(match (next % SEGMENT, next % PAGE) {
        (SEGMENT_HEADER, _) => next - SEGMENT_HEADER,
        (_, PAGE_HEADER) => next - PAGE_HEADER,
        _ => next,
    })
}

/// Commits until a commit record ends at a multiple of `unit`, and returns that position. `commit` must run the same transaction
/// each time, with the [`padding`] of so many bytes.
pub fn fill_to_boundary(session: &Session, unit: u64, commit: impl FnMut(u64) -> Result<()>) -> Result<u64> {
    fill(session, unit, 0, commit)
}

/// Like [`fill_to_boundary`], but the commit record begins in one segment and ends in the next.
pub fn fill_across_segments(session: &Session, commit: impl FnMut(u64) -> Result<()>) -> Result<u64> {
    // A commit record has at least 34 bytes.
    fill(session, SEGMENT, 16, commit)
}

/// Commits until `excess` bytes of a commit record lie after a multiple of `unit`, which must then be a segment.
fn fill(session: &Session, unit: u64, excess: u64, mut commit: impl FnMut(u64) -> Result<()>) -> Result<u64> {
    const SEGMENT_HEADER: u64 = 40;
    let goal = if excess == 0 { 0 } else { SEGMENT_HEADER + excess };
    // What a transaction writes besides its padding is measured, because it depends on the version of PostgreSQL.
    let mut overhead = None;
    let mut start = end_of_wal(session)?;
    for _ in 0..MAX_COMMITS {
        let left = unit - start % unit;
        let bytes = match overhead {
            // This ends in the middle of the last page.
            _ if left > PAGE => left - left / PAGE * PAGE_HEADER - PAGE / 2,
            Some(overhead) if left >= overhead + MIN_PADDING => left - overhead + excess,
            _ => MIN_PADDING,
        };
        commit(bytes)?;
        let end = end_of_wal(session)?;
        if end % unit == goal {
            return Ok(end);
        }
        overhead = (start / PAGE == end / PAGE && !start.is_multiple_of(PAGE)).then(|| end - start - bytes);
        start = end;
    }
    bail!("none of {MAX_COMMITS} commits has ended {goal} bytes after a multiple of {unit}")
}
