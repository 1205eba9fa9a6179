//! The range map of a BRIN index, whose entries lead to the summaries of the table's block ranges (brin_page.h).
//!
//! The entries lie between `pd_lower` and `pd_upper`. Standbys have empty maps in a database that was created without
//! [`super::copied_maps`]. A scan reads all blocks of a range without an entry, and so a standby may lack entries. A primary must have them
//! all: it does not update a summary without an entry, and a server that has the entry then misses rows.

use std::ops::Range;

use super::block::{HEADER_SIZE, Page, Place, SIZE};
use super::heap_page;
use super::live_pages::LivePages;

/// The values of the last two bytes of a page.
const METAPAGE: u16 = 0xF091;
const RANGE_MAP: u16 = 0xF092;
const REGULAR: u16 = 0xF093;
/// `pagesPerRange` follows the magic number and the version.
const PAGES_PER_RANGE: usize = HEADER_SIZE as usize + 8;
const FIRST_MAP_BLOCK: u32 = 1;
/// The size of an `ItemPointerData`: the two halves of a block number, and an item number that is 0 in an unused entry.
const ENTRY_SIZE: usize = 6;
/// The bytes between the header and `BrinSpecialSpace`.
const ENTRIES: Range<usize> = HEADER_SIZE as usize..SIZE - 8;
const ENTRIES_PER_PAGE: u32 = ((ENTRIES.end - ENTRIES.start) / ENTRY_SIZE) as u32;

/// Checks a page against the other pages of its index, and clears the entries of a page of the map.
pub fn check_and_mask(
    page: &mut Page,
    place: &Place,
    pages: &mut LivePages,
    is_leader: bool,
) -> Result<(), &'static str> {
    let mut index = Index { place: *place, pages, page: Page::empty(), loaded: None };
    match kind(page) {
        RANGE_MAP if index.has_wrong_entry(page) => {
            Err("the range map refers to a summary that does not exist")
        }
        RANGE_MAP => {
            page.bytes_mut()[ENTRIES].fill(0);
            Ok(())
        }
        REGULAR if is_leader && index.has_summary_without_entry(page) => Err(
            "the range map lacks a summary, as it does on a former standby after CREATE DATABASE, so scans can miss rows",
        ),
        _ => Ok(()),
    }
}

/// Reads the other pages of an index. A page that cannot be read is reported for itself, and so counts against no other page.
struct Index<'a> {
    /// The page that is being checked.
    place: Place,
    pages: &'a mut LivePages,
    page: Box<Page>,
    loaded: Option<u32>,
}

impl Index<'_> {
    fn read(&mut self, block: u32) -> Option<&Page> {
        if self.loaded != Some(block) {
            self.loaded =
                self.pages.read(&Place { block, ..self.place }, &mut self.page).ok().map(|()| block);
        }
        self.loaded.map(|_| &*self.page)
    }

    fn pages_per_range(&mut self) -> Option<u32> {
        let metapage = self.read(0).filter(|page| kind(page) == METAPAGE)?;
        Some(heap_page::word(metapage, PAGES_PER_RANGE)).filter(|pages| *pages > 0)
    }

    fn has_wrong_entry(&mut self, map: &Page) -> bool {
        let Some(pages_per_range) = self.pages_per_range() else { return false };
        let first_range =
            u64::from(self.place.block.saturating_sub(FIRST_MAP_BLOCK)) * u64::from(ENTRIES_PER_PAGE);
        for number in 0..ENTRIES_PER_PAGE {
            let Some((block, item)) = entry(map, number) else { continue };
            let Some(page) = self.read(block) else { continue };
            let first_block = (first_range + u64::from(number)).saturating_mul(pages_per_range.into());
            if summarized_block(page, item).map(u64::from) != Some(first_block) {
                return true;
            }
        }
        false
    }

    fn has_summary_without_entry(&mut self, page: &Page) -> bool {
        let Some(pages_per_range) = self.pages_per_range() else { return false };
        let own_block = self.place.block;
        for item in 0..heap_page::item_count(page) {
            let Some(first_block) = summarized_block(page, item) else { continue };
            let range = first_block / pages_per_range;
            let Some(map) = self.read(FIRST_MAP_BLOCK + range / ENTRIES_PER_PAGE) else { continue };
            if kind(map) != RANGE_MAP || entry(map, range % ENTRIES_PER_PAGE) != Some((own_block, item)) {
                return true;
            }
        }
        false
    }
}

/// Whether this is the metapage or a page of the map. Those are the first pages of an index.
pub fn precedes_summaries(page: &Page) -> bool {
    [METAPAGE, RANGE_MAP].contains(&kind(page))
}

fn kind(page: &Page) -> u16 {
    page.field(SIZE - 2)
}

/// The block and the item, counted from 0, to which a used entry leads.
fn entry(map: &Page, number: u32) -> Option<(u32, usize)> {
    let start = ENTRIES.start + number as usize * ENTRY_SIZE;
    let block = u32::from(map.field(start)) << 16 | u32::from(map.field(start + 2));
    Some((block, usize::from(map.field(start + 4)).checked_sub(1)?))
}

/// The first block of the range that this item summarizes (`bt_blkno`), if the page has such a summary.
fn summarized_block(page: &Page, item: usize) -> Option<u32> {
    if kind(page) != REGULAR || item >= heap_page::item_count(page) {
        return None;
    }
    let bytes = heap_page::item_bytes(page, item).filter(|bytes| bytes.len() >= size_of::<u32>())?;
    Some(heap_page::word(page, bytes.start))
}
