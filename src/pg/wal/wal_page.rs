//! The headers of WAL pages, and where records end according to them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use biha_core::wal::{LONG_PAGE_HEADER, PageHeader, SHORT_PAGE_HEADER, SegmentHeader};
use biha_core::{Lsn, Position};
use biha_io::segment_file;
use pgrx::pg_sys;

use super::status;
use crate::pg::{recovery, xlog};

/// The current timeline, and how far this server has flushed it or, in recovery, replayed it.
pub fn end_of_wal() -> Option<Position> {
    if recovery::in_progress() {
        return recovery::replayed();
    }
    let mut timeline = 0;
    // SAFETY: the function reads shared memory, and may be called because recovery has ended.
    let lsn = Lsn(unsafe { pg_sys::GetFlushRecPtr(&mut timeline) });
    Some(Position { timeline, lsn })
}

/// The first end of a record at or after `start`, the beginning of a segment of the current timeline; `None` as long as it
/// is not on disk.
pub fn first_end(start: Lsn) -> io::Result<Option<Lsn>> {
    let Some(Position { timeline, lsn }) = end_of_wal() else { return Ok(None) };
    let last_record_end = if recovery::in_progress() { lsn } else { xlog::inserted() };
    if last_record_end == start {
        return Ok(Some(start));
    }
    let size = xlog::segment_size();
    let name = size.file_containing(timeline, start);
    first_end_in(&Path::new("pg_wal").join(name), start)
}

/// The first end of a record at or after `start`, according to the segment that begins there; `None` if that file has no such header.
pub fn first_end_in(segment: &Path, start: Lsn) -> io::Result<Option<Lsn>> {
    let header = segment_file::header_at(segment, start)?;
    Ok(header.map(|header| end_of_continuation(header.page)))
}

/// The header (`XLogLongPageHeaderData`) of a segment that begins at `start` and continues no record.
pub fn segment_header(start: Position) -> Vec<u8> {
    let header = SegmentHeader {
        page: PageHeader::at(start),
        system_identifier: status::system_identifier(),
        segment_size: xlog::segment_size().bytes() as u32,
    };
    header.encode(pg_sys::XLOG_PAGE_MAGIC as u16, pg_sys::XLOG_BLCKSZ)
}

/// Where the record ends with whose rest a segment's first page begins.
fn end_of_continuation(header: PageHeader) -> Lsn {
    let start = header.address;
    let Some(rest) = header.continuation.map(u64::from) else { return start };
    let on_first = xlog::PAGE - LONG_PAGE_HEADER;
    let on_others = xlog::PAGE - SHORT_PAGE_HEADER;
    // Each page that the rest reaches begins with a header.
    let more_pages = rest.saturating_sub(on_first).div_ceil(on_others);
    Lsn(start.0 + LONG_PAGE_HEADER + rest + more_pages * SHORT_PAGE_HEADER)
}

/// An end of the record that begins at `begin`, or of what was before it. It may be some bytes too late. `None` if the current
/// timeline does not have the record in a file of its own.
pub fn latest_end(begin: Lsn) -> Option<Lsn> {
    let size = xlog::segment_size();
    let name = size.file_containing(end_of_wal()?.timeline, begin);
    let header = match begin.0 {
        _ if size.is_boundary(begin) => LONG_PAGE_HEADER,
        at if at % xlog::PAGE == 0 => SHORT_PAGE_HEADER,
        _ => 0,
    };
    // A record begins with its length (`XLogRecord`), which is never divided between pages.
    let mut length = [0; 4];
    let file = File::open(format!("pg_wal/{name}")).ok()?;
    file.read_exact_at(&mut length, size.offset(begin) + header).ok()?;
    Some(Lsn(begin.0 + header + max_size_of(u32::from_ne_bytes(length))))
}

/// The most space that a record of this length takes, with the headers of its pages.
pub(in crate::pg) fn max_size_of(length: u32) -> u64 {
    let length = u64::from(length);
    let pages = length / (xlog::PAGE - LONG_PAGE_HEADER) + 1;
    (length + pages * LONG_PAGE_HEADER).next_multiple_of(8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_takes_no_more_room_than_that() {
        // Half of the second record is on a second page, and the third one is on three.
        for (length, room) in [(100, 100), (8000, 8024), (16_000, 16_048)] {
            assert!(max_size_of(length) >= room && max_size_of(length) < room + 100, "{length}");
        }
    }

    #[test]
    fn a_record_goes_on_after_the_headers_of_its_pages() {
        let end = |continuation| {
            let header = PageHeader { timeline: 1, address: Lsn(1 << 24), continuation };
            end_of_continuation(header).0 - (1 << 24)
        };
        assert_eq!(end(None), 0);
        assert_eq!(end(Some(100)), 140);
        assert_eq!(end(Some(8192 - 40)), 8192);
        assert_eq!(end(Some(8192 - 40 + 8)), 8192 + 24 + 8);
        assert_eq!(end(Some(2 * 8192 - 64)), 2 * 8192);
    }

    #[test]
    fn the_header_has_postgresqls_layout() {
        use std::mem::offset_of;

        use pg_sys::{XLogLongPageHeaderData as Long, XLogPageHeaderData as Short};
        let page = PageHeader { timeline: 3, address: Lsn(4), continuation: Some(5) };
        let header = SegmentHeader { page, system_identifier: 6, segment_size: 7 };
        let bytes = header.encode(1, 8);
        assert_eq!(SegmentHeader::parse(&bytes), Some(header));
        assert_eq!((size_of::<Short>(), size_of::<Long>()), (SHORT_PAGE_HEADER as usize, bytes.len()));
        let flags = (pg_sys::XLP_LONG_HEADER | pg_sys::XLP_FIRST_IS_CONTRECORD) as u16;
        let fields: [(usize, &[u8]); 8] = [
            (offset_of!(Short, xlp_magic), &1_u16.to_ne_bytes()),
            (offset_of!(Short, xlp_info), &flags.to_ne_bytes()),
            (offset_of!(Short, xlp_tli), &3_u32.to_ne_bytes()),
            (offset_of!(Short, xlp_pageaddr), &4_u64.to_ne_bytes()),
            (offset_of!(Short, xlp_rem_len), &5_u32.to_ne_bytes()),
            (offset_of!(Long, xlp_sysid), &6_u64.to_ne_bytes()),
            (offset_of!(Long, xlp_seg_size), &7_u32.to_ne_bytes()),
            (offset_of!(Long, xlp_xlog_blcksz), &8_u32.to_ne_bytes()),
        ];
        for (offset, value) in fields {
            assert!(bytes[offset..].starts_with(value), "at offset {offset}");
        }
    }
}
