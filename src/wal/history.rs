//! Timeline history files (`pg_wal/N.history`). Some are placeholders: the term of that number ended before a leader had
//! opened its timeline (see `agent/promotion.rs`). They are empty, or have [`NOBODY_LED`].

use std::fs;
use std::io;
use std::path::Path;

use biha_core::{Ancestry, HistoryEntry, Lsn, Position, Timeline, ancestry, timeline_of_history_file};
pub use biha_core::{NOBODY_LED, history_file_name as file_name};

use super::DIR;

/// Path of a timeline's history file.
pub fn path(timeline: Timeline) -> String {
    format!("{DIR}/{}", file_name(timeline))
}

/// All timelines with a history file in `pg_wal`, placeholders included, ascending.
pub fn timelines() -> io::Result<Vec<Timeline>> {
    timelines_in(DIR.as_ref())
}

/// [`timelines`], of the history files in another directory.
pub fn timelines_in(directory: &Path) -> io::Result<Vec<Timeline>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        found.extend(entry?.file_name().to_str().and_then(timeline_of_history_file));
    }
    found.sort_unstable();
    Ok(found)
}

/// The history of a timeline: its ancestors, oldest first, and last the timeline itself. Timeline 1, or one whose file
/// is missing or empty, has no ancestors.
pub fn read(timeline: Timeline) -> io::Result<Vec<HistoryEntry>> {
    read_in(DIR.as_ref(), timeline)
}

/// [`read`], of the history files in another directory.
pub fn read_in(directory: &Path, timeline: Timeline) -> io::Result<Vec<HistoryEntry>> {
    let path = directory.join(file_name(timeline));
    match fs::read_to_string(&path) {
        Ok(text) => parse(timeline, &text)
            .ok_or_else(|| io::Error::other(format!("file \"{}\" is not valid", path.display()))),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(vec![HistoryEntry { timeline, fork: Lsn(0) }]),
        Err(e) => Err(e),
    }
}

/// Reads a history file's text. Each line has a parent timeline, a tab, the position where its child begins, a tab and
/// a reason.
pub fn parse(timeline: Timeline, text: &str) -> Option<Vec<HistoryEntry>> {
    let mut entries = Vec::new();
    let mut fork = Lsn(0);
    let lines = text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#'));
    for line in lines {
        let mut fields = line.split_whitespace();
        let parent = fields.next()?.parse().ok()?;
        let left = fields.next()?.parse().ok()?;
        entries.push(HistoryEntry { timeline: parent, fork });
        fork = left;
    }
    entries.push(HistoryEntry { timeline, fork });
    Some(entries)
}

/// Corrects the history file that a promotion has written, if necessary.
///
/// PostgreSQL names the recovery target timeline as the parent, even if the WAL ended before that timeline began. A standby could then
/// not stream across the fork.
pub fn remove_unreached_parents(timeline: Timeline) -> io::Result<()> {
    let path = path(timeline);
    match without_unreached_parents(&fs::read_to_string(&path)?) {
        Some(text) => biha_io::durable_write(path.as_ref(), text.as_bytes()),
        None => Ok(()),
    }
}

/// A history file's text without the timelines that begin at or after the last switch point; `None` if there are none.
fn without_unreached_parents(text: &str) -> Option<String> {
    let entries = parse(0, text)?;
    let (own, parents) = entries.split_last()?;
    let end = own.fork;
    let reached = parents.iter().position(|entry| entry.fork >= end)?;
    let ends = entries.iter().take(reached).skip(1).map(|entry| entry.fork).chain([end]);
    let line = |(parent, end): (&HistoryEntry, Lsn)| {
        format!("{}\t{end}\tno recovery target specified\n", parent.timeline)
    };
    Some(entries.iter().zip(ends).map(line).collect())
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

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const TEXT: &str = "1\t0/3000000\tno recovery target specified\n\n# a comment\n2\t1/A0\tno reason\n";

    fn at(timeline: Timeline, lsn: u64) -> Position {
        Position { timeline, lsn: Lsn(lsn) }
    }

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
}
