//! The metapage of an SP-GiST index, which caches the numbers of recently used blocks without WAL (spgist_private.h).

use std::ops::Range;

use super::block::{HEADER_SIZE, LOWER, Page, SIZE, SPECIAL};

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
    // A metapage from before version 11 lacks this value, until the leader sets it together with the cache.
    metapage.bytes_mut()[LOWER..LOWER + 2].copy_from_slice(&(CACHE.end as u16).to_ne_bytes());
    let entries = metapage.bytes_mut()[CACHE].as_chunks_mut().0.iter_mut();
    let old = entries.map(|entry| std::mem::replace(entry, UNUSED_ENTRY));
    old.map(|[a, b, c, d, ..]| u32::from_ne_bytes([a, b, c, d])).filter(|block| *block != u32::MAX).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metapage(lower: u16, cached_block: u32) -> Box<Page> {
        let mut page = Page::empty();
        page.bytes_mut()[LOWER..LOWER + 2].copy_from_slice(&lower.to_ne_bytes());
        page.bytes_mut()[CACHE][..4].copy_from_slice(&cached_block.to_ne_bytes());
        page
    }

    #[test]
    fn a_metapage_from_before_version_11_equals_the_leaders_updated_one() {
        let (mut on_standby, mut on_leader) = (metapage(HEADER_SIZE, 3), metapage(92, 7));
        assert_eq!(take_cache(&mut on_standby), Some(3));
        assert_eq!(take_cache(&mut on_leader), Some(7));
        assert_eq!(on_standby.bytes(), on_leader.bytes());
        assert_eq!(on_leader.field(LOWER), 92);
    }
}
