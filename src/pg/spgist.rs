//! The metapage of an SP-GiST index, which caches the numbers of recently used blocks without WAL (spgist_private.h).

use std::ops::Range;

use super::block::{HEADER_SIZE, Page, SIZE, SPECIAL};

const MAGIC: u32 = 0xBA0B_ABEE;
/// The last two bytes of every page of such an index.
const PAGE_ID: u16 = 0xFF82;
/// Eight entries follow the magic number, each with a block number and an amount of free space.
const CACHE: Range<usize> = HEADER_SIZE as usize + 4..HEADER_SIZE as usize + 4 + 8 * UNUSED_ENTRY.len();
const UNUSED_ENTRY: [u8; 8] = [0xFF, 0xFF, 0xFF, 0xFF, 0, 0, 0, 0];
/// The size of `SpGistPageOpaqueData`.
const SPECIAL_SIZE: usize = 8;

pub fn is_metapage(page: &Page) -> bool {
    usize::from(page.field(SPECIAL)) == SIZE - SPECIAL_SIZE
        && page.field(SIZE - 2) == PAGE_ID
        && page.bytes()[HEADER_SIZE.into()..].starts_with(&MAGIC.to_ne_bytes())
}

/// Empties the cache of a metapage, and returns the highest block number that it had.
pub fn take_cache(metapage: &mut Page) -> Option<u32> {
    let entries = metapage.bytes_mut()[CACHE].as_chunks_mut().0.iter_mut();
    let old = entries.map(|entry| std::mem::replace(entry, UNUSED_ENTRY));
    old.map(|[a, b, c, d, ..]| u32::from_ne_bytes([a, b, c, d])).filter(|block| *block != u32::MAX).max()
}
