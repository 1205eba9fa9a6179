//! Predicts whether PostgreSQL will lose changed blocks when it merges WAL summaries for an incremental backup.
//!
//! Releases before 17.12 and 18.7 merge the summaries in the order of the directory, and a truncation in one summary erases the blocks that
//! were merged before it (`PrepareForIncrementalBackup` in basebackup_incremental.c). They also accept an earlier backup that has changes
//! of an abandoned timeline. The backup then restores wrong rows, and pg_verifybackup passes.

use std::collections::BTreeMap;

use biha_core::{Lsn, Timeline};

use super::summaries::Summary;

/// The format of a summary file (blkreftable.c).
const MAGIC: u32 = 0x652b_137b;
const BLOCKS_PER_CHUNK: u32 = 1 << 16;
/// A chunk with this many entries is a bitmap. A smaller chunk is a list of offsets.
const BITMAP_ENTRIES: usize = 4096;
/// The limit of a fork that was not truncated.
const NO_LIMIT: u32 = u32::MAX;

/// Tablespace, database, file and fork.
type Fork = [u32; 4];

/// What a summary says of one fork of a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Changes {
    fork: Fork,
    /// The shortest length that the fork has had, in blocks; 0 if it was created or dropped.
    limit: u32,
    last_block: Option<u32>,
}

/// Why a backup could be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hazard {
    /// The server does not show whether the earlier backup ended before the fork.
    TimelineChange { older: Timeline, newer: Timeline },
    /// The truncation of this file would erase changed blocks.
    Truncation { database: u32, file: u32 },
}

/// The summaries that one backup has merged so far.
#[derive(Default)]
pub struct Merge {
    timeline: Option<Timeline>,
    forks: BTreeMap<Fork, Merged>,
}

#[derive(Default)]
struct Merged {
    /// The backup copies all blocks of a fork that was created.
    is_copied_whole: bool,
    /// The start of each summary, and the last block that has changed in it.
    last_blocks: Vec<(Lsn, u32)>,
}

impl Merge {
    /// Adds the next summary. `is_replayed` is false if a standby has yet to replay a part of that summary's WAL.
    pub fn add(&mut self, summary: Summary, changes: &[Changes], is_replayed: bool) -> Result<(), Hazard> {
        let first = *self.timeline.get_or_insert(summary.timeline);
        if first != summary.timeline {
            let (older, newer) = (first.min(summary.timeline), first.max(summary.timeline));
            return Err(Hazard::TimelineChange { older, newer });
        }
        for Changes { fork, limit, last_block } in changes {
            let merged = self.forks.entry(*fork).or_default();
            merged.is_copied_whole |= *limit == 0;
            // A truncation rightly erases older changes, provided that the backup includes the truncation.
            let is_lost =
                |(start, block): &(Lsn, u32)| block >= limit && (*start > summary.start || !is_replayed);
            if *limit != NO_LIMIT && !merged.is_copied_whole && merged.last_blocks.iter().any(is_lost) {
                return Err(Hazard::Truncation { database: fork[1], file: fork[2] });
            }
            merged.last_blocks.extend(last_block.map(|block| (summary.start, block)));
        }
        Ok(())
    }
}

/// Reads a summary file; `None` if it is invalid. PostgreSQL verifies the checksum.
pub fn parse(mut file: &[u8]) -> Option<Vec<Changes>> {
    if take_word(&mut file)? != MAGIC {
        return None;
    }
    let mut all = Vec::new();
    loop {
        let mut words = [0; 6];
        for word in &mut words {
            *word = take_word(&mut file)?;
        }
        if words == [0; 6] {
            return Some(all);
        }
        let [tablespace, database, number, fork, limit, chunks] = words;
        let mut last_block = None;
        for (chunk, size) in (0u32..).zip(take_entries(&mut file, chunks.try_into().ok()?)?) {
            let entries = take_entries(&mut file, size.into())?;
            if let Some(offset) = last_offset(&entries) {
                last_block = Some(chunk.checked_mul(BLOCKS_PER_CHUNK)? + offset);
            }
        }
        all.push(Changes { fork: [tablespace, database, number, fork], limit, last_block });
    }
}

fn last_offset(entries: &[u16]) -> Option<u32> {
    if entries.len() < BITMAP_ENTRIES {
        return entries.iter().max().map(|offset| u32::from(*offset));
    }
    let index = entries.iter().rposition(|bits| *bits != 0)?;
    Some(u32::try_from(index).ok()? * u16::BITS + entries[index].ilog2())
}

fn take_word(file: &mut &[u8]) -> Option<u32> {
    let bytes = file.split_off(..size_of::<u32>())?;
    Some(u32::from_ne_bytes(bytes.try_into().ok()?))
}

fn take_entries(file: &mut &[u8], count: usize) -> Option<Vec<u16>> {
    let bytes = file.split_off(..count.checked_mul(size_of::<u16>())?)?;
    Some(bytes.as_chunks().0.iter().copied().map(u16::from_ne_bytes).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORK: Fork = [1663, 5, 16384, 0];
    const LOST: Result<(), Hazard> = Err(Hazard::Truncation { database: 5, file: 16384 });

    /// Each summary is given by its start, its limit and its last block.
    fn merge(summaries: &[(u64, u32, Option<u32>)], is_replayed: bool) -> Result<(), Hazard> {
        let mut merge = Merge::default();
        summaries.iter().try_for_each(|&(start, limit, last_block)| {
            let summary = Summary { timeline: 2, start: Lsn(start), end: Lsn(start + 1) };
            merge.add(summary, &[Changes { fork: FORK, limit, last_block }], is_replayed)
        })
    }

    #[test]
    fn only_a_truncation_that_erases_needed_blocks_is_a_hazard() {
        let (truncation, growth) = ((10, 50, Some(49)), (20, NO_LIMIT, Some(50)));
        assert_eq!(merge(&[truncation, growth], true), Ok(()));
        assert_eq!(merge(&[growth, truncation], true), LOST);
        assert_eq!(merge(&[(20, NO_LIMIT, Some(49)), truncation], true), Ok(()));
        assert_eq!(merge(&[(5, 0, None), growth, truncation], true), Ok(()), "the file is new");
        let older = (5, NO_LIMIT, Some(90));
        assert_eq!(merge(&[older, truncation], true), Ok(()));
        assert_eq!(merge(&[older, truncation], false), LOST, "the backup may end before the truncation");
    }

    #[test]
    fn a_second_timeline_is_a_hazard() {
        let mut merge = Merge::default();
        let mut add = |timeline| merge.add(Summary { timeline, start: Lsn(1), end: Lsn(2) }, &[], true);
        assert_eq!([add(4), add(4)], [Ok(()), Ok(())]);
        assert_eq!(add(2), Err(Hazard::TimelineChange { older: 2, newer: 4 }));
    }

    #[test]
    fn lists_and_bitmaps_are_read_and_a_short_file_is_invalid() {
        let mut bitmap = vec![0u16; BITMAP_ENTRIES];
        bitmap[2] = 0b101;
        let mut file = MAGIC.to_ne_bytes().to_vec();
        for entries in [vec![3, 0, 7, 900, 8], [vec![0, BITMAP_ENTRIES as u16], bitmap].concat()] {
            file.extend(FORK.iter().chain(&[6, 2]).flat_map(|word| word.to_ne_bytes()));
            file.extend(entries.iter().flat_map(|entry| entry.to_ne_bytes()));
        }
        file.extend([0; 24]);
        let changes = |block| Changes { fork: FORK, limit: 6, last_block: Some(block) };
        assert_eq!(parse(&file), Some(vec![changes(900), changes(BLOCKS_PER_CHUNK + 34)]));
        assert!((0..file.len()).all(|length| parse(&file[..length]).is_none()));
    }
}
