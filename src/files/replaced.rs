//! Creates and removes the [sets](biha_io::replaced) of data that repairs have replaced. Any thread may call these functions.
//!
//! No check can prove that the source of a repair is intact, so every repair keeps what it overwrites.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use biha_io::replaced::{
    DIRECTORY, Kind, LAST_REPAIR, NOT_IN_BACKUPS, Set, last_repair, outside_name, parts, remove_part,
};
use rustix::fs::{FlockOperation, flock};

use super::disk_usage::DiskUsage;
use super::{disk_usage, entry_exists, move_over, sync_parent, with_path};

/// The sets are removed before a disk is reported as nearly full.
const MIN_FREE_RATIO: f64 = 0.15;
/// Sets of less than the free space divided by this number would free too little to be worth their loss.
const NEGLIGIBLE_DIVISOR: u64 = 10;
const UNFINISHED: &str = "unfinished";
const REMOVED: &str = "removed";

/// Whether sets of this size leave too little space on their file system.
pub fn is_too_much(bytes: u64, disk: &DiskUsage) -> bool {
    disk.free_ratio() < MIN_FREE_RATIO && bytes > disk.free / NEGLIGIBLE_DIVISOR
}

pub fn create_directories(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(|error| with_path(path, &error))
}

/// To be called before each repair, even if it keeps nothing, because it changes files on which the sets of earlier rewinds depend.
pub fn count_repair(data: &Path) -> io::Result<()> {
    let directory = data.join(DIRECTORY);
    create_directories(&directory)?;
    LAST_REPAIR.within(&directory).store(&last_repair(data)?.saturating_add(1))
}

/// Removes the set of the last repair, which has changed nothing.
pub fn cancel_repair(set: &Set) -> io::Result<()> {
    remove_set(set)?;
    let directory = set.path.parent().unwrap_or(Path::new(DIRECTORY));
    LAST_REPAIR.within(directory).store(&set.number.saturating_sub(1))
}

/// The directory in which a rewind or a re-clone collects its set.
pub fn unfinished(data: &Path) -> PathBuf {
    data.join(DIRECTORY).join(UNFINISHED)
}

/// Creates an empty [`unfinished`] set.
pub fn begin(data: &Path) -> io::Result<PathBuf> {
    remove_leftovers(data)?;
    create_directories(&unfinished(data)).map(|()| unfinished(data))
}

/// Gives the [`unfinished`] set its name. The caller has synced the files.
pub fn finish(data: &Path, kind: Kind) -> io::Result<Set> {
    let set = Set::current(data, kind)?;
    move_over(&unfinished(data), &set.path)?;
    sync_parent(&set.path).map(|()| set)
}

/// Stores a page that a page repair is about to overwrite. Consecutive page repairs share a set.
pub fn keep_page(data: &Path, name: &str, page: &[u8]) -> io::Result<PathBuf> {
    let newest = Set::all(data)?.pop().filter(|set| set.kind == Kind::Pages);
    let set = newest.map_or_else(|| count_repair(data).and_then(|()| Set::current(data, Kind::Pages)), Ok)?;
    create_directories(&set.path)?;
    set.path.ancestors().take(2).try_for_each(sync_parent)?;
    let file = set.path.join(name);
    biha_io::durable_write(&file, page).map(|()| file)
}

/// Moves an entry into the directory `part` of a set. If the entry is on another mount, `part` becomes a link into `home` on that mount.
pub fn move_into(set: &Path, part: &Path, entry: &Path, home: &Path) -> io::Result<()> {
    let directory = set.join(part);
    let to = directory.join(entry.file_name().unwrap_or_default());
    create_directories(&directory)?;
    match move_over(entry, &to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            let outside = home.join(NOT_IN_BACKUPS).join(outside_name(set)?);
            create_directories(&outside)?;
            fs::remove_dir(&directory).and_then(|()| symlink(outside, &directory))?;
            sync_parent(&directory)?;
            move_over(entry, &to)
        }
        moved => moved,
    }
}

/// The bytes that a set occupies on the file system of this directory.
pub fn bytes_on(set: &Set, directory: &Path) -> io::Result<u64> {
    let device = directory.metadata()?.dev();
    let is_there = |part: &&PathBuf| part.metadata().is_ok_and(|found| found.dev() == device);
    parts(&set.path)?.iter().filter(is_there).map(|part| disk_usage(part)).sum()
}

/// Removes a set, and returns a line for the log with this reason.
pub fn give_up(set: &Set, reason: &str) -> io::Result<String> {
    remove_set(set)?;
    Ok(format!("removed the replaced data in \"{}\", because {reason}", set.path.display()))
}

/// The set is renamed first, so that an interruption leaves no incomplete set.
fn remove_set(set: &Set) -> io::Result<()> {
    // The agent, the startup process and a session can need the space at the same time.
    let directory = File::open(set.path.parent().unwrap_or(&set.path))?;
    flock(&directory, FlockOperation::LockExclusive)?;
    let removed = set.path.with_file_name(REMOVED);
    remove_parts(&removed)?;
    if !entry_exists(&set.path) {
        return Ok(());
    }
    move_over(&set.path, &removed)?;
    sync_parent(&removed)?;
    remove_parts(&removed)
}

/// No repair may be unfinished.
pub fn remove_leftovers(data: &Path) -> io::Result<()> {
    [UNFINISHED, REMOVED].iter().try_for_each(|name| remove_parts(&data.join(DIRECTORY).join(name)))
}

fn remove_parts(set: &Path) -> io::Result<()> {
    if !entry_exists(set) {
        return Ok(());
    }
    parts(set)?.iter().try_for_each(|part| remove_part(part).map_err(|error| with_path(part, &error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_yield_only_if_space_is_short_and_they_matter() {
        let disk = |free| DiskUsage { directory: PathBuf::new(), free, total: 1000 };
        assert!(!is_too_much(400, &disk(150)));
        assert!(is_too_much(400, &disk(149)));
        assert!(!is_too_much(5, &disk(50)));
        assert!(is_too_much(5, &disk(40)));
        assert!(!is_too_much(0, &disk(0)));
    }

    #[test]
    fn only_the_original_set_removes_its_files_on_another_mount() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let create = |name| {
            begin(&root.path().join(name)).and_then(|_| finish(&root.path().join(name), Kind::Reclone))
        };
        let (original, copy) = (create("original")?, create("copy")?);
        let home = root.path().join(NOT_IN_BACKUPS);
        let outside = home.join(outside_name(&original.path)?);
        fs::create_dir_all(&outside)?;
        for (set, stays) in [(copy, true), (original, false)] {
            symlink(&outside, set.path.join("pg_wal"))?;
            remove_set(&set)?;
            assert_eq!((set.path.exists(), outside.exists(), home.exists()), (false, stays, stays));
        }
        Ok(())
    }
}
