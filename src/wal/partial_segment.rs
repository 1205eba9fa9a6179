//! Restores the name of a segment that a promotion has renamed and that WAL senders still need.
//!
//! With `archive_mode` on, a promotion renames the last segment of the old timeline to `NAME.partial`
//! (`CleanupAfterArchiveRecovery` in xlog.c). A WAL sender reads the end of a timeline from the first segment of the next
//! timeline (`WalSndSegmentOpen` in walsender.c). If that next timeline has begun and ended within one segment, the renamed
//! file is the one that the WAL sender needs, and no standby or backup server can stream across the two promotions.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use biha_core::HistoryEntry;
use biha_core::wal::{PARTIAL, SegmentSize};

use super::history;
use crate::files::sync_directory;

/// PostgreSQL removes files with this prefix after a crash.
const TEMPORARY: &str = "xlogtemp.biha";

/// Copies each renamed segment that a WAL sender needs back to its original name. `history` is that of the server's timeline.
pub fn restore_names(wal: &Path, history: &[HistoryEntry], segment_size: SegmentSize) -> io::Result<()> {
    for end in history::short_timelines(history, segment_size) {
        let name = segment_size.file_containing(end.timeline, end.lsn);
        if !wal.join(&name).exists() {
            copy_back(wal, &name)?;
        }
    }
    Ok(())
}

/// A hard link will not do: PostgreSQL would recycle both names, and two future segments would share one file.
fn copy_back(wal: &Path, name: &str) -> io::Result<()> {
    let mut partial = match File::open(wal.join(format!("{name}{PARTIAL}"))) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    let temporary = wal.join(TEMPORARY);
    let copied = File::create(&temporary).and_then(|mut copy| {
        io::copy(&mut partial, &mut copy)?;
        copy.sync_all()
    });
    if copied.is_err() {
        // The disk may be full, and the server needs the space.
        let _ = fs::remove_file(&temporary);
        return copied;
    }
    // The segment is incomplete, so it must never be archived under this name. Followers mark their copies in the same way.
    let status = wal.join("archive_status");
    File::create(status.join(format!("{name}.done")))?;
    sync_directory(&status)?;
    fs::rename(temporary, wal.join(name))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use biha_core::Lsn;

    use super::*;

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
        restore_names(wal, &history, SegmentSize::DEFAULT).unwrap();
        assert!(!wal.join(long).exists());
        assert_eq!(fs::read_to_string(wal.join(short)).unwrap(), short);
        assert_eq!(fs::metadata(wal.join(short)).unwrap().nlink(), 1);
        assert!(wal.join(format!("archive_status/{short}.done")).exists());
    }
}
