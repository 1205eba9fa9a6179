//! Timeline histories, oldest timeline first: their file format, the WAL that they contain, and the files that hold that WAL.

use serde::{Deserialize, Serialize};

use super::SegmentSize;
use crate::{Lsn, Position, Timeline};

/// The content of the history file of a number that was left out, once a newer timeline is open. Barman refuses an empty file. No timeline
/// has number 0, so to PostgreSQL this one is nobody's child, as if the file were empty.
pub const NOBODY_LED: &str = "0\t0/0\tnobody led in this term\n";

/// The beginning of the reason in the history file of a timeline that is [marked as restored](marked_as_restored). Archives have this text, so
/// it must not change.
const RESTORED: &str = "restored by bihactl: ";

/// One entry of a timeline history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// The timeline.
    pub timeline: Timeline,
    /// Where it left the one before it; 0 for the first.
    pub fork: Lsn,
}

/// Name of a timeline's history file in `pg_wal` and in the archive (PostgreSQL: `TLHistoryFileName`).
pub fn history_file_name(timeline: Timeline) -> String {
    format!("{timeline:08X}.history")
}

/// The timeline whose history file has this name; `None` if it is no history file's name.
pub fn timeline_of_history_file(name: &str) -> Option<Timeline> {
    let digits = name.strip_suffix(".history")?;
    Timeline::from_str_radix(digits, 16).ok().filter(|timeline| history_file_name(*timeline) == name)
}

/// A leader sends only so many of the newest timelines of its history. A node that has been away for longer
/// does not find its own among them and is rewound or re-cloned. Usually the WAL in between has been
/// removed long before.
pub const MAX_HISTORY: usize = 1024;

/// The part of a history (oldest first) that is sent to the other nodes.
pub fn newest_timelines(mut history: Vec<HistoryEntry>) -> Vec<HistoryEntry> {
    history.split_off(history.len().saturating_sub(MAX_HISTORY))
}

/// How a position relates to a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ancestry {
    /// The position is on the history, so its node can stream.
    Contained,
    /// The node's WAL has left the history at this position, so it must be rewound. It is 0 if the history
    /// does not have the timeline at all.
    Diverged(Lsn),
}

/// Is `position` on `history` (oldest first)? The part of a timeline that belongs to a history ends where the
/// next one begins (PostgreSQL: timeline.c, `tliSwitchPoint`).
pub fn ancestry(position: Position, history: &[HistoryEntry]) -> Ancestry {
    let Some(at) = history.iter().position(|e| e.timeline == position.timeline) else {
        return Ancestry::Diverged(Lsn(0));
    };
    match history.get(at + 1) {
        Some(next) if position.lsn > next.fork => Ancestry::Diverged(next.fork),
        _ => Ancestry::Contained,
    }
}

/// A line of a history file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Line<'a> {
    parent: Timeline,
    /// Where the child begins.
    end: Lsn,
    reason: &'a str,
}

/// Each line has a parent timeline, a tab, the position where its child begins, a tab and a reason.
fn parse_lines(text: &str) -> Option<Vec<Line<'_>>> {
    let mut lines = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (parent, rest) = line.split_once(char::is_whitespace)?;
        let rest = rest.trim_start();
        let (end, reason) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
        lines.push(Line {
            parent: parent.parse().ok()?,
            end: end.parse().ok()?,
            reason: reason.trim_start(),
        });
    }
    Some(lines)
}

fn text_of(lines: &[Line<'_>]) -> String {
    let lines: Vec<String> =
        lines.iter().map(|Line { parent, end, reason }| format!("{parent}\t{end}\t{reason}\n")).collect();
    // PostgreSQL separates the lines in the same way.
    lines.join("\n")
}

fn entries_of(timeline: Timeline, lines: &[Line<'_>]) -> Vec<HistoryEntry> {
    let mut entries = Vec::new();
    let mut fork = Lsn(0);
    for line in lines {
        entries.push(HistoryEntry { timeline: line.parent, fork });
        fork = line.end;
    }
    entries.push(HistoryEntry { timeline, fork });
    entries
}

/// Appends a line, and removes the parents that begin at or after its switch point.
///
/// A promotion names the recovery target timeline as the parent, even if recovery has ended before that timeline began
/// (`StartupXLOG` in xlog.c).
fn push_reached<'a>(lines: &mut Vec<Line<'a>>, mut line: Line<'a>) {
    while let Some(unreached) = lines.pop_if(|earlier| earlier.end >= line.end) {
        line.parent = unreached.parent;
    }
    lines.push(line);
}

/// Reads a history file's text as PostgreSQL does.
pub fn parse(timeline: Timeline, text: &str) -> Option<Vec<HistoryEntry>> {
    Some(entries_of(timeline, &parse_lines(text)?))
}

/// As [`parse`], without the timelines of which the history has no WAL.
pub fn parse_replayed(timeline: Timeline, text: &str) -> Option<Vec<HistoryEntry>> {
    let mut reached = Vec::new();
    for line in parse_lines(text)? {
        push_reached(&mut reached, line);
    }
    Some(entries_of(timeline, &reached))
}

/// A history file's text without the parents that its own promotion has not reached; `None` if there are none.
///
/// The earlier lines stay as they are, because pg_rewind takes the first difference between two histories for their fork.
pub fn without_unreached_parents(text: &str) -> Option<String> {
    let mut lines = parse_lines(text)?;
    let count = lines.len();
    let own = lines.pop()?;
    push_reached(&mut lines, own);
    (lines.len() < count).then(|| text_of(&lines))
}

/// The text of the history file of a timeline that leaves `parent` at `fork`. `parents_text` is the parent's file.
pub fn text_of_child(parents_text: &str, parent: Timeline, fork: Lsn, reason: &str) -> Option<String> {
    let mut lines = parse_lines(parents_text)?;
    lines.push(Line { parent, end: fork, reason });
    Some(text_of(&lines))
}

/// The reason for which the timeline of this history file was opened.
pub fn own_reason(text: &str) -> Option<&str> {
    parse_lines(text)?.last().map(|line| line.reason)
}

/// A history file's text with the note that a restore has opened the timeline for a cluster. No client writes on such a timeline,
/// because the first election opens the next timeline.
pub fn marked_as_restored(text: &str) -> Option<String> {
    let mut lines = parse_lines(text)?;
    let own = lines.pop()?;
    let reason = match own.reason.starts_with(RESTORED) {
        true => own.reason.to_owned(),
        false => format!("{RESTORED}{}", own.reason),
    };
    lines.push(Line { reason: &reason, ..own });
    Some(text_of(&lines))
}

/// The newest timeline in the history file of `timeline` that is [marked as restored](marked_as_restored).
pub fn last_restored(timeline: Timeline, text: &str) -> Option<Timeline> {
    let lines = parse_lines(text)?;
    let index = lines.iter().rposition(|line| line.reason.starts_with(RESTORED))?;
    Some(lines.get(index + 1).map_or(timeline, |next| next.parent))
}

/// The text of an ancestor's history file, taken from the `text` of a descendant's file; `None` if `timeline` is no ancestor, or if its own
/// ancestors are unknown.
///
/// A promotion copies the parent's file, and appends a line break and the parent's line (`writeTimeLineHistory` in timeline.c).
pub fn text_of_ancestor(text: &str, timeline: Timeline) -> Option<&str> {
    let mut length = 0;
    for line in text.split_inclusive('\n') {
        let parent = line.split_whitespace().next().and_then(|field| field.parse().ok());
        if parent == Some(timeline) && length > 0 {
            let before = &text[..length];
            return Some(if before.ends_with("\n\n") { &before[..length - 1] } else { before });
        }
        length += line.len();
    }
    None
}

/// Does this history (oldest timeline first) lead through that position?
pub fn contains(history: &[HistoryEntry], position: Position) -> bool {
    ancestry(position, history) == Ancestry::Contained
}

/// The timeline to which a record belongs that begins at `start`.
pub fn timeline_at(history: &[HistoryEntry], start: Lsn) -> Option<Timeline> {
    history.iter().rev().find(|entry| entry.fork <= start).map(|entry| entry.timeline)
}

/// Where the WAL of the history `own`, which ends at `end`, has left the leader's history; `None` if it has not.
pub fn fork(own: &[HistoryEntry], end: Lsn, leader: &[HistoryEntry]) -> Option<Position> {
    let common = own.iter().zip(leader).take_while(|(own, leader)| own == leader).count();
    let left = [own, leader].iter().filter_map(|history| history.get(common)).map(|next| next.fork).min()?;
    let timeline = own.get(common.saturating_sub(1))?.timeline;
    (end > left).then_some(Position { timeline, lsn: left })
}

/// Where each timeline but the newest ends.
pub fn switch_points(history: &[HistoryEntry]) -> impl DoubleEndedIterator<Item = Position> {
    history
        .iter()
        .zip(history.iter().skip(1))
        .map(|(parent, child)| Position { timeline: parent.timeline, lsn: child.fork })
}

/// The file that holds a segment. It belongs to the newest timeline that begins in the segment or before it. An older timeline's file of
/// the same number may continue with WAL that the history has left.
pub fn file_of(history: &[HistoryEntry], number: u64, size: SegmentSize) -> Option<String> {
    let newest = history.iter().rfind(|entry| size.containing(entry.fork) <= number)?;
    Some(size.file_name(newest.timeline, number))
}

/// Names of WAL files of this history after the one with this position. They include one of any run of files that is at least half as long as
/// the gap before it.
pub fn later_segments(history: &[HistoryEntry], end: Lsn, size: SegmentSize) -> Vec<String> {
    /// Beyond the end of the WAL, each of so many segments is searched for. The further searches have growing distances.
    const NEAR: u64 = 8;
    /// The greatest distance of those searches, in segments.
    const FAR: u64 = 100_000;
    let distances =
        std::iter::successors(Some(1), |last| Some(last + if *last < NEAR { 1 } else { last / 2 }));
    let mut numbers: Vec<u64> = distances
        .take_while(|distance| *distance <= FAR)
        .map(|distance| size.ending_at(end) + distance)
        .collect();
    // However far the newest timeline is, its first file shows that the recovery has not reached that timeline.
    let newest = history.last().map(|entry| size.containing(entry.fork));
    numbers.extend(newest.filter(|number| *number > size.ending_at(end) && !numbers.contains(number)));
    numbers.into_iter().filter_map(|number| file_of(history, number, size)).collect()
}

/// The files that recovery or logical decoding reads between two positions.
pub fn files_between(history: &[HistoryEntry], from: Lsn, end: Lsn, size: SegmentSize) -> Vec<String> {
    (size.containing(from)..size.following(end)).filter_map(|number| file_of(history, number, size)).collect()
}

/// The ends of the timelines that lie within one segment. [`file_of`] never names their files. A WAL sender needs them nevertheless,
/// because it reads the end of a timeline from the first file of the next timeline (`WalSndSegmentOpen` in walsender.c).
pub fn short_timelines(history: &[HistoryEntry], size: SegmentSize) -> impl Iterator<Item = Position> {
    let spans = history.iter().zip(switch_points(history));
    spans
        .filter(move |(entry, end)| size.containing(entry.fork) == size.containing(end.lsn))
        .map(|(_, end)| end)
}

/// The files that a WAL sender opens between two positions. See [`short_timelines`].
pub fn files_for_sender(history: &[HistoryEntry], from: Lsn, end: Lsn, size: SegmentSize) -> Vec<String> {
    let forks = history.iter().filter(|entry| entry.fork >= from && !size.is_boundary(entry.fork));
    let mut files = files_between(history, from, end, size);
    files.extend(forks.map(|entry| size.file_containing(entry.timeline, entry.fork)));
    files.sort_unstable();
    files.dedup();
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(timeline: u32, fork: u64) -> HistoryEntry {
        HistoryEntry { timeline, fork: Lsn(fork) }
    }

    fn at(timeline: u32, lsn: u64) -> Position {
        Position { timeline, lsn: Lsn(lsn) }
    }

    #[test]
    fn a_history_file_is_known_by_its_name() {
        assert_eq!(history_file_name(27), "0000001B.history");
        assert_eq!(timeline_of_history_file("0000001B.history"), Some(27));
        for other in [
            "1B.history",
            "0000001b.history",
            "0000001G.history",
            "0000001B.history.done",
            "0000001B",
            "biha.history",
        ] {
            assert_eq!(timeline_of_history_file(other), None, "{other}");
        }
    }

    #[test]
    fn the_file_of_an_ancestor_is_the_beginning_of_its_descendants_file() {
        let second = "1\t0/3000000\tno recovery target specified\n";
        let fifth = format!("{second}\n2\t0/4000000\tat restore point \"5\"\n");
        let sixth = format!("{fifth}\n5\t0/5000000\tno recovery target specified\n");
        assert_eq!(text_of_ancestor(&sixth, 2), Some(second));
        assert_eq!(text_of_ancestor(&sixth, 5), Some(fifth.as_str()));
        assert_eq!(text_of_ancestor(&sixth.replace("\n\n", "\n"), 2), Some(second));
        assert_eq!(text_of_ancestor(&sixth, 3), None);
        assert_eq!(text_of_ancestor("3\t0/5000000\tthe parent's file was missing\n", 3), None);
    }

    #[test]
    fn of_a_long_history_the_newest_is_told_and_fits_a_message() {
        let long: Vec<_> = (1..=5000).map(|at| entry(at, u64::from(at))).collect();
        let told = newest_timelines(long.clone());
        assert_eq!(told, long[5000 - MAX_HISTORY..]);
        assert_eq!(ancestry(at(4990, 4991), &told), Ancestry::Contained);
        assert_eq!(ancestry(at(1, 1), &told), Ancestry::Diverged(Lsn(0)));
        assert_eq!(newest_timelines(long[..3].to_vec()), long[..3]);
        assert!(crate::wire::pack(&told).unwrap().len() < crate::wire::MAX_BODY / 4);
    }

    #[test]
    fn a_position_before_or_at_the_fork_is_contained() {
        let history = [entry(1, 0), entry(4, 100), entry(7, 250)];
        assert_eq!(ancestry(at(1, 99), &history), Ancestry::Contained);
        assert_eq!(ancestry(at(1, 100), &history), Ancestry::Contained);
        assert_eq!(ancestry(at(4, 250), &history), Ancestry::Contained);
        assert_eq!(ancestry(at(7, 9999), &history), Ancestry::Contained);
    }

    #[test]
    fn a_position_past_the_fork_has_parted_there() {
        let history = [entry(1, 0), entry(4, 100), entry(7, 250)];
        assert_eq!(ancestry(at(1, 101), &history), Ancestry::Diverged(Lsn(100)));
        assert_eq!(ancestry(at(4, 251), &history), Ancestry::Diverged(Lsn(250)));
    }

    #[test]
    fn a_foreign_timeline_has_parted() {
        assert_eq!(ancestry(at(5, 10), &[entry(1, 0), entry(4, 100)]), Ancestry::Diverged(Lsn(0)));
    }

    const TEXT: &str = "1\t0/3000000\tno recovery target specified\n\n# a comment\n2\t1/A0\tno reason\n";

    #[test]
    fn a_history_is_read_with_its_forks() {
        let history = parse(7, TEXT).unwrap();
        let entries: Vec<_> = history.iter().map(|entry| (entry.timeline, entry.fork.0)).collect();
        assert_eq!(entries, [(1, 0), (2, 0x300_0000), (7, 0x1_0000_00A0)]);
    }

    #[test]
    fn a_placeholder_has_only_itself() {
        assert_eq!(parse(5, "").unwrap(), [HistoryEntry { timeline: 5, fork: Lsn(0) }]);
        let written = parse(5, NOBODY_LED).unwrap();
        assert!((1..5).all(|timeline| !contains(&written, at(timeline, 1))));
    }

    #[test]
    fn a_parent_that_was_never_reached_is_removed() {
        assert_eq!(without_unreached_parents(TEXT), None);
        let corrected = without_unreached_parents("1\t0/100\ta\n\n3\t0/700\tb\n\n4\t0/600\tc\n").unwrap();
        assert_eq!(parse(37, &corrected).unwrap(), entries(&[(1, 0), (3, 0x100), (37, 0x600)]));
        let empty_parent = without_unreached_parents("1\t0/100\ta\n3\t0/600\tb\n4\t0/600\tc\n");
        assert_eq!(empty_parent, Some(corrected));
    }

    /// A restore has opened timeline 3 at 0/600, before timeline 2 began. Timeline 4 begins before or after that unreached fork.
    #[test]
    fn an_unreached_parent_of_an_earlier_promotion_removes_no_later_timeline() {
        for fork in [0x650, 0x750] {
            let text = text_of_child("1\t0/700\ta\n\n2\t0/600\tb\n", 3, Lsn(fork), "c").unwrap();
            assert_eq!(without_unreached_parents(&text), None);
            assert_eq!(parse_replayed(4, &text).unwrap(), entries(&[(1, 0), (3, 0x600), (4, fork)]));
        }
    }

    #[test]
    fn the_mark_of_a_restore_passes_to_the_descendants() {
        assert_eq!(last_restored(7, TEXT), None);
        let marked = marked_as_restored(TEXT).unwrap();
        assert_eq!(
            marked,
            "1\t0/3000000\tno recovery target specified\n\n2\t1/A0\trestored by bihactl: no reason\n"
        );
        assert_eq!(marked_as_restored(&marked).as_ref(), Some(&marked));
        assert_eq!(last_restored(7, &marked), Some(7));
        let child = text_of_child(&marked, 7, Lsn(2 << 32), "x").unwrap();
        assert_eq!((last_restored(9, &child), text_of_ancestor(&child, 7)), (Some(7), Some(marked.as_str())));
    }

    #[test]
    fn nonsense_is_refused() {
        for text in ["x\t0/1\t", "1\t", "1\t12\t", "1\t0/xyz\t"] {
            assert!(parse(2, text).is_none(), "{text}");
        }
    }

    #[test]
    fn a_history_passes_through_what_it_was_forked_from() {
        let history = parse(7, TEXT).unwrap();
        assert!(contains(&history, at(1, 0x300_0000)));
        assert!(!contains(&history, at(1, 0x300_0001)));
        assert!(contains(&history, at(7, u64::MAX)));
        assert!(!contains(&history, at(3, 1)));
        assert!(!contains(&parse(5, "").unwrap(), at(1, 1)));
    }

    #[test]
    fn a_record_belongs_to_the_timeline_it_begins_on() {
        let history = parse(7, TEXT).unwrap();
        let timelines =
            [0x2FF_FFFF, 0x300_0000, 0x1_0000_009F, 0x1_0000_00A0].map(|lsn| timeline_at(&history, Lsn(lsn)));
        assert_eq!(timelines, [Some(1), Some(2), Some(2), Some(7)]);
    }

    fn entries(entries: &[(u32, u64)]) -> Vec<HistoryEntry> {
        entries
            .iter()
            .map(|(timeline, fork)| HistoryEntry { timeline: *timeline, fork: Lsn(*fork) })
            .collect()
    }

    #[test]
    fn wal_parts_where_either_history_leaves_the_common_one() {
        let leader = entries(&[(1, 0), (3, 100), (7, 250)]);
        let at = |own: &[(u32, u64)], end| {
            fork(&entries(own), Lsn(end), &leader).map(|fork| (fork.timeline, fork.lsn.0))
        };
        assert_eq!(at(&[(1, 0), (3, 100), (7, 250)], 9999), None, "the leader's own timeline");
        assert_eq!(at(&[(1, 0), (3, 100)], 250), None, "up to where the leader left it");
        assert_eq!(at(&[(1, 0), (3, 100)], 251), Some((3, 250)), "beyond");
        assert_eq!(at(&[(1, 0)], 90), None, "long before");
        assert_eq!(at(&[(1, 0), (3, 100), (5, 200)], 230), Some((3, 200)), "a timeline of its own");
        assert_eq!(at(&[(1, 0), (3, 100), (5, 300)], 330), Some((3, 250)), "left only later");
        assert_eq!(at(&[(1, 0), (4, 100)], 100), None, "nothing was written there");
    }

    #[test]
    fn a_sender_needs_the_file_of_each_fork_and_recovery_only_the_newest() {
        const SIZE: SegmentSize = SegmentSize::SMALLEST;
        const MB: u64 = SIZE.bytes();
        let history = entries(&[(1, 0), (2, 5 * MB + 10), (3, 5 * MB + 20), (4, 7 * MB)]);
        let file = |timeline, number| SIZE.file_name(timeline, number);
        assert_eq!(files_for_sender(&history, Lsn(5 * MB), Lsn(6 * MB), SIZE), [file(2, 5), file(3, 5)]);
        assert_eq!(files_for_sender(&history, Lsn(5 * MB + 15), Lsn(6 * MB), SIZE), [file(3, 5)]);
        assert_eq!(short_timelines(&history, SIZE).collect::<Vec<_>>(), [at(2, 5 * MB + 20)]);
        assert_eq!(
            files_between(&history, Lsn(4 * MB + 1), Lsn(7 * MB + 1), SIZE),
            [file(1, 4), file(3, 5), file(3, 6), file(4, 7)]
        );
    }
}
