//! Tells an archive that ends within a record, which is normal, from a recovery that has stopped at corrupt or missing WAL.

use anyhow::Result;
use biha_core::wal::SegmentSize;
use biha_core::{Lsn, Position};

const PAGE: u64 = 8192;
/// `SizeOfXLogShortPHD` and `SizeOfXLogLongPHD`.
const SHORT_HEADER: u64 = 24;
const LONG_HEADER: u64 = 40;
/// The offset of `xlp_rem_len`, the bytes that remain of a record which continues on this page.
const REMAINING: u64 = 16;

/// The start of the first missing segment, if the record after `end` continues up to there. Otherwise `end`.
pub fn end_in_archive(
    end: Position,
    size: SegmentSize,
    read: impl Fn(&str) -> Result<Option<Vec<u8>>>,
) -> Result<Lsn> {
    let (mut at, mut remaining) = (end.lsn, None);
    while let Some(segment) = read(&size.file_containing(end.timeline, at))? {
        let word = |offset: u64| {
            Some(u64::from(u32::from_ne_bytes(*segment.get(offset as usize..)?.first_chunk()?)))
        };
        let first = size.offset(at);
        for page in (first - first % PAGE..size.bytes()).step_by(PAGE as usize) {
            let data = first.max(page + if page == 0 { LONG_HEADER } else { SHORT_HEADER });
            // A record begins with its length.
            let length = remaining
                .map_or(word(data), |expected| word(page + REMAINING).filter(|found| *found == expected));
            remaining = length.map(|length| length.saturating_sub(page + PAGE - data));
            if remaining.is_none_or(|bytes| bytes == 0) {
                return Ok(end.lsn);
            }
        }
        at = size.end(size.containing(at));
    }
    Ok(at)
}
