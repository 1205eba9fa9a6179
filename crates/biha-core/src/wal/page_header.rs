//! The headers of WAL pages (`XLogPageHeaderData` and `XLogLongPageHeaderData` in xlog_internal.h), in this machine's byte order.

use super::SegmentSize;
use crate::{Lsn, Position, Timeline};

/// The bytes of the header of a page within a segment (`SizeOfXLogShortPHD`).
pub const SHORT_PAGE_HEADER: u64 = 24;
/// The bytes of the header of a segment's first page (`SizeOfXLogLongPHD`).
pub const LONG_PAGE_HEADER: u64 = 40;

/// The flags `XLP_FIRST_IS_CONTRECORD` and `XLP_LONG_HEADER`.
const CONTINUES_RECORD: u16 = 1;
const IS_LONG: u16 = 2;

/// The offsets of the fields.
const MAGIC: usize = 0;
const FLAGS: usize = 2;
const TIMELINE: usize = 4;
const ADDRESS: usize = 8;
const REMAINING: usize = 16;
const SYSTEM_IDENTIFIER: usize = 24;
const SEGMENT_SIZE: usize = 32;
const PAGE_SIZE: usize = 36;

/// The header with which every page begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageHeader {
    /// The timeline of the page's first record.
    pub timeline: Timeline,
    /// The position to which the page belongs. The pages of a recycled segment have older positions.
    pub address: Lsn,
    /// If the page begins with the rest of a record: how many bytes of that record remain.
    pub continuation: Option<u32>,
}

impl PageHeader {
    /// The header of a page that begins with a new record.
    pub fn at(start: Position) -> PageHeader {
        PageHeader { timeline: start.timeline, address: start.lsn, continuation: None }
    }

    /// Reads the beginning of a page; `None` if there are too few bytes.
    pub fn parse(page: &[u8]) -> Option<PageHeader> {
        let flags = u16::from_ne_bytes(field(page, FLAGS)?);
        let remaining = u32::from_ne_bytes(field(page, REMAINING)?);
        Some(PageHeader {
            timeline: u32::from_ne_bytes(field(page, TIMELINE)?),
            address: Lsn(u64::from_ne_bytes(field(page, ADDRESS)?)),
            continuation: (flags & CONTINUES_RECORD != 0).then_some(remaining),
        })
    }
}

/// The longer header of a segment's first page. Its values are not checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The fields that every page has.
    pub page: PageHeader,
    /// The database system that has written the segment.
    pub system_identifier: u64,
    /// The bytes of a segment.
    pub segment_size: u32,
}

impl SegmentHeader {
    /// Reads the beginning of a segment; `None` if there are too few bytes.
    pub fn parse(segment: &[u8]) -> Option<SegmentHeader> {
        Some(SegmentHeader {
            page: PageHeader::parse(segment)?,
            system_identifier: u64::from_ne_bytes(field(segment, SYSTEM_IDENTIFIER)?),
            segment_size: u32::from_ne_bytes(field(segment, SEGMENT_SIZE)?),
        })
    }

    /// The header for a server that was built with this `XLOG_PAGE_MAGIC` and this `XLOG_BLCKSZ`.
    pub fn encode(&self, magic: u16, page_size: u32) -> Vec<u8> {
        let mut bytes = vec![0; LONG_PAGE_HEADER as usize];
        let mut put = |offset: usize, value: &[u8]| bytes[offset..][..value.len()].copy_from_slice(value);
        let flags = if self.page.continuation.is_some() { IS_LONG | CONTINUES_RECORD } else { IS_LONG };
        put(MAGIC, &magic.to_ne_bytes());
        put(FLAGS, &flags.to_ne_bytes());
        put(TIMELINE, &self.page.timeline.to_ne_bytes());
        put(ADDRESS, &self.page.address.0.to_ne_bytes());
        put(REMAINING, &self.page.continuation.unwrap_or(0).to_ne_bytes());
        put(SYSTEM_IDENTIFIER, &self.system_identifier.to_ne_bytes());
        put(SEGMENT_SIZE, &self.segment_size.to_ne_bytes());
        put(PAGE_SIZE, &page_size.to_ne_bytes());
        bytes
    }
}

/// Where a record of `length` bytes ends that begins at `start`, with its padding and the page headers within it.
pub fn record_end(start: Lsn, length: u64, page_size: u64, segment_size: SegmentSize) -> Lsn {
    /// `MAXIMUM_ALIGNOF` on all supported platforms.
    const ALIGNMENT: u64 = 8;
    let (mut position, mut remaining) = (start.0, length.next_multiple_of(ALIGNMENT));
    loop {
        let room = page_size - position % page_size;
        if remaining <= room {
            return Lsn(position + remaining);
        }
        remaining -= room;
        position += room;
        position +=
            if segment_size.is_boundary(Lsn(position)) { LONG_PAGE_HEADER } else { SHORT_PAGE_HEADER };
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_ends_after_its_padding_and_the_headers_within_it() {
        let end = |start, length| record_end(Lsn(start), length, 8192, SegmentSize::SMALLEST).0;
        assert_eq!(end(40, 33), 80);
        assert_eq!(end(8160, 32), 8192);
        assert_eq!(end(8160, 33), 8192 + 24 + 8);
        assert_eq!(end(8160, 32 + 8168 + 8), 2 * 8192 + 24 + 8);
        assert_eq!(end((1 << 20) - 8, 24), (1 << 20) + 40 + 16);
    }
}
