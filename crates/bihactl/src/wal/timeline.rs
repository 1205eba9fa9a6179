//! Which timeline a backup is recovered on, and whether WAL is missing.

use anyhow::{Context, Result};
use biha_core::wal::{RecoveryStart, SegmentSize, history};
use biha_core::{Lsn, Position, Timeline, history_file_name};

/// So many numbers may be missing in an archive one after the other. Elections that open no timeline leave numbers out, and
/// who streams WAL fetches the newest history file only.
const LONGEST_GAP: u32 = 64;
/// Number of segments that are searched for beyond the end of the WAL.
const LATER: u64 = 8;

/// The newest timeline that descends from the backup. `read` gives a history file by its name, if the archive has it.
pub fn newest(begin: &RecoveryStart, read: impl Fn(&str) -> Result<Option<Vec<u8>>>) -> Result<Timeline> {
    let (mut newest, mut seen, mut number) = (begin.timeline, begin.timeline, begin.timeline);
    while number - seen < LONGEST_GAP {
        number = number.checked_add(1).context("there is no higher timeline")?;
        let Some(text) = read(&history_file_name(number))? else { continue };
        seen = number;
        // PostgreSQL could not recover along an invalid history file.
        let chain = history::parse(number, &String::from_utf8_lossy(&text)).unwrap_or_default();
        if history::contains(&chain, Position { timeline: begin.timeline, lsn: begin.checkpoint }) {
            newest = number;
        }
    }
    Ok(newest)
}

/// Names of the WAL files that follow the one with this position.
pub fn later_segments(timeline: Timeline, end: Lsn, size: SegmentSize) -> Vec<String> {
    (1..=LATER).map(|more| size.file_name(timeline, size.ending_at(end) + more)).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const LABEL: &str = "START WAL LOCATION: 0/2000028 (file 000000030000000000000002)\n\
                         CHECKPOINT LOCATION: 0/2000060\nBACKUP METHOD: streamed\nSTART TIMELINE: 3\n";

    fn begin() -> RecoveryStart {
        RecoveryStart::of_label(LABEL).expect("a label")
    }

    #[test]
    fn the_newest_timeline_is_found_beyond_gaps_and_only_on_the_backups_own_branch() {
        let found = |histories: &[(Timeline, &str)]| {
            let archive: BTreeMap<String, &str> =
                histories.iter().map(|(number, text)| (history_file_name(*number), *text)).collect();
            let read = |name: &str| Ok(archive.get(name).map(|text| text.as_bytes().to_vec()));
            newest(&begin(), read).expect("found")
        };
        let ours = "1\t0/1000000\tx\n\n3\t0/3000000\tno recovery target specified\n";
        assert_eq!(found(&[]), 3);
        assert_eq!(found(&[(4, ours)]), 4);
        assert_eq!(found(&[(40, ours)]), 40, "numbers were left out");
        assert_eq!(found(&[(4, ours), (60, ours), (110, ours)]), 110);
        for other in ["", "0\t0/0\tnobody led in this term\n", "1\t0/3000000\tx\n", "3\t0/2000000\tbefore\n"]
        {
            assert_eq!(found(&[(4, ours), (5, other)]), 4, "{other:?}");
        }
    }

    #[test]
    fn later_files_are_those_after_the_last_byte() {
        let size = SegmentSize::DEFAULT;
        assert_eq!(later_segments(2, Lsn(0x300_0100), size)[0], "000000020000000000000004");
        assert_eq!(later_segments(2, Lsn(0x300_0000), size)[0], "000000020000000000000003");
        assert_eq!(later_segments(2, Lsn(0xFF00_0001), size)[0], "000000020000000100000000");
    }
}
