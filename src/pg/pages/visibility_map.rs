//! The layout of the visibility map (visibilitymap.c).

use super::block::{Fork, HEADER_SIZE, Page, Place, SIZE};

pub const ALL_VISIBLE: u8 = 0b01;
pub const ALL_FROZEN: u8 = 0b10;

const BLOCKS_PER_BYTE: u32 = 4;
const BLOCKS_PER_PAGE: u32 = (SIZE as u32 - HEADER_SIZE as u32) * BLOCKS_PER_BYTE;

/// The page of the map that describes this heap page.
pub fn page_of(heap: &Place) -> Place {
    Place { fork: Fork::Visibility, block: heap.block / BLOCKS_PER_PAGE, ..*heap }
}

/// The two bits of a heap block in its page of the map.
pub fn bits(map: &Page, heap_block: u32) -> u8 {
    let byte =
        map.bytes()[usize::from(HEADER_SIZE) + (heap_block % BLOCKS_PER_PAGE / BLOCKS_PER_BYTE) as usize];
    (byte >> (heap_block % BLOCKS_PER_BYTE * 2)) & (ALL_VISIBLE | ALL_FROZEN)
}
