//! The parts of a database that may lie outside its data directory, behind links or mount points: its WAL and its
//! tablespaces.
//!
//! None of it leaves its file system. In each such place the database's files are moved into a directory of their own
//! there. The files on which pg_rewind works have a link to it. So pg_rewind sees no lost+found, nor anything else that
//! is not the database's.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use biha_pgdata::tablespaces;

use crate::files::{
    create_private_directory, entries, entry_exists, move_over, paths, remove_tree, replaced, sync_directory,
    sync_parent, with_path,
};
use crate::pg::processes::postmaster::version_directory;
use crate::wal;

/// In each place, the directory with the files that are being rewound.
const REWINDING: &str = "biha.rewind";
/// In each place, the directory with the copy of the leader's files.
const COPYING: &str = "biha.reclone";

/// A directory that has files of the database, and maybe others.
struct Place {
    directory: PathBuf,
    is_of_database: fn(&str) -> bool,
}

impl Place {
    /// The directory of the WAL. It is made if it does not exist.
    fn of_wal(data: &Path) -> io::Result<Self> {
        let path = data.join(wal::DIR);
        if !entry_exists(&path) {
            create_private_directory(&path)?;
        }
        Ok(Place { directory: canonical(&path)?, is_of_database: is_wal })
    }

    /// The directory of a tablespace, to which `link` leads.
    fn of_tablespace(link: &Path) -> io::Result<Self> {
        Ok(Place { directory: canonical(link)?, is_of_database: is_of_this_version })
    }

    /// Names of the database's files in `directory`.
    fn files_in(&self, directory: &Path) -> io::Result<Vec<OsString>> {
        let mut names = entries(directory)?;
        names.retain(|name| name.to_str().is_some_and(self.is_of_database));
        Ok(names)
    }

    /// Moves the database's files into a directory within this place, except those that `stay`. `link` is made to lead there, before
    /// the first file is moved: it says where they all are.
    fn move_out(&self, link: &Path, stay: impl Fn(&str) -> bool) -> io::Result<()> {
        let inner = self.directory.join(REWINDING);
        create_private_directory(&inner)?;
        symlink(&inner, link).map_err(|error| with_path(link, &error))?;
        let mut names = self.files_in(&self.directory)?;
        names.retain(|name| name.to_str().is_none_or(|name| !stay(name)));
        names.iter().try_for_each(|name| move_over(&self.directory.join(name), &inner.join(name)))
    }

    /// Moves the files back that are in the directory to which `link` leads. The link is removed before that directory,
    /// and durably. So a link that leads nowhere always means that a file system is not mounted.
    fn move_back(&self, link: &Path) -> io::Result<()> {
        let inner = canonical(link)?;
        self.files_in(&inner)?
            .iter()
            .try_for_each(|name| move_over(&inner.join(name), &self.directory.join(name)))?;
        sync_directory(&self.directory)?;
        remove_tree(link)?;
        sync_parent(link)?;
        remove_tree(&inner)
    }

    /// Moves the database's files into the directory `part` of a set of replaced data.
    fn move_into_set(&self, set: &Path, part: &Path) -> io::Result<()> {
        let home = self.directory.parent().filter(|_| self.directory.ends_with(REWINDING));
        self.files_in(&self.directory)?.iter().try_for_each(|name| {
            replaced::move_into(set, part, &self.directory.join(name), home.unwrap_or(&self.directory))
        })
    }

    /// Removes the database's files, and those that were being rewound.
    fn clear(&self) -> io::Result<()> {
        self.files_in(&self.directory)?
            .iter()
            .try_for_each(|name| remove_tree(&self.directory.join(name)))?;
        remove_tree(&self.directory.join(REWINDING))
    }
}

fn canonical(path: &Path) -> io::Result<PathBuf> {
    fs::canonicalize(path).map_err(|error| with_path(path, &error))
}

/// Is this the name of a file that belongs in pg_wal? Segments, timeline histories and backup histories begin with a
/// timeline.
fn is_wal(name: &str) -> bool {
    let timeline = name.as_bytes().first_chunk::<8>();
    timeline.is_some_and(|digits| digits.iter().all(|d| matches!(d, b'0'..=b'9' | b'A'..=b'F')))
        || ["archive_status", "summaries"].contains(&name)
}

fn is_of_this_version(name: &str) -> bool {
    name == version_directory()
}

/// All entries of pg_tblspc: links to tablespaces, and tablespaces that lie there themselves.
fn tablespaces(data: &Path) -> io::Result<Vec<PathBuf>> {
    match tablespaces::list(data) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(|error| with_path(&data.join(tablespaces::DIR), &error)),
    }
}

/// Moves WAL and tablespaces out, so that `work` has them. WAL files that `stay` remain.
pub fn move_out(data: &Path, work: &Path, stay: impl Fn(&str) -> bool) -> io::Result<()> {
    Place::of_wal(data)?.move_out(&work.join(wal::DIR), stay)?;
    create_private_directory(&work.join(tablespaces::DIR))?;
    for here in tablespaces(data)? {
        let there = work.join(tablespaces::DIR).join(here.file_name().unwrap_or_default());
        if here.is_symlink() {
            Place::of_tablespace(&here)?.move_out(&there, |_| false)?;
        } else {
            move_over(&here, &there)?;
        }
    }
    Ok(())
}

/// Moves the WAL and the tablespaces back that `work` has. Can be repeated.
pub fn move_back(data: &Path, work: &Path) -> io::Result<()> {
    let wal = work.join(wal::DIR);
    if entry_exists(&wal) {
        Place::of_wal(data)?.move_back(&wal)?;
    }
    if !entry_exists(&data.join(tablespaces::DIR)) {
        create_private_directory(&data.join(tablespaces::DIR))?;
    }
    for there in tablespaces(work)? {
        let here = data.join(tablespaces::DIR).join(there.file_name().unwrap_or_default());
        let target = fs::read_link(&there).ok();
        let is_bihas = |target: &PathBuf| {
            [REWINDING, COPYING, paths::RESTORE_WORK_NAME]
                .map(OsStr::new)
                .contains(&target.file_name().unwrap_or_default())
        };
        match target.filter(is_bihas).as_deref().and_then(Path::parent) {
            Some(location) => {
                if !here.is_symlink() {
                    remove_tree(&here)?;
                    symlink(location, &here).map_err(|error| with_path(&here, &error))?;
                }
                Place::of_tablespace(&here)?.move_back(&there)?;
            }
            // A tablespace that lies in pg_tblspc itself, or a link that pg_rewind has made.
            None => move_over(&there, &here)?,
        }
    }
    Ok(())
}

/// Records in a set where the tablespaces are, because the database that replaces this one may lack their links.
pub fn record_locations(data: &Path, set: &Path) -> io::Result<()> {
    let mut locations = BTreeMap::new();
    for link in tablespaces(data)?.iter().filter(|link| link.is_symlink()) {
        // JSON cannot hold a path that is not UTF-8. The operator then has to move that tablespace.
        if let Some(location) = fs::canonicalize(link).ok().filter(|location| location.to_str().is_some()) {
            locations.insert(link.file_name().unwrap_or_default().to_string_lossy().into_owned(), location);
        }
    }
    if locations.is_empty() {
        return Ok(());
    }
    biha_io::replaced::TABLESPACES.within(set).store(&locations)
}

/// Moves the WAL and the tablespaces into a set of replaced data. Can be repeated.
pub fn move_into_set(data: &Path, set: &Path) -> io::Result<()> {
    Place::of_wal(data)?.move_into_set(set, wal::DIR.as_ref())?;
    for here in tablespaces(data)?.iter().filter(|here| here.is_dir()) {
        let part = Path::new(tablespaces::DIR).join(here.file_name().unwrap_or_default());
        Place::of_tablespace(here)?.move_into_set(set, &part)?;
    }
    Ok(())
}

/// Removes the tablespaces that `work` does not have: the leader has dropped them.
pub fn remove_dropped(data: &Path, work: &Path) -> io::Result<()> {
    for here in tablespaces(data)? {
        if !entry_exists(&work.join(tablespaces::DIR).join(here.file_name().unwrap_or_default())) {
            if let Ok(place) = Place::of_tablespace(&here) {
                place.clear()?;
            }
            remove_tree(&here)?;
        }
    }
    Ok(())
}

/// Removes the database's WAL and its files in tablespaces, also those that were being rewound.
pub fn remove_old(data: &Path) -> io::Result<()> {
    Place::of_wal(data)?.clear()?;
    for here in tablespaces(data)?.iter().filter(|here| here.is_symlink()) {
        // If the link leads nowhere there is nothing to remove.
        if let Ok(place) = Place::of_tablespace(here) {
            place.clear()?;
        }
    }
    Ok(())
}

/// Removes what copies have left that were cut short.
pub fn remove_unfinished_copy(data: &Path) -> io::Result<()> {
    directories(data)?.iter().try_for_each(|directory| remove_tree(&directory.join(COPYING)))
}

/// Removes the files that were being rewound.
pub fn remove_half_rewound(data: &Path) -> io::Result<()> {
    half_rewound(data)?.iter().try_for_each(|directory| remove_tree(directory))
}

/// Where the WAL and the tablespaces lie. Links that lead nowhere are left out.
pub fn directories(data: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = tablespace_directories(data)?;
    found.extend(fs::canonicalize(data.join(wal::DIR)));
    Ok(found)
}

/// Where the tablespaces lie that are outside the data directory.
pub fn tablespace_directories(data: &Path) -> io::Result<Vec<PathBuf>> {
    let links = tablespaces(data)?.into_iter().filter(|here| here.is_symlink());
    Ok(links.filter_map(|path| fs::canonicalize(path).ok()).collect())
}

/// Where the WAL of a copy is to be made.
pub fn wal_of_copy(data: &Path) -> io::Result<PathBuf> {
    Ok(Place::of_wal(data)?.directory.join(COPYING))
}

/// Where a copy's tablespace with this OID is to be made: in this node's own directory for it, if there is one, else in
/// the same directory that the leader has, `location`.
pub fn tablespace_of_copy(data: &Path, oid: &str, location: &Path) -> PathBuf {
    let here = fs::canonicalize(data.join(tablespaces::DIR).join(oid));
    here.unwrap_or_else(|_| location.into()).join(COPYING)
}

/// The directories with files that were being rewound.
pub fn half_rewound(data: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(directories(data)?.into_iter().map(|directory| directory.join(REWINDING)).collect())
}
