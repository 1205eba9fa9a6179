//! Disk space for a rewind, and for a copy of the leader.
//!
//! Each attempt costs the node a restart. So once a copy has found too little space, biha begins no other automatically
//! before there is enough.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use biha_core::RepairFailure;

use super::disk_error::disk_error;
use crate::files::{free_bytes, paths, remove};
use crate::lifecycle::data_directory::wal_and_tablespaces;
use crate::lifecycle::messages::warn_could_not;
use crate::pg::xlog;
use crate::wal;

/// After this time a copy is tried again even without enough space: the leader's databases may have become smaller.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Free space that a rewind needs: so many WAL segments, and so many bytes besides. The files that pg_rewind
/// copies replace those that are there. But the server must receive WAL before it can start, and a disk that is
/// full by then would cut the rewind short.
const SEGMENTS: u64 = 2;
const MARGIN_BYTES: u64 = 16 << 20;

/// Free bytes for a copy of the leader's databases, on all file systems on which they would lie. One that has only the
/// WAL does not count.
pub fn free_for_copy(data: &Path) -> Result<u64, String> {
    let text = |e: io::Error| format!("could not determine the free disk space: {e}");
    let mut file_systems = BTreeMap::new();
    for directory in
        wal_and_tablespaces::tablespace_directories(data).map_err(text)?.into_iter().chain([data.into()])
    {
        let device = fs::metadata(&directory).map_err(text)?.dev();
        file_systems.insert(device, free_bytes(&directory).map_err(text)?);
    }
    Ok(file_systems.into_values().fold(0, u64::saturating_add))
}

/// Fails if there is too little space for a rewind. A full disk may have some in a while.
pub fn check_for_rewind(data: &Path) -> Result<(), RepairFailure> {
    let needed = SEGMENTS * xlog::segment_size().bytes() + MARGIN_BYTES;
    for directory in [data.to_path_buf(), data.join(wal::DIR)] {
        let free = free_bytes(&directory).map_err(|e| disk_error("determine the free disk space", &e))?;
        if free < needed {
            let text = format!(
                "the disk is full: a rewind needs {needed} bytes, and {free} are free in \"{}\"",
                directory.display()
            );
            return Err(RepairFailure { text, transient: true });
        }
    }
    Ok(())
}

/// Notes for the next start how many free bytes a copy of the leader needs, or that this is not known. If the disk does
/// not allow the note, the next copy is begun without it.
pub fn note_needed(bytes: Option<u64>) {
    let path = Path::new(paths::RECLONE_SPACE);
    let noted = match bytes {
        Some(bytes) => biha_io::durable_write(path, bytes.to_string().as_bytes()),
        None => remove(path),
    };
    noted.unwrap_or_else(|error| warn_could_not("record the disk space that a re-clone needs", &error));
}

/// The last copy of the leader has found too little space.
pub struct MissingSpace {
    /// Bytes that must be free.
    bytes: u64,
    since: Instant,
}

impl MissingSpace {
    /// Reads the note from before this start; `None` if the last copy did not fail for lack of space.
    pub fn noted() -> Option<Self> {
        let text = fs::read_to_string(paths::RECLONE_SPACE).ok()?;
        text.trim().parse().ok().map(MissingSpace::new)
    }

    /// A copy has just found that it needs so many free bytes.
    pub fn new(bytes: u64) -> Self {
        MissingSpace { bytes, since: Instant::now() }
    }

    /// Is another copy worth an attempt?
    pub fn is_over(&self) -> bool {
        self.since.elapsed() > RETRY_INTERVAL
            || free_for_copy(".".as_ref()).is_ok_and(|free| free >= self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn over_when_there_is_room_or_after_a_while() {
        let is_over = |bytes, since| MissingSpace { bytes, since }.is_over();
        assert!(is_over(1, Instant::now()));
        assert!(!is_over(u64::MAX, Instant::now()));
        if let Some(long_ago) = Instant::now().checked_sub(RETRY_INTERVAL + MINUTE) {
            assert!(is_over(u64::MAX, long_ago));
        }
    }

    const MINUTE: Duration = Duration::from_secs(60);
}
