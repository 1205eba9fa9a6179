//! A copy of the current timeline's history file outside of `pg_wal`. Without that file, a start cannot find a checkpoint on an
//! earlier timeline.

use std::{fs, io};

use biha_core::Timeline;

use super::history;
use crate::files::{self, paths};

fn heading(timeline: Timeline) -> String {
    format!("# timeline {timeline}\n")
}

/// Replaces the copy, unless it has this content.
pub fn save(timeline: Timeline, content: &[u8]) -> io::Result<()> {
    let copy = [heading(timeline).as_bytes(), content].concat();
    if fs::read(paths::HISTORY_COPY).is_ok_and(|present| present == copy) {
        return Ok(());
    }
    biha_io::durable_write(paths::HISTORY_COPY.as_ref(), &copy)
}

/// Restores the timeline's file if it is missing and the copy is of that timeline.
pub fn restore(timeline: Timeline) -> io::Result<()> {
    let (path, copy) = (history::path(timeline), fs::read(paths::HISTORY_COPY).unwrap_or_default());
    if let Some(content) = copy.strip_prefix(heading(timeline).as_bytes())
        && !files::entry_exists(path.as_ref())
    {
        biha_io::durable_write(path.as_ref(), content)?;
        pgrx::warning!("restored file \"{path}\", which had been removed");
    }
    Ok(())
}
