//! Tells an archive that ends within a record, which is normal, from a recovery that has stopped at corrupt or missing WAL.

use anyhow::Result;
use biha_core::wal::{LONG_PAGE_HEADER, PageHeader, SHORT_PAGE_HEADER, SegmentSize, history};
use biha_core::{HistoryEntry, Lsn};

const PAGE: u64 = 8192;

/// The start of the first missing segment, if the record after `end` continues up to there. Otherwise `end`.
pub fn end_in_archive(
    history: &[HistoryEntry],
    end: Lsn,
    size: SegmentSize,
    read: impl Fn(&str) -> Result<Option<Vec<u8>>>,
) -> Result<Lsn> {
    let read_at =
        |at| history::file_of(history, size.containing(at), size).map_or(Ok(None), |name| read(&name));
    let mut at = end;
    let mut remaining = None;
    while let Some(segment) = read_at(at)? {
        let from = |offset: u64| segment.get(offset as usize..).unwrap_or_default();
        let first = size.offset(at);
        for page in (first - first % PAGE..size.bytes()).step_by(PAGE as usize) {
            let data = first.max(page + if page == 0 { LONG_PAGE_HEADER } else { SHORT_PAGE_HEADER });
            let length = match remaining {
                // A record begins with its length.
                None => from(data).first_chunk().map(|length| u64::from(u32::from_ne_bytes(*length))),
                Some(expected) => {
                    let continuation = PageHeader::parse(from(page)).and_then(|header| header.continuation);
                    continuation.map(u64::from).filter(|found| *found == expected)
                }
            };
            remaining = length.map(|length| length.saturating_sub(page + PAGE - data));
            if remaining.is_none_or(|bytes| bytes == 0) {
                return Ok(end);
            }
        }
        at = size.end(size.containing(at));
    }
    Ok(at)
}
