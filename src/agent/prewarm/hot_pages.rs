//! Chooses the pages that another node should load.

use std::cmp::Reverse;

use crate::pg::pages::buffer_cache::{self, MAX_USAGE};
use crate::pg::place::{Fork, Place};

/// The longest list. It stands for 16 GB of 8 kB pages, and takes about 50 MB of memory.
pub const MAX_PAGES: usize = 2 << 20;
/// The most blocks in a batch. Replay may have to wait for a relation's lock while one batch is read.
pub const BATCH_SIZE: usize = 32;
/// Pages with at least this usage count are loaded first. More classes would split sequential reads further.
const FREQUENT_USAGE: u32 = 3;

/// Blocks of one fork, in ascending order.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    /// The place of the first block.
    pub place: Place,
    pub is_frequent: bool,
    length: usize,
    blocks: [u32; BATCH_SIZE],
}

impl Batch {
    /// Takes the first [`BATCH_SIZE`] blocks.
    pub fn new(place: Place, is_frequent: bool, blocks: impl IntoIterator<Item = u32>) -> Batch {
        let mut batch = Batch { place, is_frequent, length: 0, blocks: [0; BATCH_SIZE] };
        for (slot, block) in batch.blocks.iter_mut().zip(blocks) {
            *slot = block;
            batch.length += 1;
        }
        batch
    }

    pub fn blocks(&self) -> &[u32] {
        &self.blocks[..self.length]
    }
}

/// The hot pages of this server, with their usage counts. Shared catalogs are left out because every session reads them, and free space
/// maps because they are not WAL-logged and may have torn pages.
pub fn all() -> impl Iterator<Item = (Place, u32)> {
    buffer_cache::pages().filter(|(place, usage)| {
        *usage > 0 && place.database != 0 && matches!(place.fork, Fork::Main | Fork::Visibility)
    })
}

/// The most used of these pages, at most `limit`: the frequent ones first, and then by database, file and block.
pub fn hottest<Pages: Iterator<Item = (Place, u32)>>(pages: impl Fn() -> Pages, limit: usize) -> Vec<Batch> {
    // A first pass counts the pages of each usage count, so that the memory depends on the limit and not on `shared_buffers`.
    let mut counts = [0; MAX_USAGE as usize + 1];
    pages().for_each(|(_, usage)| counts[usage as usize] += 1);
    // All pages above `lowest` fit, and `quota` of the others.
    let (mut lowest, mut quota) = (MAX_USAGE, limit);
    while lowest > 0 && counts[lowest as usize] < quota {
        quota -= counts[lowest as usize];
        lowest -= 1;
    }
    let mut quota = 0..quota;
    let chosen = pages().filter(|(_, usage)| *usage > lowest || *usage == lowest && quota.next().is_some());
    let mut chosen: Vec<_> =
        chosen.take(limit).map(|(place, usage)| (place, usage >= FREQUENT_USAGE)).collect();
    let group = |(place, is_frequent): &(Place, bool)| {
        (Reverse(*is_frequent), place.database, place.tablespace, place.file, place.fork as u8)
    };
    chosen.sort_unstable_by_key(|page| (group(page), page.0.block));
    let batches = chosen.chunk_by(|a, b| group(a) == group(b)).flat_map(|pages| pages.chunks(BATCH_SIZE));
    batches
        .map(|pages| Batch::new(pages[0].0, pages[0].1, pages.iter().map(|(place, _)| place.block)))
        .collect()
}

/// The batches that a session passes to its workers.
pub type Queue = crate::pg::pages::prewarm_queue::Queue<Batch>;

#[cfg(test)]
mod tests {
    use super::*;

    fn page(file: u32, block: u32, usage: u32) -> (Place, u32) {
        (Place { tablespace: 1663, database: 5, file, fork: Fork::Main, block }, usage)
    }

    #[test]
    fn a_limit_keeps_the_most_used_pages() {
        let pages =
            [page(1, 0, 1), page(1, 1, 2), page(1, 2, 2), page(2, 9, 5), page(2, 8, 3), page(3, 7, 4)];
        let blocks = |limit| -> Vec<Vec<u32>> {
            hottest(|| pages.into_iter(), limit).iter().map(|batch| batch.blocks().to_vec()).collect()
        };
        assert!(blocks(0).is_empty());
        assert_eq!(blocks(1), [[9]]);
        assert_eq!(blocks(4), [vec![8, 9], vec![7], vec![1]]);
        assert_eq!(blocks(99), [vec![8, 9], vec![7], vec![0, 1, 2]]);
    }

    #[test]
    fn a_long_relation_is_split_and_loses_no_block() {
        let batches = hottest(|| (0..70).rev().map(|block| page(1, block, 1)), 70);
        assert!(batches.iter().flat_map(Batch::blocks).copied().eq(0..70));
    }
}
