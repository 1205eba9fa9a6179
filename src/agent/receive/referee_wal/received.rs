//! The cluster's WAL that a referee receives (`--mode referee_with_wal`), as pg_receivewal writes it: whole segments, the
//! last one of a timeline with the ending `.partial`, and the timelines' history files.
//!
//! The file `start` holds the lowest position that the referee reports. It is the leader's position when the referee is added or starts
//! over, and advances before old segments are removed, so that a vote accounts for every commit that the referee has confirmed.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use biha_core::wal::retention::{self, Cut, Trim};
use biha_core::wal::{SegmentName, SegmentSize};
use biha_core::{Diagnostic, HistoryEntry, Lsn, Position, Timeline, failure};

use crate::files::{create_private_directory, paths, remove_tree, sync_directory};
use crate::pg::wal::wal_page;
use crate::pg::wal::walreader::{Files, WalReader};
use crate::wal::end::{self, End};
use crate::wal::history;

const START: &str = "start";
/// Zeros are written in pieces of this size.
const ZEROS: [u8; 8192] = [0; 8192];

/// The directory with that WAL.
pub struct ReceivedWal {
    directory: PathBuf,
}

impl ReceivedWal {
    /// The WAL of this server.
    pub fn of_server() -> Self {
        ReceivedWal { directory: paths::RECEIVED_WAL.into() }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// When any of the files was last written.
    pub fn modified(&self) -> Option<SystemTime> {
        let files = fs::read_dir(&self.directory).ok()?;
        files.filter_map(|file| file.and_then(|file| file.metadata()?.modified()).ok()).max()
    }

    /// Where the valid WAL ends.
    pub fn end(&self) -> Result<End, Diagnostic> {
        let start = End { position: self.start()?, complete: false };
        let Some(files) = self.files().map_err(Diagnostic::of)? else { return Ok(start) };
        let segments = self.segments(files.segment_size).map_err(Diagnostic::of)?;
        let timelines: BTreeSet<Timeline> = segments.iter().map(|segment| segment.timeline).collect();
        let mut ends = vec![start];
        for timeline in timelines {
            ends.extend(self.end_of(&files, &segments, timeline)?);
        }
        Ok(ends.into_iter().max_by_key(|end| end.position).unwrap_or(start))
    }

    /// The same, if the WAL is known to reach at least to `from`. This reads only what has come since.
    pub fn end_after(&self, from: Position) -> Result<End, Diagnostic> {
        match self.files().map_err(Diagnostic::of)? {
            Some(files) => end::find_after(&files, from).map_err(Diagnostic::of),
            None => self.end(),
        }
    }

    /// Where the WAL of one timeline's history ends; `None` if there is no record in it.
    fn end_of(
        &self,
        files: &Files,
        segments: &[SegmentName],
        timeline: Timeline,
    ) -> Result<Option<End>, Diagnostic> {
        let chain = history::read_as_postgresql_in(&self.directory, timeline).map_err(Diagnostic::of)?;
        let mut reader = WalReader::new(files.clone(), chain.clone()).ok_or("out of memory")?;
        let last = segments.iter().filter(|segment| segment.timeline == timeline).map(|s| s.number).max();
        // The last record may begin in an earlier segment than the one in which the WAL ends.
        let mut from = last;
        while let Some(number) = from {
            let start = files.segment_size.start(number);
            if let Some(end) = reader.seek_first(start).then(|| end::read_on(&mut reader, &chain)).flatten() {
                return Ok(Some(end));
            }
            let earlier = segments.iter().map(|segment| segment.number).filter(|other| *other < number);
            from = earlier.max();
        }
        Ok(None)
    }

    /// The position in the file `start`.
    fn start(&self) -> Result<Position, Diagnostic> {
        let path = self.directory.join(START);
        let text =
            fs::read_to_string(&path).map_err(|e| failure!("could not read {}: {e}", path.display()))?;
        parse_position(&text).ok_or_else(|| failure!("file {} is not valid", path.display()))
    }

    fn set_start(&self, at: Position) -> io::Result<()> {
        let text = format!("{} {}\n", at.timeline, at.lsn);
        biha_io::durable_write(&self.directory.join(START), text.as_bytes())
    }

    /// Removes all WAL. What is received next begins at this position.
    pub fn start_over(&self, at: Position) -> io::Result<()> {
        if !self.directory.is_dir() {
            create_private_directory(&self.directory)?;
        }
        // The referee has no position without this file, so the file must exist after a crash at any point.
        self.set_start(at)?;
        self.paths(|name| name != START)?.iter().try_for_each(|path| remove_tree(path))?;
        sync_directory(&self.directory)
    }

    fn paths(&self, is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            if entry.file_name().to_str().is_some_and(&is_wanted) {
                paths.push(entry.path());
            }
        }
        Ok(paths)
    }

    /// What must be known to read the files; `None` if no segment has a header.
    fn files(&self) -> io::Result<Option<Files>> {
        self.paths(is_segment)?.iter().find_map(|path| self.read_header(path).transpose()).transpose()
    }

    /// What a segment's header says; `None` for a new segment, which is empty or has only zeros.
    fn read_header(&self, path: &Path) -> io::Result<Option<Files>> {
        let Some(header) = biha_io::segment_file::header(path)? else { return Ok(None) };
        Ok(SegmentSize::new(header.segment_size.into()).map(|segment_size| Files {
            directory: self.directory.clone(),
            segment_size,
            system_identifier: header.system_identifier,
            has_partial: true,
        }))
    }

    /// Gives each partial segment a length that pg_receivewal accepts: zero or the segment size (`open_walfile` in receivelog.c). A kill or
    /// a full disk leaves another length while pg_receivewal fills a new segment with zeros. The program must not be running.
    pub fn repair_partial_segments(&self) -> io::Result<()> {
        for path in self.paths(is_partial)? {
            let file = OpenOptions::new().write(true).open(&path)?;
            match self.read_header(&path)? {
                None => file.set_len(0)?,
                Some(header) if file.metadata()?.len() < header.segment_size.bytes() => {
                    file.set_len(header.segment_size.bytes())?
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// All segments, by timeline and position.
    fn segments(&self, size: SegmentSize) -> io::Result<Vec<SegmentName>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let name = entry?.file_name();
            found.extend(name.to_str().and_then(|name| size.parse(name)));
        }
        found.sort_unstable();
        Ok(found)
    }

    /// Removes the WAL that is not on this history, and nothing else: a commit that this referee has confirmed must stay
    /// here if the history has it. Returns the names of the files that were removed or changed.
    pub fn cut(&self, history: &[HistoryEntry]) -> io::Result<Vec<String>> {
        let mut changed = Vec::new();
        if let Some(fork) = self.fork_before_start(history)? {
            self.set_start(fork)?;
            changed.push(START.to_owned());
        }
        let Some(size) = self.files()?.map(|files| files.segment_size) else { return Ok(changed) };
        for (segment, operation) in retention::cut(&self.segments(size)?, history, size) {
            let path = self.directory.join(size.format(segment));
            match operation {
                Cut::Remove => fs::remove_file(&path)?,
                Cut::ClearFrom(offset) => {
                    if !clear_after(&path, offset)? && segment.is_partial {
                        continue;
                    }
                    // pg_receivewal continues with a partial segment, and after a complete one with the next.
                    let partial = size.format(SegmentName { is_partial: true, ..segment });
                    fs::rename(&path, self.directory.join(partial))?;
                }
            }
            changed.push(size.format(segment));
        }
        sync_directory(&self.directory)?;
        Ok(changed)
    }

    /// Where this history has diverged from the position in the file `start`; `None` if it has not, or if a history file is missing.
    fn fork_before_start(&self, history: &[HistoryEntry]) -> io::Result<Option<Position>> {
        let start = self.start().map_err(io::Error::other)?;
        let own = history::read_as_postgresql_in(&self.directory, start.timeline)?;
        Ok(history::fork(&own, start.lsn, history).filter(|_| own.first() == history.first()))
    }

    /// Creates an empty first segment of the next timeline if that timeline begins exactly after the last segment. Otherwise pg_receivewal
    /// would request the old timeline at its end, and fail because the server then starts no stream (`ReceiveXlogStream` in receivelog.c).
    pub fn begin_next_timeline(&self, history: &[HistoryEntry]) -> io::Result<()> {
        let Some(size) = self.files()?.map(|files| files.segment_size) else { return Ok(()) };
        let Some(last) = self.segments(size)?.pop().filter(|last| !last.is_partial) else {
            return Ok(());
        };
        let Some(next) = history.iter().rfind(|entry| entry.fork == size.end(last.number)) else {
            return Ok(());
        };
        let name =
            size.format(SegmentName { timeline: next.timeline, number: last.number + 1, is_partial: true });
        biha_io::durable_write(&self.directory.join(name), &[])
    }

    /// Makes what was written durable. pg_receivewal may have been killed before it did so.
    pub fn sync(&self) -> io::Result<()> {
        for path in self.paths(is_partial)? {
            match File::open(path) {
                // A running pg_receivewal has flushed and renamed the file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => file?.sync_all()?,
            }
        }
        sync_directory(&self.directory)
    }

    /// Removes old segments. Returns the end of the removed WAL, if any was removed.
    pub fn trim(&self, trim: Trim) -> io::Result<Option<Lsn>> {
        let Some(size) = self.files()?.map(|files| files.segment_size) else { return Ok(None) };
        let path = |segment| self.directory.join(size.format(segment));
        let first_end = |segment| wal_page::first_end_in(&path(segment), size.start(segment.number));
        let segments = trim.obsolete(self.segments(size)?, size, first_end)?;
        let Some(last) = segments.last() else { return Ok(None) };
        // The last record may begin in a segment that is removed, and so may the record before a future fork.
        self.sync()?;
        let mut removals = segments.iter().map(|segment| fs::remove_file(path(*segment)));
        while let Err(error) = self.set_start(trim.end) {
            match error.kind() {
                // On a full disk, only a removal makes space for that file.
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    removals.next().ok_or(error)??
                }
                _ => return Err(error),
            }
        }
        removals.collect::<io::Result<()>>()?;
        Ok(Some(size.end(last.number)))
    }
}

/// Reads a position as the file `start` has it: the timeline, a space, and the WAL position.
pub fn parse_position(text: &str) -> Option<Position> {
    let (timeline, lsn) = text.trim_end().split_once(' ')?;
    Some(Position { timeline: timeline.parse().ok()?, lsn: lsn.parse().ok()? })
}

fn is_segment(name: &str) -> bool {
    SegmentSize::SMALLEST.parse(name).is_some()
}

fn is_partial(name: &str) -> bool {
    SegmentSize::SMALLEST.parse(name).is_some_and(|name| name.is_partial)
}

/// Writes zeros from this offset to the end of the file, durably. Returns false if there was nothing else before.
fn clear_after(path: &Path, from: u64) -> io::Result<bool> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let (mut at, to) = (from, file.metadata()?.len());
    let mut has_changed = false;
    while at < to {
        let length = usize::try_from(to - at).unwrap_or(usize::MAX).min(ZEROS.len());
        let (mut found, zeros) = (ZEROS, &ZEROS[..length]);
        file.read_exact_at(&mut found[..length], at)?;
        if found[..length] != *zeros {
            file.write_all_at(zeros, at)?;
            has_changed = true;
        }
        at += length as u64;
    }
    if has_changed {
        file.sync_all()?;
    }
    Ok(has_changed)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const SIZE: SegmentSize = SegmentSize::SMALLEST;
    const MB: u64 = SIZE.bytes();

    fn history() -> Vec<HistoryEntry> {
        [(1, 0), (4, 3 * MB + 5), (9, 5 * MB)]
            .map(|(timeline, fork)| HistoryEntry { timeline, fork: Lsn(fork) })
            .into()
    }

    /// A directory with segments of 1 MB. Each has a header that continues a record for 100 bytes, and is full of ones otherwise.
    fn with(names: &[&str]) -> (tempfile::TempDir, ReceivedWal) {
        let directory = tempfile::tempdir().unwrap();
        for name in names {
            let address = SIZE.start(SIZE.number_in(name).unwrap());
            let page = biha_core::wal::PageHeader { timeline: 1, address, continuation: Some(100) };
            let header =
                biha_core::wal::SegmentHeader { page, system_identifier: 1, segment_size: MB as u32 };
            let mut content = header.encode(1, 8192);
            content.resize(MB as usize, 1);
            fs::write(directory.path().join(name), content).unwrap();
        }
        let wal = ReceivedWal { directory: directory.path().into() };
        wal.set_start(at(MB)).unwrap();
        (directory, wal)
    }

    fn at(lsn: u64) -> Position {
        Position { timeline: 1, lsn: Lsn(lsn) }
    }

    fn trim(wal: &ReceivedWal, slowest: Option<u64>, limit: u64) -> Option<Lsn> {
        wal.trim(Trim { end: at(5 * MB), slowest: slowest.map(|lsn| at(lsn).into()), limit }).unwrap()
    }

    fn names(wal: &ReceivedWal) -> Vec<String> {
        wal.segments(SIZE).unwrap().into_iter().map(|segment| SIZE.format(segment)).collect()
    }

    #[test]
    fn what_has_left_the_history_is_cut_off() {
        let (_directory, wal) = with(&[
            "000000010000000000000002",
            "000000010000000000000003",
            "000000010000000000000004.partial",
            "000000040000000000000004",
            "000000050000000000000004.partial",
        ]);
        let changed = wal.cut(&history()).unwrap();
        assert_eq!(
            changed,
            [
                "000000010000000000000003",
                "000000010000000000000004.partial",
                "000000050000000000000004.partial"
            ]
        );
        assert_eq!(
            names(&wal),
            ["000000010000000000000002", "000000010000000000000003.partial", "000000040000000000000004"],
            "timeline 4 has ended with its segment"
        );
        let cut = fs::read(wal.directory().join("000000010000000000000003.partial")).unwrap();
        assert!(cut[4] == 1 && cut[5..].iter().all(|byte| *byte == 0));
        assert_eq!(wal.cut(&history()).unwrap(), [""; 0], "a second time changes nothing");
    }

    #[test]
    fn the_oldest_segments_go_first_and_the_last_one_stays() {
        let all = [1, 2, 3, 4].map(|number| format!("00000001000000000000000{number}"));
        let (_directory, wal) = with(&all.each_ref().map(String::as_str));
        let trim_to = |flushed| trim(&wal, Some(flushed), 100 * MB);
        assert_eq!(trim_to(2 * MB + 96), None, "the slowest node has a part of a record");
        assert_eq!(trim_to(2 * MB + 144), Some(Lsn(2 * MB)), "all others have the first segment");
        assert_eq!(trim(&wal, None, 2 * MB), Some(Lsn(3 * MB)), "the limit");
        assert_eq!(names(&wal), all[2..]);
        assert_eq!(trim(&wal, Some(u64::MAX), 0), Some(Lsn(4 * MB)));
        assert_eq!(names(&wal), all[3..]);
    }

    #[test]
    fn the_position_outlasts_its_segments_and_falls_only_to_a_fork() {
        let all = [3, 4, 5, 6].map(|number| format!("00000001000000000000000{number}"));
        let (_directory, wal) = with(&all.each_ref().map(String::as_str));
        trim(&wal, None, 0);
        assert_eq!(names(&wal), all[1..], "an incomplete record fills the last two segments");
        assert_eq!(wal.start(), Ok(at(5 * MB)));
        wal.cut(&history()).unwrap();
        assert_eq!((names(&wal).len(), wal.start()), (0, Ok(at(3 * MB + 5))));
    }

    #[test]
    fn short_partial_segments_are_cut_and_repaired() {
        const NAME: &str = "000000010000000000000003.partial";
        let (_directory, wal) = with(&["000000010000000000000002", NAME]);
        let path = wal.directory().join(NAME);
        let with_header = fs::read(&path).unwrap()[..8192].to_vec();
        for (content, length) in [(vec![], 0), (vec![0; 10], 0), (vec![0; 8192], 0), (with_header, MB)] {
            fs::write(&path, &content).unwrap();
            wal.repair_partial_segments().unwrap();
            assert_eq!(path.metadata().unwrap().len(), length);
            fs::write(&path, &content).unwrap();
            wal.cut(&history()).unwrap();
        }
    }

    #[test]
    fn it_begins_where_the_leader_was() {
        let directory = tempfile::tempdir().unwrap();
        let wal = ReceivedWal { directory: directory.path().join("wal") };
        let at = Position { timeline: 3, lsn: Lsn(0x100_0028) };
        wal.start_over(at).unwrap();
        assert_eq!(wal.start(), Ok(at));
        for text in ["", "3", "x 0/1", "3 1"] {
            assert_eq!(parse_position(text), None, "{text}");
        }
    }
}
