//! Removes what biha 0.1.0 may have left beside a data directory. That version made copies of the leader there, and
//! then exchanged the two directories. It also moved the database there to rewind it, and left a stub in its place.
//!
//! This module stays as long as an upgrade from 0.1.0 is supported: what that version has left may be a node's only data.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::files::{entry_exists, paths, remove_tree, sync_directory, sync_parent, with_suffix};
use crate::wal::DIR as WAL;

/// End of the name of a copy, and of what a copy has replaced.
const COPY: &str = ".biha-reclone";
/// End of the name of a database that was being rewound.
const REWOUND: &str = ".biha-rewind";

/// The database that was being rewound, if there is one. A directory of that name without PG_VERSION is no database: it
/// has files that this node's operator keeps there.
pub fn half_rewound(data: &Path) -> Option<PathBuf> {
    Some(with_suffix(data, REWOUND)).filter(|path| path.join("PG_VERSION").exists())
}

/// Removes what is beside a whole data directory. If its WAL is that of a copy, the WAL first gets the name that the
/// old WAL had. Can be repeated.
pub fn remove_leftovers(data: &Path) -> io::Result<()> {
    let copy = with_suffix(data, COPY);
    if entry_exists(&copy) {
        // The directories may just have been exchanged. Until that is durable, a power loss could undo it, and this
        // would be the data directory again.
        sync_parent(data)?;
    }
    rename_wal(data)?;
    remove_tree(&copy)?;
    half_rewound(data).map_or(Ok(()), |path| remove_tree(&path))
}

/// Gives the WAL that a copy has brought the name that the old WAL has, which is removed. After each step pg_wal leads
/// to the WAL that belongs to this data directory.
fn rename_wal(data: &Path) -> io::Result<()> {
    let link = data.join(WAL);
    let Ok(target) = fs::read_link(&link) else { return Ok(()) };
    let real = fs::canonicalize(&link)?;
    let old = real
        .to_str()
        .and_then(|path| path.strip_suffix(COPY))
        .map(PathBuf::from)
        .unwrap_or_else(|| real.clone());
    let new = with_suffix(&old, COPY);
    if target == new {
        if !old.is_symlink() {
            remove_tree(&old)?;
            symlink(&new, &old)?;
            // This may be another disk than that of the link in pg_wal, which is about to lead here.
            sync_parent(&old)?;
        }
        let temporary = data.join(paths::WAL_LINK);
        remove_tree(&temporary)?;
        symlink(&old, &temporary)?;
        fs::rename(&temporary, &link)?;
        sync_directory(data)?;
    }
    if fs::read_link(&old).is_ok_and(|target| target == new) {
        renameat_with(CWD, &old, CWD, &new, RenameFlags::EXCHANGE)?;
        sync_parent(&old)?;
    }
    remove_tree(&new)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    struct World(tempfile::TempDir);

    impl World {
        /// A data directory that has taken another's place, its WAL elsewhere if that is wanted, and the old one beside
        /// it.
        fn new(linked: bool) -> World {
            let world = World(tempfile::tempdir().unwrap());
            let data = world.path("data");
            fs::create_dir_all(data.join("pg_biha")).unwrap();
            fs::create_dir(world.path("data.biha-reclone")).unwrap();
            let new_wal = if linked { world.path("wal.biha-reclone") } else { data.join(WAL) };
            fs::create_dir(&new_wal).unwrap();
            fs::write(new_wal.join("1"), "new").unwrap();
            if linked {
                fs::create_dir(world.path("wal")).unwrap();
                fs::write(world.path("wal/1"), "old").unwrap();
                symlink(&new_wal, data.join(WAL)).unwrap();
            }
            world
        }

        fn path(&self, name: &str) -> PathBuf {
            fs::canonicalize(self.0.path()).unwrap().join(name)
        }

        fn wal(&self) -> String {
            fs::read_to_string(self.path("data/pg_wal/1")).unwrap()
        }

        fn names(&self) -> Vec<String> {
            let mut names: Vec<String> = fs::read_dir(self.0.path())
                .unwrap()
                .map(|entry| entry.unwrap().file_name().into_string().unwrap())
                .collect();
            names.sort();
            names
        }
    }

    #[test]
    fn a_data_directory_alone_is_left_alone() {
        let world = World(tempfile::tempdir().unwrap());
        fs::create_dir_all(world.path("data/pg_wal")).unwrap();
        fs::write(world.path("data/pg_wal/1"), "its own").unwrap();
        // Somebody keeps own files there, as the manual of 0.1.0 said.
        fs::create_dir(world.path("data.biha-rewind")).unwrap();
        remove_leftovers(&world.path("data")).unwrap();
        assert_eq!(world.wal(), "its own");
        assert_eq!(world.names(), ["data", "data.biha-rewind"]);
        fs::write(world.path("data.biha-rewind/PG_VERSION"), "15").unwrap();
        remove_leftovers(&world.path("data")).unwrap();
        assert_eq!(world.names(), ["data"]);
    }

    /// [`rename_wal`] may be cut short after each of its steps.
    #[test]
    fn a_settling_of_the_wal_is_finished_by_the_next_one() {
        let steps: [fn(&World); 5] = [
            |world| fs::remove_dir_all(world.path("wal")).unwrap(),
            |world| symlink(world.path("wal.biha-reclone"), world.path("wal")).unwrap(),
            |world| symlink(world.path("wal"), world.path("data").join(paths::WAL_LINK)).unwrap(),
            |world| {
                fs::rename(world.path("data").join(paths::WAL_LINK), world.path("data/pg_wal")).unwrap();
            },
            |world| {
                let (old, new) = (world.path("wal"), world.path("wal.biha-reclone"));
                renameat_with(CWD, &old, CWD, &new, RenameFlags::EXCHANGE).unwrap();
            },
        ];
        for count in 0..=steps.len() {
            let world = World::new(true);
            for step in &steps[..count] {
                step(&world);
                assert_eq!(world.wal(), "new", "after {count} steps");
            }
            remove_leftovers(&world.path("data")).unwrap();
            assert_eq!((world.wal().as_str(), world.names()), ("new", vec!["data".into(), "wal".into()]));
            assert_eq!(fs::read_link(world.path("data/pg_wal")).unwrap(), world.path("wal"));
        }
        let world = World::new(false);
        remove_leftovers(&world.path("data")).unwrap();
        assert_eq!((world.wal().as_str(), world.names()), ("new", vec!["data".into()]));
    }
}
