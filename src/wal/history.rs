//! Timeline history files (`pg_wal/N.history`). Some are placeholders: the term of that number ended before a leader had
//! opened its timeline (see `agent/promotion.rs`). They are empty, or have [`NOBODY_LED`].

use std::fs;
use std::io;
use std::path::Path;

pub use biha_core::wal::history::{history_file_name as file_name, *};
use biha_core::{Lsn, Timeline};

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
/// is missing or empty, has no ancestors, as for PostgreSQL (`readTimeLineHistory` in timeline.c).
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
