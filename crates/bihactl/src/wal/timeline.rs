//! Finds the timelines that an archive has.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use biha_core::wal::{SegmentSize, history};
use biha_core::{HistoryEntry, Position, Timeline, history_file_name};

use super::plan::Branch;
use crate::sql::Client;

/// So many numbers may be missing in an archive one after the other. Elections that open no timeline leave numbers out, and
/// who streams WAL fetches the newest history file only.
const LONGEST_GAP: u32 = 64;
/// So many numbers are left to a lost site, which may elect further leaders and archive their timelines.
pub const LOST_SITES_TIMELINES: Timeline = 32;
/// So many segments before the replay position are tried as proof that the archive answers.
const WITNESSES: u64 = 8;

/// The history files that an archive has after a backup's timeline.
#[derive(Debug, Default)]
pub struct HistoryFiles {
    /// The text of each file, which may be a placeholder.
    pub texts: BTreeMap<Timeline, String>,
}

impl HistoryFiles {
    /// `read_first` gives the index and the content of the first of some history files that the archive has.
    pub fn search(
        after: Timeline,
        read_first: impl Fn(&[String]) -> Result<Option<(usize, Vec<u8>)>>,
    ) -> Result<HistoryFiles> {
        let mut texts = BTreeMap::new();
        let mut seen = after;
        loop {
            let last = seen.checked_add(LONGEST_GAP).context("there is no higher timeline")?;
            let names: Vec<String> = (seen + 1..=last).map(history_file_name).collect();
            let Some((index, text)) = read_first(&names)? else { return Ok(HistoryFiles { texts }) };
            seen += 1 + Timeline::try_from(index)?;
            texts.insert(seen, String::from_utf8_lossy(&text).into_owned());
        }
    }

    pub fn highest(&self) -> Option<Timeline> {
        self.texts.keys().next_back().copied()
    }

    /// The timelines that were opened, in ascending order. PostgreSQL could not recover along an invalid file.
    pub fn branches(&self) -> Vec<Branch> {
        let mut branches = Vec::new();
        for (number, text) in &self.texts {
            let history = history::parse_replayed(*number, text).unwrap_or_default();
            let is_restored = history::last_restored(*number, text) == Some(*number);
            branches.extend(Branch::new(history, is_restored));
        }
        branches
    }

    /// Corrects the files that omit a restored timeline, and returns their numbers. `parent_in_wal` gives the timeline that the first
    /// record at a position names as the previous timeline.
    ///
    /// A restore by biha 0.6.0 or earlier could leave a parent that it had not reached in its history file. The next promotion then
    /// removed the restored timeline together with that parent, so that the file leads through the abandoned WAL.
    pub fn correct(
        &mut self,
        parent_in_wal: impl Fn(Position) -> Result<Option<Timeline>>,
    ) -> Result<Vec<Timeline>> {
        let mut corrected = Vec::new();
        let mut with_unreached_parent: Vec<Timeline> = Vec::new();
        for (number, text) in self.texts.clone() {
            let history = history::parse(number, &text).unwrap_or_default();
            let Some(end) = history::switch_points(&history).next_back() else { continue };
            let mut true_parent = Some(end.timeline).filter(|parent| corrected.contains(parent));
            if true_parent.is_none() && with_unreached_parent.iter().any(|omitted| *omitted > end.timeline) {
                true_parent = parent_in_wal(Position { timeline: number, lsn: end.lsn })?
                    .filter(|parent| *parent > end.timeline && with_unreached_parent.contains(parent));
            }
            if history::without_unreached_parents(&text).is_some() {
                with_unreached_parent.push(number);
            }
            let Some(parent) = true_parent else { continue };
            let reason = history::own_reason(&text).unwrap_or_default();
            let Some(true_text) = history::text_of_child(&self.texts[&parent], parent, end.lsn, reason)
            else {
                continue;
            };
            if history::parse(number, &true_text) != Some(history) {
                self.texts.insert(number, true_text);
                corrected.push(number);
            }
        }
        Ok(corrected)
    }
}

/// Files that an archive probably has if a standby has replayed up to `end`.
pub fn witnesses(end: Position, size: SegmentSize) -> Vec<String> {
    let last = size.ending_at(end.lsn);
    let segments =
        (last.saturating_sub(WITNESSES)..=last).rev().map(|number| size.file_name(end.timeline, number));
    segments.chain([history_file_name(end.timeline)]).collect()
}

/// The timeline on which this server writes, and the text of its history file.
pub fn history_file_of_primary(client: &mut Client) -> Result<(Timeline, String)> {
    let query = "SELECT name, coalesce(pg_read_binary_file('pg_wal/' || name || '.history', 0, 100000000, true), '') \
                 FROM left(pg_walfile_name(pg_current_wal_lsn()), 8) name";
    let row = client.query_one(query, &[])?;
    Ok((Timeline::from_str_radix(row.get(0), 16)?, String::from_utf8_lossy(row.get(1)).into_owned()))
}

/// The history of the timeline on which this server writes.
pub fn history_of_primary(client: &mut Client) -> Result<Vec<HistoryEntry>> {
    let (timeline, text) = history_file_of_primary(client)?;
    history::parse(timeline, &text).context("the leader's timeline history is invalid")
}

#[cfg(test)]
mod tests {
    use biha_core::Lsn;
    use biha_core::wal::history::later_segments;

    use super::*;

    const SECOND: [HistoryEntry; 1] = [HistoryEntry { timeline: 2, fork: Lsn(0) }];

    fn search(after: Timeline, histories: &[(Timeline, &str)]) -> HistoryFiles {
        let archive: BTreeMap<String, &str> =
            histories.iter().map(|(number, text)| (history_file_name(*number), *text)).collect();
        let read = |names: &[String]| {
            Ok(names
                .iter()
                .enumerate()
                .find_map(|(index, name)| Some((index, archive.get(name)?.as_bytes().to_vec()))))
        };
        HistoryFiles::search(after, read).expect("found")
    }

    #[test]
    fn timelines_are_found_beyond_gaps_and_placeholders_are_none() {
        let found = |histories: &[(Timeline, &str)]| {
            Vec::from_iter(search(3, histories).branches().iter().map(Branch::number))
        };
        let ours = "1\t0/1000000\tx\n\n3\t0/3000000\tno recovery target specified\n";
        assert_eq!(found(&[]), [0; 0]);
        assert_eq!(found(&[(4, ours), (60, ours), (110, ours)]), [4, 60, 110]);
        for other in ["", history::NOBODY_LED, "nonsense"] {
            assert_eq!(found(&[(4, ours), (5, other)]), [4], "{other:?}");
        }
    }

    /// Version 0.6.0 has restored timeline 1 up to 0/600 as timeline 3, and has elected the leaders of timelines 4 and 5.
    #[test]
    fn only_the_wal_proves_that_a_file_omits_the_restored_timeline() -> Result<()> {
        let archive = || {
            let restored = "1\t0/700\ta\n\n2\t0/600\tb\n";
            search(
                1,
                &[
                    (2, "1\t0/700\ta\n"),
                    (3, restored),
                    (4, "1\t0/650\tc\n"),
                    (5, "1\t0/650\tc\n\n4\t0/900\td\n"),
                ],
            )
        };
        let mut files = archive();
        assert_eq!(files.correct(|start| Ok(Some(start.timeline - 1)))?, [4, 5]);
        let forks = history::parse_replayed(5, &files.texts[&5]).context("no history")?;
        let forks = Vec::from_iter(forks.iter().map(|entry| (entry.timeline, entry.fork.0)));
        assert_eq!(forks, [(1, 0), (3, 0x600), (4, 0x650), (5, 0x900)]);
        // Timeline 4 may also be a second restore of timeline 1.
        for parent in [Some(1), None] {
            assert_eq!(archive().correct(|_| Ok(parent))?, [0; 0]);
        }
        Ok(())
    }

    #[test]
    fn later_files_follow_the_history() {
        let history = [SECOND[0], HistoryEntry { timeline: 5, fork: Lsn(0x2B00_0100) }];
        let names = later_segments(&history, Lsn(0x300_0100), SegmentSize::DEFAULT);
        assert!(names[0].starts_with("00000002") && names.contains(&"00000005000000000000002B".to_owned()));
    }

    #[test]
    fn later_files_are_those_after_the_last_byte() {
        let size = SegmentSize::DEFAULT;
        assert_eq!(later_segments(&SECOND, Lsn(0x300_0100), size)[0], "000000020000000000000004");
        assert_eq!(later_segments(&SECOND, Lsn(0x300_0000), size)[0], "000000020000000000000003");
        assert_eq!(later_segments(&SECOND, Lsn(0xFF00_0001), size)[0], "000000020000000100000000");
    }

    #[test]
    fn files_after_a_long_gap_are_found() {
        let size = SegmentSize::DEFAULT;
        let searched: Vec<u64> =
            later_segments(&SECOND, Lsn(1), size).iter().flat_map(|name| size.number_of(name)).collect();
        assert!(searched.len() < 35);
        for gap in 1..50_000u64 {
            assert!(
                searched.iter().any(|number| (gap + 1..=gap + gap.div_ceil(2)).contains(number)),
                "{gap}"
            );
        }
    }
}
