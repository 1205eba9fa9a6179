//! Which timeline a backup is recovered on, and whether WAL is missing.
//!
//! A failover that has lost commits, and an earlier restore, each leave a branch in the archive. So the newest timeline need not have
//! the state that the database had at a recovery target.

use std::iter::successors;

use anyhow::{Context, Result};
use biha_core::wal::{RecoveryStart, SegmentSize, history};
use biha_core::{HistoryEntry, Lsn, Position, Timeline, history_file_name};

use crate::sql::Client;

/// So many numbers may be missing in an archive one after the other. Elections that open no timeline leave numbers out, and
/// who streams WAL fetches the newest history file only.
const LONGEST_GAP: u32 = 64;
/// Beyond the end of the WAL, each of so many segments is searched for. The further searches have growing distances.
const NEAR: u64 = 8;
/// The greatest distance of those searches, in segments.
const FAR: u64 = 100_000;

/// The timelines on which a backup can be recovered.
pub struct Timelines {
    /// The backup's own timeline.
    own: Timeline,
    /// The timelines that descend from the backup, in ascending order.
    later: Vec<Descendant>,
    /// The numbers below the archive's highest timeline that have no history file there.
    pub skipped: Vec<Timeline>,
}

struct Descendant {
    start: Position,
    history: Vec<HistoryEntry>,
}

impl Descendant {
    /// Where this timeline's history leaves an ancestor.
    fn leaves(&self, ancestor: Timeline) -> Option<Position> {
        history::switch_points(&self.history).find(|end| end.timeline == ancestor)
    }
}

impl Timelines {
    /// `read_first` gives the index and the content of the first of some history files that the archive has.
    pub fn search(
        begin: &RecoveryStart,
        read_first: impl Fn(&[String]) -> Result<Option<(usize, Vec<u8>)>>,
    ) -> Result<Timelines> {
        let mut found = Timelines { own: begin.timeline, later: Vec::new(), skipped: Vec::new() };
        let mut seen = begin.timeline;
        loop {
            let last = seen.checked_add(LONGEST_GAP).context("there is no higher timeline")?;
            let names: Vec<String> = (seen + 1..=last).map(history_file_name).collect();
            let Some((index, text)) = read_first(&names)? else { break };
            let number = seen + 1 + Timeline::try_from(index)?;
            found.skipped.extend(seen + 1..number);
            seen = number;
            // PostgreSQL could not recover along an invalid history file.
            let history = history::parse(number, &String::from_utf8_lossy(&text)).unwrap_or_default();
            if history::contains(&history, Position { timeline: begin.timeline, lsn: begin.checkpoint })
                && let Some(last) = history.last()
            {
                found
                    .later
                    .push(Descendant { start: Position { timeline: number, lsn: last.fork }, history });
            }
        }
        Ok(found)
    }

    /// All of them, in ascending order.
    pub fn numbers(&self) -> Vec<Timeline> {
        [self.own].into_iter().chain(self.later.iter().map(|later| later.start.timeline)).collect()
    }

    pub fn newest(&self) -> Timeline {
        self.later.last().map_or(self.own, |later| later.start.timeline)
    }

    /// The timeline that has the state of this time. `first_time` gives the time of the first commit or promotion that the archive has
    /// from a position on.
    ///
    /// That state belongs to the newest timeline that had begun by then. A later timeline is preferred if it has the same commits, because
    /// only its first file may have the end of its parent.
    pub fn at_time<Time: Ord>(
        &self,
        time: &Time,
        first_time: impl Fn(Position) -> Result<Option<Time>>,
    ) -> Result<Timeline> {
        let has_passed = |position| anyhow::Ok(first_time(position)?.is_some_and(|first| first <= *time));
        let mut current = self.own;
        for later in self.later.iter().rev() {
            if has_passed(later.start)? {
                current = later.start.timeline;
                break;
            }
        }
        for later in self.later.iter().rev() {
            if let Some(fork) = later.leaves(current)
                && !has_passed(fork)?
            {
                return Ok(later.start.timeline);
            }
        }
        Ok(current)
    }

    /// The timelines with commits that the newest timeline lacks, as far as their branches begin before `end`. The same LSN, transaction ID
    /// or name can mean another point on each of them.
    pub fn abandoned<Time>(
        &self,
        end: Lsn,
        first_time: impl Fn(Position) -> Result<Option<Time>>,
    ) -> Result<Vec<Timeline>> {
        let Some((newest, others)) = self.later.split_last() else { return Ok(Vec::new()) };
        let branches = others.iter().map(|other| newest.leaves(other.start.timeline).unwrap_or(other.start));
        let mut found = Vec::new();
        for branch in newest.leaves(self.own).into_iter().chain(branches) {
            if branch.lsn <= end && first_time(branch)?.is_some() {
                found.push(branch.timeline);
            }
        }
        Ok(found)
    }
}

/// Names of WAL files after the one with this position. They include one of any run of files that is at least half as long as the gap
/// before it.
pub fn later_segments(timeline: Timeline, end: Lsn, size: SegmentSize) -> Vec<String> {
    let distances = successors(Some(1), |last| Some(last + if *last < NEAR { 1 } else { last / 2 }));
    let distances = distances.take_while(|distance| *distance <= FAR);
    distances.map(|distance| size.file_name(timeline, size.ending_at(end) + distance)).collect()
}

/// The history of the timeline on which this server writes.
pub fn history_of_primary(client: &mut Client) -> Result<Vec<HistoryEntry>> {
    let query = "SELECT name, coalesce(pg_read_binary_file('pg_wal/' || name || '.history', 0, 100000000, true), '') \
                 FROM left(pg_walfile_name(pg_current_wal_lsn()), 8) name";
    let row = client.query_one(query, &[])?;
    history::parse(Timeline::from_str_radix(row.get(0), 16)?, &String::from_utf8_lossy(row.get(1)))
        .context("the leader's timeline history is invalid")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const LABEL: &str = "START WAL LOCATION: 0/2000028 (file 000000030000000000000002)\n\
                         CHECKPOINT LOCATION: 0/2000060\nBACKUP METHOD: streamed\nSTART TIMELINE: 3\n";

    fn search(histories: &[(Timeline, &str)]) -> Timelines {
        let archive: BTreeMap<String, &str> =
            histories.iter().map(|(number, text)| (history_file_name(*number), *text)).collect();
        let read = |names: &[String]| {
            Ok(names
                .iter()
                .enumerate()
                .find_map(|(index, name)| Some((index, archive.get(name)?.as_bytes().to_vec()))))
        };
        Timelines::search(&RecoveryStart::of_label(LABEL).expect("a label"), read).expect("found")
    }

    #[test]
    fn the_newest_timeline_is_found_beyond_gaps_and_only_on_the_backups_own_branch() {
        let found = |histories: &[(Timeline, &str)]| search(histories).newest();
        let ours = "1\t0/1000000\tx\n\n3\t0/3000000\tno recovery target specified\n";
        assert_eq!(found(&[]), 3);
        assert_eq!(found(&[(4, ours)]), 4);
        assert_eq!(found(&[(40, ours)]), 40, "numbers were left out");
        assert_eq!(found(&[(4, ours), (60, ours), (110, ours)]), 110);
        for other in ["", "0\t0/0\tnobody led in this term\n", "1\t0/3000000\tx\n", "3\t0/2000000\tbefore\n"]
        {
            assert_eq!(found(&[(4, ours), (5, other)]), 4, "{other:?}");
        }
        assert_eq!(search(&[(5, ours), (8, "")]).skipped, [4, 6, 7]);
    }

    /// Timeline 4 begins with a failover at time 50, which loses the commit of time 40. Timeline 5 begins with a switchover at time 70.
    /// Timeline 6 is a restore to time 15, made at time 90.
    fn branches() -> (Timelines, impl Fn(Position) -> Result<Option<u32>> + Copy) {
        let failover = "3\t0/5000000\tx\n";
        let timelines =
            search(&[(4, failover), (5, &format!("{failover}4\t0/7000000\tx\n")), (6, "3\t0/3000000\tx\n")]);
        const RECORDS: [(Timeline, u64, u32); 8] =
            [(3, 2, 10), (3, 3, 20), (3, 4, 30), (3, 5, 40), (4, 5, 50), (4, 6, 60), (5, 7, 70), (6, 3, 90)];
        let first_time = |from: Position| {
            let is_later =
                |record: &&(Timeline, u64, u32)| record.0 == from.timeline && Lsn(record.1 << 24) >= from.lsn;
            Ok(RECORDS.iter().find(is_later).map(|record| record.2))
        };
        (timelines, first_time)
    }

    #[test]
    fn a_time_leads_to_a_timeline_with_all_commits_of_that_time() {
        let (timelines, first_time) = branches();
        for (time, wanted) in
            [(15, 6), (20, 5), (39, 5), (40, 3), (49, 3), (50, 5), (65, 5), (89, 5), (90, 6)]
        {
            assert_eq!(timelines.at_time(&time, first_time).expect("chosen"), wanted, "time {time}");
        }
    }

    #[test]
    fn other_targets_are_ambiguous_after_a_branch() {
        let (mut timelines, first_time) = branches();
        let abandoned =
            |timelines: &Timelines, end: u64| timelines.abandoned(Lsn(end << 24), first_time).expect("found");
        assert_eq!(abandoned(&timelines, 2), [0; 0]);
        assert_eq!(abandoned(&timelines, 4), [3]);
        assert_eq!(abandoned(&timelines, 9), [3, 4, 5]);
        timelines.later.pop();
        assert_eq!(abandoned(&timelines, 9), [3], "a switchover abandons nothing");
    }

    #[test]
    fn later_files_are_those_after_the_last_byte() {
        let size = SegmentSize::DEFAULT;
        assert_eq!(later_segments(2, Lsn(0x300_0100), size)[0], "000000020000000000000004");
        assert_eq!(later_segments(2, Lsn(0x300_0000), size)[0], "000000020000000000000003");
        assert_eq!(later_segments(2, Lsn(0xFF00_0001), size)[0], "000000020000000100000000");
    }

    #[test]
    fn files_after_a_long_gap_are_found() {
        let size = SegmentSize::DEFAULT;
        let searched: Vec<u64> =
            later_segments(2, Lsn(1), size).iter().flat_map(|name| size.number_of(name)).collect();
        assert!(searched.len() < 35);
        for gap in 1..50_000u64 {
            assert!(
                searched.iter().any(|number| (gap + 1..=gap + gap.div_ceil(2)).contains(number)),
                "{gap}"
            );
        }
    }
}
