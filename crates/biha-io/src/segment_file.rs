//! The header of a WAL segment's file.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use biha_core::Lsn;
use biha_core::wal::{LONG_PAGE_HEADER, SegmentHeader};

/// `None` if the file is shorter than a header.
pub fn header(segment: &Path) -> io::Result<Option<SegmentHeader>> {
    let mut bytes = Vec::new();
    File::open(segment)?.take(LONG_PAGE_HEADER).read_to_end(&mut bytes)?;
    Ok(SegmentHeader::parse(&bytes))
}

/// The header, if the file exists and has the WAL that begins at `start`. PostgreSQL creates segments in advance, and renames old
/// segments for later use, so the name of a file does not tell.
pub fn header_at(segment: &Path, start: Lsn) -> io::Result<Option<SegmentHeader>> {
    match header(segment) {
        Ok(header) => Ok(header.filter(|header| header.page.address == start)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(crate::files::with_path(segment, &error)),
    }
}
