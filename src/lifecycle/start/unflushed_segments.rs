//! Removes WAL segments that a power loss has left without their WAL.
//!
//! A timeline's first segment repeats what its parent has written to that segment. When a follower begins to receive a
//! new timeline, it makes the file, durably. But the WAL in it is durable only once it is flushed. After a power loss
//! in between, the file exists and holds zeros. Of several files for a segment PostgreSQL reads only the newest
//! timeline's. It would find no checkpoint there, and wait for a leader's stream. But a member follows no leader before
//! it has read where its own WAL ends.

use std::fs;
use std::io;
use std::path::Path;

use biha_core::wal::SegmentSize;
use biha_core::{Lsn, Timeline};

use crate::files::sync_directory;
use crate::wal::begun_segment::BegunSegment;
use crate::wal::history;

/// Removes the first segments of timelines newer than `known` that were never flushed, if an older timeline's file has
/// the WAL that they should repeat. Returns their names.
pub fn remove(wal: &Path, known: Timeline, segment_size: SegmentSize) -> io::Result<Vec<String>> {
    // Ascending, so that a parent's file that is removed is not compared with its child's any more.
    let mut newer = history::timelines_in(wal)?;
    newer.retain(|timeline| *timeline > known);
    let mut removed = Vec::new();
    for timeline in newer {
        // If the history cannot be read, PostgreSQL will report that.
        let Ok(chain) = history::read_in(wal, timeline) else {
            continue;
        };
        if let Some(segment) = BegunSegment::find(wal, &chain, Lsn(u64::MAX), segment_size)? {
            fs::remove_file(wal.join(&segment.name))?;
            removed.push(segment.name);
        }
    }
    if !removed.is_empty() {
        sync_directory(wal)?;
    }
    Ok(removed)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const PAGE: u64 = 8192;
    const SIZE: u64 = 4 * PAGE;
    const SEGMENTS: SegmentSize = SegmentSize::new(SIZE).unwrap();

    fn segment(wal: &Path, timeline: u32, pages: [u8; 4]) {
        let bytes: Vec<u8> = pages.iter().flat_map(|byte| [*byte; PAGE as usize]).collect();
        fs::write(wal.join(format!("{timeline:08X}0000000000000001")), bytes).unwrap();
    }

    /// Timelines 1 to 3; the forks are in the third page of segment 1, and in its fourth.
    fn wal() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let forks = [SIZE + 2 * PAGE + 100, SIZE + 3 * PAGE + 100];
        let second = format!("1\t0/{:X}\treason\n", forks[0]);
        fs::write(directory.path().join("00000002.history"), &second).unwrap();
        let third = format!("{second}2\t0/{:X}\treason\n", forks[1]);
        fs::write(directory.path().join("00000003.history"), third).unwrap();
        directory
    }

    #[test]
    fn only_what_was_never_flushed_is_removed() {
        let full = [1, 2, 3, 4];
        for (parent, child, gone) in [
            (full, full, false),
            (full, [0; 4], true),
            (full, [1, 2, 0, 0], true),
            // What follows the fork is the child's own.
            (full, [1, 2, 3, 0], false),
            // The parent has less, or something else.
            ([1, 0, 0, 0], full, false),
            ([0; 4], [0; 4], false),
            (full, [1, 9, 0, 0], false),
        ] {
            let wal = wal();
            segment(wal.path(), 1, parent);
            segment(wal.path(), 2, child);
            let removed = remove(wal.path(), 1, SEGMENTS).unwrap();
            assert_eq!(!removed.is_empty(), gone, "{parent:?} {child:?} {removed:?}");
            assert!(remove(wal.path(), 2, SEGMENTS).unwrap().is_empty(), "that timeline was flushed");
        }
    }

    #[test]
    fn a_file_without_an_older_one_stays_and_one_that_is_gone_is_no_model() {
        let wal = wal();
        segment(wal.path(), 3, [0; 4]);
        assert!(remove(wal.path(), 1, SEGMENTS).unwrap().is_empty());
        segment(wal.path(), 1, [1, 2, 3, 4]);
        segment(wal.path(), 2, [1, 0, 0, 0]);
        assert_eq!(remove(wal.path(), 1, SEGMENTS).unwrap().len(), 2);
    }
}
