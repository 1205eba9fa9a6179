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
use biha_io::replaced::Set;

use super::disk_error::disk_error;
use crate::files::{free_bytes, paths, remove, replaced};
use crate::lifecycle::data_directory::wal_and_tablespaces;
use crate::lifecycle::messages::{log, warn_could_not};
use crate::pg::xlog;
use crate::wal;

/// After this time a copy is tried again even without enough space: the leader's databases may have become smaller.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Free space that a rewind needs: so many WAL segments, and so many bytes besides. The files that pg_rewind
/// copies replace those that are there. But the server must receive WAL before it can start, and a disk that is
/// full by then would cut the rewind short.
const SEGMENTS: u64 = 2;
const MARGIN_BYTES: u64 = 16 << 20;

/// The space on the file systems on which a copy's databases would lie. One that has only the WAL does not count.
struct SpaceForCopy {
    free: u64,
    /// The sets of replaced data, oldest first, with their bytes.
    sets: Vec<(Set, u64)>,
}

impl SpaceForCopy {
    fn read(data: &Path) -> Result<SpaceForCopy, String> {
        let read = || {
            let mut file_systems = BTreeMap::new();
            for directory in
                wal_and_tablespaces::tablespace_directories(data)?.into_iter().chain([data.into()])
            {
                file_systems.insert(fs::metadata(&directory)?.dev(), directory);
            }
            let total = |bytes: &dyn Fn(&Path) -> io::Result<u64>| {
                file_systems
                    .values()
                    .try_fold(0, |sum: u64, path| bytes(path).map(|more| sum.saturating_add(more)))
            };
            let measure = |set: Set| total(&|path| replaced::bytes_on(&set, path)).map(|bytes| (set, bytes));
            let sets = Set::all(data)?.into_iter().map(measure).collect::<io::Result<_>>()?;
            Ok(SpaceForCopy { free: total(&free_bytes)?, sets })
        };
        read().map_err(|error: io::Error| format!("could not determine the free disk space: {error}"))
    }
}

/// The bytes that are free for a copy, or that [`remove_replaced_data`] can free.
pub fn available_for_copy(data: &Path) -> Result<u64, String> {
    let SpaceForCopy { free, sets } = SpaceForCopy::read(data)?;
    Ok(sets.iter().map(|(_, bytes)| *bytes).fold(free, u64::saturating_add))
}

/// Removes the oldest sets of replaced data until the free bytes suffice for a copy.
pub fn remove_replaced_data(data: &Path, suffices: impl Fn(u64) -> bool) -> Result<(), String> {
    let SpaceForCopy { mut free, sets } = SpaceForCopy::read(data)?;
    for (set, bytes) in sets {
        if suffices(free) {
            break;
        }
        replaced::remove_set(&set).map_err(|error| format!("could not remove replaced data: {error}"))?;
        log(
            &format!(
                "removed the replaced data in \"{}\", because the re-clone needs the space",
                set.path.display()
            ),
            None,
        );
        free += bytes;
    }
    Ok(())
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
            || available_for_copy(".".as_ref()).is_ok_and(|free| free >= self.bytes)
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
