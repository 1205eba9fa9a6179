//! Reads the records of archived WAL along a history, with pg_waldump.

use std::collections::VecDeque;
use std::fs;

use anyhow::Result;
use biha_core::wal::{SegmentSize, history};
use biha_core::{HistoryEntry, Lsn, Timeline};

use super::archive::Archive;
use super::dump::WalDump;
use crate::host::tools::Tools;

/// A line of pg_waldump.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    pub start: Lsn,
    pub xid: u32,
    /// The name of the resource manager.
    pub manager: &'a str,
    /// Begins with the name of the record's type.
    pub description: &'a str,
}

impl Record<'_> {
    pub fn parse(line: &str) -> Option<Record<'_>> {
        let (header, description) = line.strip_prefix("rmgr: ")?.split_once(", desc: ")?;
        let field = |name| Some(header.split_once(name)?.1.split(',').next()?.trim());
        Some(Record {
            start: field("lsn: ")?.parse().ok()?,
            xid: field("tx: ")?.parse().ok()?,
            manager: header.split(' ').next()?,
            description,
        })
    }

    /// The name of the record's type.
    pub fn kind(&self) -> &str {
        self.description.split(' ').next().unwrap_or_default()
    }
}

/// The archive's WAL of one history.
pub struct ArchivedWal<'a> {
    pub tools: &'a Tools,
    pub archive: &'a Archive,
    pub size: SegmentSize,
    pub history: &'a [HistoryEntry],
}

/// A history whose WAL is in the files of one timeline.
pub fn single_timeline(timeline: Timeline) -> [HistoryEntry; 1] {
    [HistoryEntry { timeline, fork: Lsn(0) }]
}

impl ArchivedWal<'_> {
    /// Passes the records of these resource managers to `visit`, or all records if none is named. The scan ends after the segment in
    /// which `visit` has returned true, before the segment `end`, or at the first file that the archive lacks.
    pub fn scan(
        &self,
        from: Lsn,
        end: u64,
        managers: &[&str],
        mut visit: impl FnMut(Record<'_>) -> bool,
    ) -> Result<()> {
        let (directory, mut window) = (tempfile::tempdir()?, VecDeque::new());
        // pg_waldump follows no change of timeline, so all files get the names of timeline 1.
        let path = |segment| directory.path().join(self.size.file_name(1, segment));
        let mut last = None;
        for segment in self.size.containing(from)..end {
            let Some(name) = history::file_of(self.history, segment, self.size) else { break };
            if !self.archive.fetch_to(&name, &path(segment))? {
                break;
            }
            // A record can begin in the previous file.
            window.push_back(segment);
            let start = self.size.start(window[0]).max(last.unwrap_or(from));
            let mut dump = WalDump::new(self.tools, directory.path(), start).until(self.size.end(segment));
            for manager in managers {
                dump = dump.of_resource_manager(manager);
            }
            let mut is_done = false;
            // An invalid record is normal at the end of a timeline's WAL.
            dump.list(|line| {
                if let Some(record) = Record::parse(line).filter(|record| Some(record.start) > last) {
                    last = Some(record.start);
                    is_done |= visit(record);
                }
            })?;
            if is_done {
                break;
            }
            if window.len() > 1 {
                window.pop_front().map_or(Ok(()), |oldest| fs::remove_file(path(oldest)))?;
            }
        }
        Ok(())
    }
}
