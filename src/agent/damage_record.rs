//! Keeps the list of pages that could not be read in a file, because a restart repairs no page.
//!
//! Every reader of the list examines the pages again, so an outdated file, such as the copy on a new node, does no harm.

use biha_io::record::{Class, Record};

use crate::board::damaged_pages;
use crate::files::paths;
use crate::pg::pages::block_range::BlockRange;

const RECORD: Record<Vec<BlockRange>> = Record::json(paths::DAMAGED_PAGES, Class::Evidence);

/// What the file contains.
pub struct DamageRecord(Vec<BlockRange>);

impl DamageRecord {
    pub fn restore() -> DamageRecord {
        let saved = RECORD.load_or_set_aside().ok().flatten().unwrap_or_default();
        saved.iter().copied().for_each(damaged_pages::restore);
        DamageRecord(saved)
    }

    /// A write that fails is repeated at the next call. The disk probe reports the failing disk.
    pub fn save(&mut self) {
        let noted = damaged_pages::noted();
        if noted != self.0 && RECORD.store(&noted).is_ok() {
            self.0 = noted;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = include_str!("../../pg_test/golden/records/damaged_pages.json");
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
    }
}
