//! How far back the WAL goes that this node could send.

use std::collections::BTreeSet;
use std::{fs, io};

use biha_core::wal::SegmentSize;
use biha_core::{HistoryEntry, Lsn, Position};

use super::{DIR, history};
use crate::files::fault;
use crate::pg::xlog;

/// The start of the oldest segment from which on `pg_wal` has all WAL up to `end`, on the history of its timeline.
pub fn begins_at(end: Position) -> io::Result<Lsn> {
    let names: io::Result<BTreeSet<String>> =
        fs::read_dir(DIR)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect();
    Ok(contiguous(&names?, &history::read_as_postgresql(end.timeline)?, end.lsn, xlog::segment_size()))
}

/// The oldest position that a slot may retain while the WAL ends at `end`. Missing files from there on are fetched from other members.
pub fn limit(end: Lsn) -> Lsn {
    Lsn(end.0.saturating_sub(xlog::max_slot_wal_keep_size()))
}

/// The same for the members' slots, if biha enforces that limit because `max_slot_wal_keep_size` is not set. Otherwise 0.
pub fn own_limit(end: Lsn) -> Lsn {
    let Some(bytes) = xlog::member_wal_limit() else { return Lsn(0) };
    let bytes = if fault::is_injected("little-member-wal") { xlog::segment_size().bytes() } else { bytes };
    Lsn(end.0.saturating_sub(bytes))
}

fn contiguous(
    names: &BTreeSet<String>,
    history: &[HistoryEntry],
    end: Lsn,
    segment_size: SegmentSize,
) -> Lsn {
    let is_there = |number: &u64| {
        history::file_of(history, *number, segment_size).is_some_and(|name| names.contains(&name))
    };
    // At the very beginning of a segment its file may not exist yet.
    let next = segment_size.following(end);
    let there = (0..next).rev().take_while(is_there).count() as u64;
    segment_size.start(next - there).min(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_goes_back_to_the_first_gap() {
        const SIZE: SegmentSize = SegmentSize::SMALLEST;
        const MB: u64 = SIZE.bytes();
        let history =
            [(1, 0), (3, 5 * MB + 9)].map(|(timeline, fork)| HistoryEntry { timeline, fork: Lsn(fork) });
        let files = |numbers: &[(u32, u64)]| {
            numbers.iter().map(|(timeline, number)| SIZE.file_name(*timeline, *number)).collect()
        };
        let from = |names: &BTreeSet<String>, end| contiguous(names, &history, Lsn(end), SIZE).0;
        let whole = files(&[(1, 2), (1, 3), (1, 4), (1, 5), (3, 5), (3, 6)]);
        assert_eq!(from(&whole, 6 * MB + 1), 2 * MB);
        assert_eq!(from(&whole, 7 * MB), 2 * MB, "where no next file is needed yet");
        assert_eq!(from(&whole, 7 * MB + 1), 7 * MB + 1, "the newest is missing");
        assert_eq!(from(&files(&[(1, 2), (1, 4), (3, 5), (3, 6)]), 6 * MB + 1), 4 * MB);
        assert_eq!(
            from(&files(&[(1, 4), (1, 5), (3, 6)]), 6 * MB + 1),
            6 * MB,
            "the abandoned end of timeline 1"
        );
    }
}
