//! The WAL summaries of PostgreSQL 17 and later (`pg_wal/summaries`), from which an incremental backup learns which blocks have changed.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use biha_core::{Lsn, Position, Timeline};

use crate::files::{self, sync_directory};
use crate::pg::settings;

const DIRECTORY: &str = "summaries";
const SUFFIX: &str = ".summary";
/// The number of hexadecimal digits before the suffix.
const DIGITS: usize = 40;

/// Whether `summarize_wal` is on.
pub fn are_written() -> bool {
    settings::get(c"summarize_wal").as_deref() == Some("on")
}

/// The range of WAL that a summary file covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    pub timeline: Timeline,
    pub start: Lsn,
    pub end: Lsn,
}

impl Summary {
    /// The summary whose file name is in this text.
    pub fn named_in(text: &str) -> Option<Summary> {
        let (before, _) = text.split_once(SUFFIX)?;
        let digits = before.get(before.len().checked_sub(DIGITS)?..)?;
        let number = |from: usize, to: usize| u64::from_str_radix(digits.get(from..to)?, 16).ok();
        Some(Summary {
            timeline: number(0, 8)?.try_into().ok()?,
            start: Lsn(number(8, 24)?),
            end: Lsn(number(24, DIGITS)?),
        })
    }

    pub fn path(self, wal: &Path) -> PathBuf {
        let Summary { timeline, start, end } = self;
        wal.join(DIRECTORY).join(format!("{timeline:08X}{:016X}{:016X}{SUFFIX}", start.0, end.0))
    }
}

/// Durably removes the summaries that include WAL after `end`, and returns their number. A standby summarizes WAL as soon as it has received
/// that WAL, and a truncation that never took place would hide earlier changes from a backup.
pub fn discard_after(wal: &Path, end: Position) -> io::Result<usize> {
    let directory = wal.join(DIRECTORY);
    let names = files::entries(&directory)?;
    let mut removed = 0;
    for summary in names.iter().filter_map(|name| Summary::named_in(name.to_str()?)) {
        if summary.timeline == end.timeline && summary.end > end.lsn {
            fs::remove_file(summary.path(wal))?;
            removed += 1;
        }
    }
    if !names.is_empty() {
        // An interrupted earlier call may have removed files without a flush.
        sync_directory(&directory)?;
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_summaries_with_discarded_wal_are_removed() -> io::Result<()> {
        let wal = tempfile::tempdir()?;
        let fork = Position { timeline: 3, lsn: Lsn(0x1_0000_0200) };
        assert_eq!(discard_after(wal.path(), fork)?, 0, "versions before 17 have no such directory");
        fs::create_dir(wal.path().join(DIRECTORY))?;
        let paths = [(2, 0x300), (3, 0x200), (3, 0x208)].map(|(timeline, end)| {
            Summary { timeline, start: Lsn(0x100), end: Lsn(0x1_0000_0000 + end) }.path(wal.path())
        });
        assert!(paths[2].ends_with("summaries/0000000300000000000001000000000100000208.summary"));
        let temporary = wal.path().join("summaries/temp.summary");
        paths.iter().chain([&temporary]).try_for_each(|path| fs::write(path, ""))?;
        assert_eq!(discard_after(wal.path(), fork)?, 1);
        assert_eq!(paths.map(|path| path.exists()), [true, true, false]);
        Ok(())
    }
}
