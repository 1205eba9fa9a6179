//! The headers of WAL pages, and where records end according to them.

use std::fs::File;
use std::io;
use std::mem::size_of;
use std::os::unix::fs::FileExt;
use std::path::Path;

use biha_core::{Lsn, Position};
use pgrx::pg_sys::{self, XLogPageHeaderData};

use super::{recovery, status, xlog};

/// `XLP_FIRST_IS_CONTRECORD` (xlog_internal.h): the page begins with the rest of a record.
const BEGINS_WITH_REST: u16 = 1;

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
    let mut bytes = [0; size_of::<XLogPageHeaderData>()];
    match File::open(segment).and_then(|file| file.read_exact_at(&mut bytes, 0)) {
        Ok(()) => {}
        // It is still to be made, or is an older timeline's.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    }
    // SAFETY: the header consists of integers, and the bytes are as many as it has.
    let header: XLogPageHeaderData = unsafe { std::ptr::read_unaligned(bytes.as_ptr().cast()) };
    Ok(end_of_rest(&header, start))
}

/// The header (`XLogLongPageHeaderData`) of a segment that begins at `start` and continues no record.
pub fn segment_header(start: Position) -> Vec<u8> {
    let (rest, padding) = (0_u32, [0; 4]);
    let fields: [&[u8]; 9] = [
        &(pg_sys::XLOG_PAGE_MAGIC as u16).to_ne_bytes(),
        &(pg_sys::XLP_LONG_HEADER as u16).to_ne_bytes(),
        &start.timeline.to_ne_bytes(),
        &start.lsn.0.to_ne_bytes(),
        &rest.to_ne_bytes(),
        &padding,
        &status::system_identifier().to_ne_bytes(),
        &(xlog::segment_size().bytes() as u32).to_ne_bytes(),
        &pg_sys::XLOG_BLCKSZ.to_ne_bytes(),
    ];
    fields.concat()
}

/// Where the rest of a record ends with which a segment's first page begins. A file that was recycled has another page there.
fn end_of_rest(header: &XLogPageHeaderData, start: Lsn) -> Option<Lsn> {
    if header.xlp_pageaddr != start.0 {
        return None;
    }
    if header.xlp_info & BEGINS_WITH_REST == 0 {
        return Some(start);
    }
    let rest = u64::from(header.xlp_rem_len);
    let on_first = xlog::PAGE - xlog::LONG_PAGE_HEADER;
    let on_others = xlog::PAGE - xlog::SHORT_PAGE_HEADER;
    // Each page that the rest reaches begins with a header.
    let more_pages = rest.saturating_sub(on_first).div_ceil(on_others);
    Some(Lsn(start.0 + xlog::LONG_PAGE_HEADER + rest + more_pages * xlog::SHORT_PAGE_HEADER))
}

/// An end of the record that begins at `begin`, or of what was before it. It may be some bytes too late. `None` if the current
/// timeline does not have the record in a file of its own.
pub fn latest_end(begin: Lsn) -> Option<Lsn> {
    let size = xlog::segment_size();
    let name = size.file_containing(end_of_wal()?.timeline, begin);
    let header = match begin.0 {
        _ if size.is_boundary(begin) => xlog::LONG_PAGE_HEADER,
        at if at % xlog::PAGE == 0 => xlog::SHORT_PAGE_HEADER,
        _ => 0,
    };
    // A record begins with its length (`XLogRecord`), which is never divided between pages.
    let mut length = [0; 4];
    let file = File::open(format!("pg_wal/{name}")).ok()?;
    file.read_exact_at(&mut length, size.offset(begin) + header).ok()?;
    Some(Lsn(begin.0 + header + max_size_of(u32::from_ne_bytes(length))))
}

/// The most space that a record of this length takes, with the headers of its pages.
fn max_size_of(length: u32) -> u64 {
    let length = u64::from(length);
    let pages = length / (xlog::PAGE - xlog::LONG_PAGE_HEADER) + 1;
    (length + pages * xlog::LONG_PAGE_HEADER).next_multiple_of(8)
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
        let end = |info, rest| {
            let header = XLogPageHeaderData {
                xlp_info: info,
                xlp_pageaddr: 1 << 24,
                xlp_rem_len: rest,
                ..XLogPageHeaderData::default()
            };
            end_of_rest(&header, Lsn(1 << 24)).map(|end| end.0 - (1 << 24))
        };
        assert_eq!(end(2, 0), Some(0), "no rest");
        assert_eq!(end(3, 100), Some(140));
        assert_eq!(end(3, 8192 - 40), Some(8192));
        assert_eq!(end(3, 8192 - 40 + 8), Some(8192 + 24 + 8));
        assert_eq!(end(3, 2 * 8192 - 64), Some(2 * 8192));
        let recycled = XLogPageHeaderData { xlp_pageaddr: 7, ..XLogPageHeaderData::default() };
        assert_eq!(end_of_rest(&recycled, Lsn(1 << 24)), None);
    }
}
