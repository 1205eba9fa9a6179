//! Keeps the last segment of a timeline readable under its own name.
//!
//! With `archive_mode` on, a promotion renames that segment to `NAME.partial` (`CleanupAfterArchiveRecovery` in xlog.c). Two kinds of processes
//! still open the original name:
//! - A WAL sender reads the end of a timeline from the first segment of the next timeline (`WalSndSegmentOpen` in walsender.c). If that next
//!   timeline has begun and ended within one segment, no standby or backup server can stream across the two promotions.
//! - The WAL summarizer reads every timeline. If it lacks a file, it retains all later WAL, and delays a shutdown by up to 10 s.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use biha_core::Position;
use biha_core::wal::{PARTIAL, SegmentSize};

use crate::files::{self, sync_directory};

/// PostgreSQL removes files with this prefix after a crash.
const TEMPORARY: &str = "xlogtemp.biha";
const STATUS: &str = "archive_status";

/// Keeps the next promotion from renaming the segment in which the WAL ends. PostgreSQL leaves a file alone that is marked as archived.
pub fn prevent_renaming(wal: &Path, end: Position, segment_size: SegmentSize) -> io::Result<()> {
    if segment_size.offset(end.lsn) == 0 {
        return Ok(());
    }
    // Recovery reads the file of the newest timeline that it knows, even if that timeline begins after the end of the WAL.
    let is_last = |name: &&str| {
        segment_size.parse(name).is_some_and(|file| {
            !file.is_partial
                && file.timeline >= end.timeline
                && file.number == segment_size.containing(end.lsn)
        })
    };
    for name in files::entries(wal)?.iter().filter_map(|name| name.to_str()).filter(is_last) {
        let note = |suffix: &str| wal.join(STATUS).join(format!("{name}{suffix}"));
        if !note(".ready").exists() {
            File::create(note(".done"))?;
        }
    }
    Ok(())
}

/// After [`prevent_renaming`] and the promotion: gives the archiver the partial file that PostgreSQL would have given it.
pub fn archive_copy(wal: &Path, fork: Position, segment_size: SegmentSize) -> io::Result<()> {
    let name = segment_size.file_containing(fork.timeline, fork.lsn);
    let partial = format!("{name}{PARTIAL}");
    if segment_size.offset(fork.lsn) == 0 || wal.join(&partial).exists() {
        return Ok(());
    }
    if copy_to_temporary(wal, &name)? {
        fs::rename(wal.join(TEMPORARY), wal.join(&partial))?;
        File::create(wal.join(STATUS).join(format!("{partial}.ready")))?;
    }
    Ok(())
}

/// Copies the renamed segments in which these timelines end back to their original names.
pub fn restore_names(wal: &Path, ends: &[Position], segment_size: SegmentSize) -> io::Result<()> {
    for end in ends {
        let name = segment_size.file_containing(end.timeline, end.lsn);
        if wal.join(&name).exists() || !copy_to_temporary(wal, &format!("{name}{PARTIAL}"))? {
            continue;
        }
        // The segment is incomplete, so it must never be archived under this name. Followers mark their copies in the same way.
        File::create(wal.join(STATUS).join(format!("{name}.done")))?;
        sync_directory(&wal.join(STATUS))?;
        fs::rename(wal.join(TEMPORARY), wal.join(name))?;
    }
    Ok(())
}

/// Returns false if the file does not exist. A hard link will not do: PostgreSQL would recycle both names, and two future segments would
/// share one file.
fn copy_to_temporary(wal: &Path, name: &str) -> io::Result<bool> {
    let mut source = match File::open(wal.join(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        other => other?,
    };
    let temporary = wal.join(TEMPORARY);
    let copied = File::create(&temporary).and_then(|mut copy| {
        io::copy(&mut source, &mut copy)?;
        copy.sync_all()
    });
    if copied.is_err() {
        // The disk may be full, and the server needs the space.
        let _ = fs::remove_file(&temporary);
    }
    copied.map(|()| true)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use biha_core::wal::history;
    use biha_core::{HistoryEntry, Lsn};

    use super::*;

    #[test]
    fn a_segment_that_keeps_its_name_is_archived_once_as_a_partial_file() {
        let (directory, size) = (tempfile::tempdir().unwrap(), SegmentSize::DEFAULT);
        let wal = directory.path();
        fs::create_dir(wal.join(STATUS)).unwrap();
        let (last, next) = (size.file_name(2, 3), size.file_name(2, 4));
        [&last, &next].into_iter().for_each(|name| fs::write(wal.join(name), name).unwrap());
        let end = Position { timeline: 2, lsn: Lsn(size.start(3).0 + 100) };
        prevent_renaming(wal, end, size).unwrap();
        archive_copy(wal, end, size).unwrap();
        assert_eq!(fs::read_to_string(wal.join(format!("{last}.partial"))).unwrap(), last);
        fs::remove_file(wal.join(format!("archive_status/{last}.partial.ready"))).unwrap();
        archive_copy(wal, end, size).unwrap();
        assert_eq!(files::entries(&wal.join(STATUS)).unwrap(), [format!("{last}.done").as_str()]);
    }

    #[test]
    fn only_a_timeline_within_one_segment_gets_its_file_back() {
        const SIZE: u64 = 16 << 20;
        let directory = tempfile::tempdir().unwrap();
        let wal = directory.path();
        fs::create_dir(wal.join("archive_status")).unwrap();
        let (long, short) = ("000000010000000000000003", "000000020000000000000003");
        for name in [long, short] {
            fs::write(wal.join(format!("{name}.partial")), name).unwrap();
        }
        let history = [(1, 0), (2, 3 * SIZE + 100), (5, 3 * SIZE + 200)]
            .map(|(timeline, fork)| HistoryEntry { timeline, fork: Lsn(fork) });
        let ends = Vec::from_iter(history::short_timelines(&history, SegmentSize::DEFAULT));
        restore_names(wal, &ends, SegmentSize::DEFAULT).unwrap();
        assert!(!wal.join(long).exists());
        assert_eq!(fs::read_to_string(wal.join(short)).unwrap(), short);
        assert_eq!(fs::metadata(wal.join(short)).unwrap().nlink(), 1);
        assert!(wal.join(format!("archive_status/{short}.done")).exists());
    }
}
