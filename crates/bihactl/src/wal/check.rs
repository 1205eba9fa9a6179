//! Reads WAL files one after the other, as a recovery would, and says what is wrong with them. pg_waldump checks the records.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use biha_core::wal::{LONG_PAGE_HEADER, SegmentHeader, SegmentSize, history};
use biha_core::{HistoryEntry, Lsn, Timeline};
use tempfile::TempDir;

use super::dump::{DumpEnd, WalDump};
use crate::host::tools::Tools;
use crate::ui;

/// The result if there is no fault.
pub const WHOLE: &str = "a recovery would find all WAL";
/// The result if there is no fault, and no archive was checked.
pub const WHOLE_WITHOUT_ARCHIVE: &str = "the node's own WAL is sound; no archive was checked";
/// So many bytes are read by one pg_waldump. An archive's files need as much disk space in the directory for temporary files.
const TOGETHER: u64 = 256 << 20;

/// The WAL that a server has written or replayed, and where each part of it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wal {
    pub system_identifier: u64,
    pub segment_size: SegmentSize,
    /// The newest timeline, and where it ends by now.
    pub timeline: Timeline,
    pub end: Lsn,
    pub history: Vec<HistoryEntry>,
}

impl Wal {
    /// Number of the last segment that is complete or begun.
    pub fn last_segment(&self) -> u64 {
        self.segment_size.ending_at(self.end)
    }

    /// Name of the file that a recovery takes for a segment.
    pub fn file(&self, segment: u64) -> String {
        history::file_of(&self.history, segment, self.segment_size).unwrap_or_default()
    }

    /// Number of the segment in a file with this name, which a user may have typed in lower case; `None` if it is no WAL file.
    pub fn segment(&self, file: &str) -> Option<u64> {
        self.segment_size.number_of(&file.to_ascii_uppercase())
    }

    /// What is wrong with the header of a segment's file.
    fn fault(&self, segment: u64, header: &SegmentHeader) -> Option<String> {
        let begin = self.segment_size.start(segment);
        let owner = history::timeline_at(&self.history, begin).unwrap_or(self.timeline);
        if header.page.address != begin {
            Some(format!("it begins with the page of {}", header.page.address))
        } else if header.system_identifier != self.system_identifier {
            Some("it is from another database system".to_owned())
        } else if header.page.timeline != owner {
            Some(format!("it begins on timeline {} and not {owner}", header.page.timeline))
        } else {
            None
        }
    }
}

/// What was found in one place.
#[derive(Debug, Default)]
pub struct WalFindings {
    /// The first and the last file that are there, and how many.
    pub first: Option<String>,
    pub last: Option<String>,
    pub count: usize,
    pub faults: Vec<String>,
}

/// Checks the segments `from..=to`. `place` puts the file of this name at a path, and returns false if there is none. Files that
/// are missing before the first one and after the last one are no fault.
pub fn check(
    tools: &Tools,
    wal: &Wal,
    from: u64,
    to: u64,
    mut place: impl FnMut(&str, &Path) -> Result<bool>,
) -> Result<WalFindings> {
    let mut window = Window { tools, wal, directory: tempfile::tempdir()?, segments: Vec::new() };
    let most = usize::try_from(TOGETHER / wal.segment_size.bytes())?.max(2);
    let (mut report, mut missing) = (WalFindings::default(), Vec::new());
    for segment in ui::with_progress("checking the WAL", "files", from..=to) {
        let name = wal.file(segment);
        if !place(&name, &window.path(segment))? {
            missing.push(name);
            continue;
        }
        if report.first.is_none() {
            report.first = Some(name.clone());
        } else if let (Some(first), Some(last)) = (missing.first(), missing.last()) {
            let several = if first == last { String::new() } else { format!(" to {last}") };
            report.faults.push(format!("{first}{several} is missing"));
            window.read(&mut report.faults)?;
            window.forget(0)?;
        }
        missing.clear();
        (report.last, report.count) = (Some(name.clone()), report.count + 1);
        if let Some(fault) = wal.fault_of_file(segment, &window.path(segment))? {
            report.faults.push(format!("{name}: {fault}"));
        }
        window.segments.push(segment);
        if window.segments.len() == most {
            window.read(&mut report.faults)?;
            // A record may continue in the next file, so the last one is read again.
            window.forget(1)?;
        }
    }
    window.read(&mut report.faults)?;
    Ok(report)
}

impl Wal {
    fn fault_of_file(&self, segment: u64, path: &Path) -> Result<Option<String>> {
        let could_not = || format!("could not read \"{}\"", path.display());
        let length = fs::metadata(path).with_context(could_not)?.len();
        if length != self.segment_size.bytes() {
            return Ok(Some(format!("it has {length} bytes and not {}", self.segment_size.bytes())));
        }
        let header = biha_io::segment_file::header(path).with_context(could_not)?.with_context(could_not)?;
        Ok(self.fault(segment, &header))
    }
}

/// Some files one after the other, in a directory of their own. All have names of the newest timeline there, because pg_waldump
/// reads only one.
struct Window<'a> {
    tools: &'a Tools,
    wal: &'a Wal,
    directory: TempDir,
    segments: Vec<u64>,
}

impl Window<'_> {
    fn path(&self, segment: u64) -> PathBuf {
        self.directory.path().join(self.wal.segment_size.file_name(self.wal.timeline, segment))
    }

    /// Has pg_waldump read the files. After a corrupt record it continues with the next file.
    fn read(&self, faults: &mut Vec<String>) -> Result<()> {
        let (Some(first), Some(last)) = (self.segments.first(), self.segments.last()) else { return Ok(()) };
        let size = self.wal.segment_size;
        let end = size.end(*last).min(self.wal.end);
        let mut next = *first;
        // Where there is nothing behind a file's header there is no record.
        while size.start(next).0 + LONG_PAGE_HEADER < end.0 {
            let dump = WalDump::new(self.tools, self.directory.path(), size.start(next));
            let DumpEnd::InvalidRecord(record) = dump.on_timeline(self.wal.timeline).until(end).check()?
            else {
                return Ok(());
            };
            let damaged = record.position.map_or(next, |at| size.containing(at)).max(next);
            faults.push(format!("{}: {}", self.wal.file(damaged), record.message));
            next = damaged + 1;
        }
        Ok(())
    }

    /// Removes all files but the last `kept`.
    fn forget(&mut self, kept: usize) -> Result<()> {
        let rest = self.segments.split_off(self.segments.len().saturating_sub(kept));
        for segment in std::mem::replace(&mut self.segments, rest) {
            fs::remove_file(self.path(segment))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 16 << 20;

    fn wal() -> Wal {
        let fork =
            |timeline, segment: u64, more: u64| HistoryEntry { timeline, fork: Lsn(segment * SIZE + more) };
        Wal {
            system_identifier: 7,
            segment_size: SegmentSize::DEFAULT,
            timeline: 5,
            end: Lsn(0x101 * SIZE + 8),
            history: vec![fork(1, 0, 0), fork(3, 3, 0x100), fork(5, 6, 0)],
        }
    }

    #[test]
    fn a_recovery_takes_the_segment_of_a_fork_from_the_next_timeline() {
        let files: Vec<String> = [2, 3, 5, 6, 0x101].map(|segment| wal().file(segment)).into();
        assert_eq!(
            files,
            [
                "000000010000000000000002",
                "000000030000000000000003",
                "000000030000000000000005",
                "000000050000000000000006",
                "000000050000000100000001",
            ]
        );
        for (file, segment) in files.iter().zip([2, 3, 5, 6, 0x101]) {
            assert_eq!(wal().segment(file), Some(segment));
        }
        for other in ["00000003.history", "000000030000000000000003.partial", "archive_status"] {
            assert_eq!(wal().segment(other), None);
        }
        assert_eq!(wal().last_segment(), 0x101);
    }

    #[test]
    fn the_header_tells_whose_a_file_is() {
        let header = |timeline: u32, at: u64, system_identifier: u64| SegmentHeader {
            page: biha_core::wal::PageHeader { timeline, address: Lsn(at), continuation: None },
            system_identifier,
            segment_size: SIZE as u32,
        };
        // Timeline 3 begins within this segment.
        assert_eq!(wal().fault(3, &header(1, 3 * SIZE, 7)), None);
        assert_eq!(wal().fault(6, &header(5, 6 * SIZE, 7)), None);
        for wrong in [header(3, 3 * SIZE, 7), header(1, 4 * SIZE, 7), header(1, 3 * SIZE, 8)] {
            assert!(wal().fault(3, &wrong).is_some());
        }
    }
}
