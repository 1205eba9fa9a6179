//! Where the WAL is kept that only this node had when it was rewound or re-cloned (`biha.keep_lost_wal`). It is
//! written by an exiting postmaster (`lifecycle/repair/keeping/keep_lost_wal.rs`), and read by `biha.lost_transactions()`.
//!
//! Each rewind or re-clone leaves one set: a directory with the segments from the fork to the end of this node's WAL,
//! and the history files that lead there. The sets lie beside the data directory, so that they outlive it, or inside it
//! where that is not possible.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use biha_core::{Lsn, Timeline};
use rustix::fs::Access;

use crate::files::paths;

/// The WAL that is kept of one rewind or re-clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set {
    /// Timeline on which this node's WAL ended.
    pub timeline: Timeline,
    /// Where that WAL left the leader's.
    pub fork: Lsn,
    /// Where the files are.
    pub path: PathBuf,
}

impl Set {
    /// The set for this timeline and fork in `directory`; its name is made of them.
    pub fn new(directory: &Path, timeline: Timeline, fork: Lsn) -> Self {
        Set { timeline, fork, path: directory.join(format!("{timeline:08X}-{:016X}", fork.0)) }
    }

    fn from_name(directory: &Path, name: &str) -> Option<Self> {
        let (timeline, fork) = name.split_once('-')?;
        let timeline = Timeline::from_str_radix(timeline, 16).ok()?;
        let set = Set::new(directory, timeline, Lsn(u64::from_str_radix(fork, 16).ok()?));
        // Only the exact name is a set's: an unfinished copy has a similar one.
        (set.path == directory.join(name)).then_some(set)
    }

    /// Total size of its files, in bytes.
    pub fn bytes(&self) -> io::Result<u64> {
        bytes_in(&self.path)
    }
}

/// The two places where sets of this data directory may lie: beside it, and inside.
fn directories(data: &Path) -> [PathBuf; 2] {
    let mut name = data.to_path_buf().into_os_string();
    name.push(".biha-lost");
    [name.into(), data.join(paths::LOST)]
}

/// Where a new set is to be made: beside the data directory, but only if that is on the same file system and writable.
/// Beside a mount point is another disk, which may belong to a container and vanish with it.
pub fn directory_for_new(data: &Path) -> PathBuf {
    let [beside, inside] = directories(data);
    let parent = data.parent().unwrap_or(data);
    let device = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
    let place = if beside.exists() { &beside } else { parent };
    let is_fit = device(place) == device(data) && rustix::fs::access(place, Access::WRITE_OK).is_ok();
    if is_fit { beside } else { inside }
}

/// All sets of a data directory, oldest first.
pub fn all(data: &Path) -> io::Result<Vec<Set>> {
    let mut all = Vec::new();
    for directory in directories(data) {
        all.extend(sets(&directory).map_err(|error| {
            io::Error::new(error.kind(), format!("\"{}\": {error}", directory.display()))
        })?);
    }
    all.sort_by_key(|set| (set.timeline, set.fork));
    Ok(all)
}

/// The sets in a directory, oldest first: the numbers of timelines only grow. None if there is no directory.
fn sets(directory: &Path) -> io::Result<Vec<Set>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other?,
    };
    let mut sets = Vec::new();
    for entry in entries {
        sets.extend(entry?.file_name().to_str().and_then(|name| Set::from_name(directory, name)));
    }
    sets.sort_by_key(|set| (set.timeline, set.fork));
    Ok(sets)
}

/// Total size of the files in a directory, in bytes.
pub fn bytes_in(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        bytes += entry?.metadata()?.len();
    }
    Ok(bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn sets_are_found_by_name_oldest_first() {
        let root = tempfile::tempdir().unwrap();
        let lost = root.path().join("none");
        assert_eq!(sets(&lost).unwrap(), []);
        let [newer, older] = [(0x10, 5), (2, 0x1_0000_00A0)].map(|(t, lsn)| Set::new(&lost, t, Lsn(lsn)));
        for set in [&newer, &older] {
            fs::create_dir_all(&set.path).unwrap();
        }
        for other in ["00000003-0000000000000001.partial", "3-1", "notes"] {
            fs::create_dir(lost.join(other)).unwrap();
        }
        fs::write(older.path.join("x"), [0; 300]).unwrap();
        fs::write(older.path.join("y"), [0; 21]).unwrap();
        assert_eq!(sets(&lost).unwrap(), [older.clone(), newer]);
        assert_eq!(older.path, lost.join("00000002-00000001000000A0"));
        assert_eq!(older.bytes().unwrap(), 321);
    }

    #[test]
    fn sets_are_found_beside_and_inside() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("pg");
        fs::create_dir(&data).unwrap();
        let beside = root.path().join("pg.biha-lost");
        assert_eq!(directory_for_new(&data), beside);
        // A file system of its own.
        assert_eq!(directory_for_new("/proc".as_ref()), PathBuf::from("/proc/pg_biha/lost"));
        let [older, newer] = [(&beside, 2), (&data.join("pg_biha/lost"), 3)].map(|(directory, timeline)| {
            let set = Set::new(directory, timeline, Lsn(7));
            fs::create_dir_all(&set.path).unwrap();
            set
        });
        assert_eq!(all(&data).unwrap(), [older, newer]);
    }
}
