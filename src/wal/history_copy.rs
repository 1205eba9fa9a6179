//! A copy of the current timeline's history file outside of `pg_wal`. Without that file, a start cannot find a checkpoint on an
//! earlier timeline.

use std::io;

use biha_core::Timeline;
use biha_io::record::{Class, Record};

use super::history;
use crate::files::{self, paths};

/// The heading, followed by the content of the history file.
const RECORD: Record<Vec<u8>> =
    Record::with_format(paths::HISTORY_COPY, Class::Cache, |copy| Ok(copy.clone()), decode);

/// An incomplete history would be worse than none. Each entry ends with a line break.
fn decode(content: &[u8]) -> io::Result<Vec<u8>> {
    if content.contains(&0) || !content.ends_with(b"\n") {
        return Err(biha_io::record::malformed());
    }
    Ok(content.to_vec())
}

fn heading(timeline: Timeline) -> String {
    format!("# timeline {timeline}\n")
}

/// Replaces the copy, unless it has this content.
pub fn save(timeline: Timeline, content: &[u8]) -> io::Result<()> {
    RECORD.store_if_changed(&[heading(timeline).as_bytes(), content].concat())
}

/// Restores the timeline's file if it is missing and the copy is of that timeline.
pub fn restore(timeline: Timeline) -> io::Result<()> {
    let path = history::path(timeline);
    let copy = RECORD.load_or_set_aside().ok().flatten().unwrap_or_default();
    if let Some(content) = copy.strip_prefix(heading(timeline).as_bytes())
        && !files::entry_exists(path.as_ref())
    {
        biha_io::durable_write(path.as_ref(), content)?;
        pgrx::warning!("restored file \"{path}\", which had been removed");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = "# timeline 2\n1\t0/3000148\tno recovery target specified\n";
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
    }
}
