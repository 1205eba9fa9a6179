//! The first segment of a timeline repeats what the timeline's parent has written to that segment. The WAL receiver makes
//! the file full of zeros, and receives the repeated WAL once more. If it ends meanwhile, the parent's file has more.
//!
//! Of several files for a segment PostgreSQL reads only the newest timeline's (`XLogFileReadAnyTLI` in xlogrecovery.c). So
//! it does not find the WAL that only the parent's file has. A promotion, which reads the last record that was replayed
//! once more, ends in a PANIC there.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use biha_core::wal::SegmentSize;
use biha_core::{HistoryEntry, Lsn, Position};

use super::history;

/// Size of a WAL page. Pages are compared as a whole.
const PAGE: u64 = 8192;

/// The first segment of a timeline, of which only the beginning has come.
pub struct BegunSegment {
    /// Name of its file.
    pub name: String,
    /// The same segment on an older timeline. That file has the WAL that this file lacks.
    parent: File,
    /// The offsets of the missing WAL. The range begins at a page boundary.
    lacks: std::ops::Range<u64>,
}

impl BegunSegment {
    /// The first segment of a history's newest timeline, if its file exists and lacks WAL before `end` which an older
    /// timeline's file has.
    pub fn find(
        wal: &Path,
        history: &[HistoryEntry],
        end: Lsn,
        size: SegmentSize,
    ) -> io::Result<Option<Self>> {
        let Some((newest, older)) = history.split_last() else { return Ok(None) };
        let number = size.containing(newest.fork);
        let repeated = newest.fork.min(end).0.saturating_sub(size.start(number).0);
        let open = |timeline| -> io::Result<Option<(String, File)>> {
            let name = size.file_name(timeline, number);
            match File::open(wal.join(&name)) {
                Ok(file) => Ok(Some((name, file))),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            }
        };
        let Some((name, file)) = open(newest.timeline)? else { return Ok(None) };
        for parent in older.iter().rev() {
            if let Some((_, parent)) = open(parent.timeline)? {
                let from = first_lacking_page(&file, &parent, repeated)?;
                return Ok(from.map(|from| BegunSegment { name, parent, lacks: from..repeated }));
            }
        }
        Ok(None)
    }

    /// Copies what has not come from the older timeline's file. It is not flushed: if the power fails, the next start
    /// removes the file.
    fn complete(&self, wal: &Path) -> io::Result<()> {
        let file = File::options().write(true).open(wal.join(&self.name))?;
        let length = usize::try_from(self.lacks.end - self.lacks.start).map_err(io::Error::other)?;
        let mut rest = vec![0; length];
        self.parent.read_exact_at(&mut rest, self.lacks.start)?;
        file.write_all_at(&rest, self.lacks.start)
    }
}

/// Completes the files of newer timelines up to `end`, where the WAL ends that this node has. No WAL may be received
/// meanwhile. Returns the names of the files.
pub fn complete_up_to(wal: &Path, end: Position, segment_size: SegmentSize) -> io::Result<Vec<String>> {
    let mut completed = Vec::new();
    // Ascending, so that a file is complete before its child's is compared with it.
    for newer in history::timelines_in(wal)?.into_iter().filter(|timeline| *timeline > end.timeline) {
        let history = history::read_in(wal, newer)?;
        if !history::contains(&history, end) {
            continue;
        }
        if let Some(segment) = BegunSegment::find(wal, &history, end.lsn, segment_size)? {
            segment.complete(wal)?;
            completed.push(segment.name);
        }
    }
    Ok(completed)
}

/// Where the first page begins, among the first `repeated` bytes, of which `file` has less than `parent`. WAL is written in
/// order. So what follows that page has not come either.
fn first_lacking_page(file: &File, parent: &File, repeated: u64) -> io::Result<Option<u64>> {
    let (mut own, mut other) = ([0; PAGE as usize], [0; PAGE as usize]);
    for start in (0..repeated).step_by(PAGE as usize) {
        let length = usize::try_from(PAGE.min(repeated - start)).map_err(io::Error::other)?;
        let (own, other) = (&mut own[..length], &mut other[..length]);
        file.read_exact_at(own, start)?;
        parent.read_exact_at(other, start)?;
        let written = own.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        if own != other || written == 0 {
            let is_beginning = own != other && own[..written] == other[..written];
            return Ok(is_beginning.then_some(start));
        }
    }
    Ok(None)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs;

    use super::*;

    const SIZE: u64 = 4 * PAGE;
    const SEGMENTS: SegmentSize = SegmentSize::new(SIZE).unwrap();
    /// Segment 1.
    const START: u64 = SIZE;

    fn path(wal: &Path, timeline: u32) -> std::path::PathBuf {
        wal.join(format!("{timeline:08X}0000000000000001"))
    }

    fn write(wal: &Path, timeline: u32, written: u64) {
        let mut bytes: Vec<u8> = (0..SIZE).map(|at| u8::try_from(at % 250 + 1).unwrap()).collect();
        bytes[usize::try_from(written).unwrap()..].fill(0);
        fs::write(path(wal, timeline), bytes).unwrap();
    }

    /// Timelines 1 to 3, whose forks are in the fourth page of the segment.
    fn wal() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let fork = START + 3 * PAGE + 100;
        let second = format!("1\t0/{fork:X}\treason\n");
        fs::write(directory.path().join("00000002.history"), &second).unwrap();
        let third = format!("{second}2\t0/{:X}\treason\n", fork + 8);
        fs::write(directory.path().join("00000003.history"), third).unwrap();
        directory
    }

    #[test]
    fn files_of_newer_timelines_get_what_has_not_come() {
        let end = 3 * PAGE + 50;
        // None of it, whole pages, a part of a page.
        for come in [0, PAGE, 2 * PAGE + 77] {
            let wal = wal();
            let wal = wal.path();
            write(wal, 1, end);
            write(wal, 2, come);
            write(wal, 3, 0);
            let position = |timeline| Position { timeline, lsn: Lsn(START + end) };
            assert_eq!(complete_up_to(wal, position(1), SEGMENTS).unwrap().len(), 2, "{come}");
            for timeline in [2, 3] {
                assert_eq!(fs::read(path(wal, timeline)).unwrap(), fs::read(path(wal, 1)).unwrap());
            }
            assert!(complete_up_to(wal, position(1), SEGMENTS).unwrap().is_empty(), "nothing is left to do");
        }
    }

    #[test]
    fn files_that_have_as_much_or_something_else_stay() {
        let wal = wal();
        let wal = wal.path();
        let end = |offset| Position { timeline: 1, lsn: Lsn(START + offset) };
        write(wal, 1, 2 * PAGE);
        write(wal, 2, 3 * PAGE);
        assert!(complete_up_to(wal, end(2 * PAGE), SEGMENTS).unwrap().is_empty(), "it has more");
        write(wal, 2, 0);
        assert!(
            complete_up_to(wal, end(3 * PAGE + 101), SEGMENTS).unwrap().is_empty(),
            "its history has left this WAL"
        );
        fs::write(path(wal, 2), [9; SIZE as usize]).unwrap();
        assert!(
            complete_up_to(wal, end(2 * PAGE), SEGMENTS).unwrap().is_empty(),
            "it is no beginning of the same WAL"
        );
    }
}
