//! Keeps the list of pages that could not be read in a file, because a restart repairs no page.
//!
//! Every reader of the list examines the pages again, so an outdated file, such as the copy on a new node, does no harm.

use crate::board::damaged_pages;
use crate::files::{json, paths};
use crate::pg::block_range::BlockRange;

/// What the file contains.
pub struct DamageRecord(Vec<BlockRange>);

impl DamageRecord {
    pub fn restore() -> DamageRecord {
        let saved: Vec<BlockRange> = json::read(paths::DAMAGED_PAGES).unwrap_or_default();
        saved.iter().copied().for_each(damaged_pages::restore);
        DamageRecord(saved)
    }

    /// A write that fails is repeated at the next call. The disk probe reports the failing disk.
    pub fn save(&mut self) {
        let noted = damaged_pages::noted();
        if noted != self.0 && json::write(paths::DAMAGED_PAGES, &noted).is_ok() {
            self.0 = noted;
        }
    }
}
