//! What this server has of a block, and which of its two copies can be trusted: the page in the file, or the page in a buffer.
//!
//! A buffer is not trustworthy as such. With `ignore_checksum_failure` a session loads a corrupt page into a buffer, where all
//! other sessions find it, and with `zero_damaged_pages` it loads zeros. Writing such a buffer gives it a valid checksum.

use biha_core::Lsn;

use crate::board::damaged_pages;
use crate::pg::pages::block::{self, Locked, Page, Place, Stored};

/// The state of a block on this server at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockState {
    /// What the file has. A page that is older than the buffer's although the buffer was written counts as damaged.
    pub stored: Stored,
    /// The page in the buffer, unless there is none or it is empty.
    buffered: Option<Buffered>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Buffered {
    /// The page has the checksum with which it was read or written.
    Verified(Box<Page>),
    /// The page has changed since PostgreSQL verified it, so no checksum applies to it.
    Changed(Box<Page>),
    /// The page may have been read in spite of a wrong checksum. Its LSN shows whether it changes.
    Suspect(Lsn),
}

impl BlockState {
    /// Examines a block. `None` if the file ends before it.
    pub fn of(place: &Place) -> Option<BlockState> {
        Self::with_buffer(place, |buffer| Self::under_lock(place, buffer))
    }

    /// As [`BlockState::of`], where the caller has locked the block's buffer or has found none. The lock keeps others from writing
    /// the page, which would seem damaged meanwhile.
    pub fn under_lock(place: &Place, buffer: Option<&Locked>) -> Option<BlockState> {
        let mut stored = block::read_file(place);
        if let (Stored::Sound(_), Some(buffer)) = (&stored, buffer) {
            buffer.write();
            stored = block::read_file(place);
        }
        let page = buffer.map(Locked::page).filter(|page| !page.is_empty());
        if let (Stored::Sound(old), Some(new)) = (&stored, &page)
            && !place.fork.is_map()
            && new.is_newer_than(old)
        {
            let why =
                if old.is_empty() { "it is empty in its file" } else { "its file has an older version" };
            stored = Stored::Damaged { why: why.to_owned(), page: Some(old.clone()) };
        }
        let buffered = match &stored {
            Stored::Nothing => return None,
            Stored::Sound(_) => page.map(Buffered::Changed),
            Stored::Damaged { page: in_file, .. } => {
                page.map(|page| judge(page, in_file.as_deref(), place.block))
            }
        };
        Some(BlockState { stored, buffered })
    }

    /// As [`BlockState::of`], after a trusted buffer has been written if it was dirty. The next checkpoint would do the same.
    pub fn after_write(place: &Place) -> Option<BlockState> {
        Self::with_buffer(place, |buffer| {
            let state = Self::under_lock(place, buffer)?;
            match buffer.filter(|_| state.damage().is_some() && state.page().is_some()) {
                Some(buffer) => {
                    buffer.write();
                    Self::under_lock(place, Some(buffer))
                }
                None => Some(state),
            }
        })
    }

    fn with_buffer(
        place: &Place,
        examine: impl FnOnce(Option<&Locked>) -> Option<BlockState>,
    ) -> Option<BlockState> {
        if block::read_file(place) == Stored::Nothing {
            return None;
        }
        let buffer = block::find_buffer(place);
        let state = examine(buffer.as_ref());
        if let Some(buffer) = buffer {
            buffer.release();
        }
        state
    }

    /// What is wrong with the page in the file.
    pub fn damage(&self) -> Option<&str> {
        match &self.stored {
            Stored::Damaged { why, .. } => Some(why),
            Stored::Sound(_) | Stored::Nothing => None,
        }
    }

    /// Whether a buffer has a page that is not trusted.
    pub fn has_suspect_buffer(&self) -> bool {
        matches!(self.buffered, Some(Buffered::Suspect(_)))
    }

    /// This server's version of the page; `None` if it has no trustworthy one.
    pub fn page(&self) -> Option<&Page> {
        match (&self.stored, &self.buffered) {
            (Stored::Sound(page), _) if !page.is_empty() => Some(page),
            (_, Some(Buffered::Verified(page) | Buffered::Changed(page))) => Some(page),
            (Stored::Sound(page), _) => Some(page),
            _ => None,
        }
    }

    /// The page, if a checksum on the disk confirms it. Only such a page may replace that of another node.
    pub fn verified_page(&self) -> Option<&Page> {
        match (&self.stored, &self.buffered) {
            (Stored::Sound(page), _) | (_, Some(Buffered::Verified(page))) => Some(page),
            _ => None,
        }
    }
}

/// Judges a buffered page whose copy in the file is damaged, or cannot be read at all.
fn judge(mut page: Box<Page>, in_file: Option<&Page>, block: u32) -> Buffered {
    // Without checksums PostgreSQL checks only the header, and no setting turns that check off.
    if !block::has_checksums() {
        return Buffered::Verified(page);
    }
    // A buffer keeps the checksum with which it was read; only the copy that is written gets a new one.
    let checksum = page.checksum(block);
    if checksum == page.stored_checksum() || in_file.is_some_and(|file| checksum == file.stored_checksum()) {
        return Buffered::Verified(page);
    }
    let was_never_read =
        page.stored_checksum() == 0 && in_file.is_some_and(|file| file.stored_checksum() != 0);
    if in_file == Some(&page) || (damaged_pages::checksum_failure_may_be_ignored() && !was_never_read) {
        return Buffered::Suspect(page.lsn());
    }
    Buffered::Changed(page)
}
