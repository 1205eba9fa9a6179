//! Timeline history files (`pg_wal/N.history`). Some are placeholders: the term of that number ended before a leader had
//! opened its timeline (see `agent/promotion.rs`). They are empty, or have [`NOBODY_LED`].

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

pub use biha_core::wal::history::{history_file_name as file_name, *};
use biha_core::{Lsn, Timeline};

use super::DIR;

/// Path of a timeline's history file.
pub fn path(timeline: Timeline) -> String {
    format!("{DIR}/{}", file_name(timeline))
}

/// Whether the file of this name in `pg_wal` is a placeholder that has its line.
pub fn is_placeholder(name: &str) -> bool {
    timeline_of_history_file(name)
        .is_some_and(|timeline| fs::read(path(timeline)).is_ok_and(|text| text == NOBODY_LED.as_bytes()))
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

/// The history of a timeline whose ancestors are not known.
pub fn without_ancestors(timeline: Timeline) -> Vec<HistoryEntry> {
    vec![HistoryEntry { timeline, fork: Lsn(0) }]
}

/// A timeline's ancestors, oldest first, and last the timeline itself. Timeline 1 and placeholders have no ancestors.
///
/// A missing file is an error. Without the ancestors, a caller that discards or copies data would misjudge which WAL is this node's.
pub fn read(timeline: Timeline) -> io::Result<Vec<HistoryEntry>> {
    read_in(DIR.as_ref(), timeline)
}

/// [`read`], of the history files in another directory.
pub fn read_in(directory: &Path, timeline: Timeline) -> io::Result<Vec<HistoryEntry>> {
    let path = directory.join(file_name(timeline));
    match fs::read_to_string(&path) {
        Ok(text) => parse(timeline, &text)
            .ok_or_else(|| io::Error::other(format!("file \"{}\" is not valid", path.display()))),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        Err(_) if timeline == 1 => Ok(without_ancestors(timeline)),
        Err(_) => Err(io::Error::new(ErrorKind::NotFound, format!("file \"{}\" is missing", path.display()))),
    }
}

/// The history as PostgreSQL sees it, for which a timeline without a file has no ancestors (`readTimeLineHistory` in timeline.c). This
/// is for callers that predict what the server does, or that only report.
pub fn read_as_postgresql(timeline: Timeline) -> io::Result<Vec<HistoryEntry>> {
    read_as_postgresql_in(DIR.as_ref(), timeline)
}

/// [`read_as_postgresql`], of the history files in another directory.
pub fn read_as_postgresql_in(directory: &Path, timeline: Timeline) -> io::Result<Vec<HistoryEntry>> {
    match read_in(directory, timeline) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(without_ancestors(timeline)),
        history => history,
    }
}

/// Writes the history file of an earlier `timeline` if this node, which is on timeline `own`, lacks that file. A base backup brings only
/// the file of its own timeline. A timeline that is no ancestor gets a placeholder.
pub fn provide(timeline: Timeline, own: Timeline) -> io::Result<()> {
    let wanted = path(timeline);
    if Path::new(&wanted).try_exists()? {
        return Ok(());
    }
    let descendant = fs::read_to_string(path(own))?;
    let text = text_of_ancestor(&descendant, timeline).unwrap_or(NOBODY_LED);
    biha_io::durable_write(wanted.as_ref(), text.as_bytes())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_differs_from_a_placeholder_and_from_the_first_timeline() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        fs::write(directory.path().join(file_name(2)), "")?;
        for timeline in [1, 2] {
            assert_eq!(read_in(directory.path(), timeline)?, without_ancestors(timeline));
        }
        assert_eq!(read_in(directory.path(), 3).map_err(|error| error.kind()), Err(ErrorKind::NotFound));
        assert_eq!(read_as_postgresql_in(directory.path(), 3)?, without_ancestors(3));
        Ok(())
    }
}
