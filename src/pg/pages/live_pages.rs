//! Reads the current pages of a relation without a lock on the relation, and without loading them into shared buffers.
//!
//! A page comes from its buffer if that is dirty, and otherwise from its file. A concurrent write, truncation or removal can make a
//! page seem corrupt or empty, so a caller may trust only what it has read repeatedly.

use std::fs::{self, File};
use std::io::ErrorKind;

use biha_core::{Diagnostic, failure};
use pgrx::pg_sys;
use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::block::{self, Page, Place};
use super::buffer_cache;

/// A reader that keeps its last file open. To be used in a transaction.
pub struct LivePages {
    /// The first block of the segment that was opened last, and its file if that exists.
    segment: Option<(Place, Option<File>)>,
    has_checksums: bool,
}

impl LivePages {
    pub fn new() -> Self {
        LivePages { segment: None, has_checksums: block::has_checksums() }
    }

    /// Reads a page, which is empty beyond the end of the relation. The error says why PostgreSQL would refuse the page.
    pub fn read(&mut self, place: &Place, page: &mut Page) -> Result<(), Diagnostic> {
        // The buffer comes first: if it is clean or evicted now, the file has all changes up to now.
        let is_buffered = buffer_cache::copy_if_dirty(place, page);
        if !is_buffered
            && !self.read_file(place, page).map_err(|error| failure!("it cannot be read: {error}"))?
        {
            page.bytes_mut().fill(0);
        }
        page.damage(place.block, self.has_checksums && !is_buffered)
            .map_or(Ok(()), |damage| Err(damage.into()))
    }

    fn read_file(&mut self, place: &Place, page: &mut Page) -> std::io::Result<bool> {
        let offset = place.block % pg_sys::RELSEG_SIZE;
        let first = Place { block: place.block - offset, ..*place };
        let (_, file) = match &mut self.segment {
            Some(open) if open.0 == first => open,
            other => match File::open(first.path()) {
                Err(error) if error.kind() == ErrorKind::NotFound => other.insert((first, None)),
                file => other.insert((first, Some(file?))),
            },
        };
        file.as_ref().map_or(Ok(false), |file| page.read_at(file, offset))
    }
}

/// The number of blocks in the fork of this place; `None` if the fork has no file.
pub fn block_count(fork: &Place) -> Option<u32> {
    let in_segment =
        |block| Some((fs::metadata(Place { block, ..*fork }.path()).ok()?.len() / block::SIZE as u64) as u32);
    let mut last = in_segment(0)?;
    let mut count = last;
    while last == pg_sys::RELSEG_SIZE {
        last = in_segment(count).unwrap_or(0);
        count += last;
    }
    Some(count)
}

/// Whether PostgreSQL could not open a file of this fork, which has so many blocks. Even a reader opens the files for writing (md.c).
pub fn is_access_denied(fork: &Place, blocks: u32) -> bool {
    let mut files =
        (0..=blocks).step_by(pg_sys::RELSEG_SIZE as usize).map(|block| Place { block, ..*fork }.path());
    files.any(|file| access(file, Access::READ_OK | Access::WRITE_OK) == Err(Errno::ACCESS))
}
