//! The layout of the data that repairs have replaced. A server writes one *set* for each repair, and bihactl restores it.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use biha_core::{Lsn, Position};
use biha_pgdata::paths;
use serde::{Deserialize, Serialize};

use crate::record::{Class, Record};

/// pg_basebackup, pgBackRest and Barman skip a directory of this name wherever it is. PostgreSQL empties it only in `base` and in a
/// tablespace's version directory.
pub const NOT_IN_BACKUPS: &str = "pgsql_tmp";
/// The beginning of the name of a set's directory on another mount, where it lies in a directory [`NOT_IN_BACKUPS`].
pub const OUTSIDE_PREFIX: &str = "biha.replaced-";
/// The directory of the sets, relative to the data directory.
pub const DIRECTORY: &str = paths::REPLACED;
/// The [`Manifest`], in the set of a rewind.
pub const MANIFEST: Record<Manifest> = Record::json("manifest.json", Class::Evidence);
/// The location of each tablespace by its number, in the set of a re-clone. The set itself has the tablespace's files.
pub const TABLESPACES: Record<BTreeMap<String, PathBuf>> = Record::json("tablespaces.json", Class::Evidence);
/// The directory with the pages that biha itself has changed after pg_rewind, in the set of a rewind.
pub const ORIGINAL_PAGES: &str = "original_pages";
/// The file in [`DIRECTORY`] with the number of the last repair. A repair without a set leaves a gap in the numbers of the sets.
pub const LAST_REPAIR: Record<u32> = Record::text("last_repair", Class::Cache);
/// bihactl creates this file in a data directory for as long as it recovers the set of a rewind there.
pub const RECOVERY_SIGNAL: &str = paths::REWIND_SET_SIGNAL;

/// The number of the last repair that has begun, whether or not its set exists.
pub fn last_repair(data: &Path) -> io::Result<u32> {
    let stored = LAST_REPAIR.within(&data.join(DIRECTORY)).load_or_set_aside()?;
    // Without a valid file, a later repair than that of the last set may have taken place.
    Ok(match Set::all(data)?.last() {
        Some(last) => stored.filter(|number| *number >= last.number).unwrap_or(last.number.saturating_add(1)),
        None => stored.unwrap_or(0),
    })
}

/// The name of a set's directories on other mounts. It has the set's inode, so that a copy of the data directory does not remove the
/// files of the original.
pub fn outside_name(set: &Path) -> io::Result<String> {
    Ok(format!("{OUTSIDE_PREFIX}{}", set.metadata()?.ino()))
}

/// The targets of a set's links to its WAL and its tablespaces.
pub fn link_targets(set: &Path) -> io::Result<Vec<PathBuf>> {
    let mut links = vec![set.join("pg_wal")];
    match fs::read_dir(set.join("pg_tblspc")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        entries => {
            for entry in entries? {
                links.push(entry?.path());
            }
        }
    }
    Ok(links.iter().flat_map(fs::read_link).collect())
}

/// A set's own directories on other mounts, followed by the set itself.
pub fn parts(set: &Path) -> io::Result<Vec<PathBuf>> {
    let name = outside_name(set)?;
    let mut parts = link_targets(set)?;
    parts.retain(|target| target.ends_with(&name));
    parts.push(set.into());
    Ok(parts)
}

/// Removes a directory of a set if it exists. On another mount, its parent is removed too when it becomes empty.
pub fn remove_part(part: &Path) -> io::Result<()> {
    crate::files::remove_tree(part)?;
    let is_outside =
        part.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(OUTSIDE_PREFIX.as_bytes()));
    if let Some(parent) = part.parent().filter(|_| is_outside) {
        // This fails while the directory has the parts of other sets.
        let _ = fs::remove_dir(parent);
    }
    Ok(())
}

/// The repair that has replaced the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The set has the complete database.
    Reclone,
    /// The set has what pg_rewind was about to overwrite, and a [`Manifest`].
    Rewind,
    /// The set has the partly rewound database, which completes the set of that rewind.
    InterruptedRewind,
    /// The set has single pages.
    Pages,
}

impl Kind {
    /// The suffix of a set's name.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Reclone => "reclone",
            Kind::Rewind => "rewind",
            Kind::InterruptedRewind => "partly-rewound",
            Kind::Pages => "pages",
        }
    }
}

/// What one repair has replaced.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Set {
    /// A later repair has a higher number.
    pub number: u32,
    /// The repair.
    pub kind: Kind,
    /// The set's directory.
    pub path: PathBuf,
}

impl Set {
    /// `None` unless the path has the name of a set.
    pub fn at(path: PathBuf) -> Option<Set> {
        let (number, suffix) = path.file_name()?.to_str()?.split_once('-')?;
        let kinds = [Kind::Reclone, Kind::Rewind, Kind::InterruptedRewind, Kind::Pages];
        Some(Set {
            number: number.parse().ok()?,
            kind: kinds.into_iter().find(|kind| kind.name() == suffix)?,
            path,
        })
    }

    /// The sets of a data directory, oldest first.
    pub fn all(data: &Path) -> io::Result<Vec<Set>> {
        let entries = match fs::read_dir(data.join(DIRECTORY)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        let mut sets: Vec<Set> = entries.iter().filter_map(|entry| Set::at(entry.path())).collect();
        sets.sort();
        Ok(sets)
    }

    /// Names the set of the last repair, without creating it.
    pub fn current(data: &Path, kind: Kind) -> io::Result<Set> {
        let number = last_repair(data)?;
        Ok(Set { number, kind, path: data.join(DIRECTORY).join(format!("{number:04}-{}", kind.name())) })
    }
}

/// How to rebuild the database as it was before a rewind. The WAL from the checkpoint has an image of each page that pg_rewind replaces.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// The record of the last checkpoint before the fork.
    pub checkpoint: Lsn,
    /// Where replay from that checkpoint begins.
    pub redo: Position,
    /// Where the node's WAL diverged.
    pub fork: Lsn,
    /// The end of the node's WAL.
    pub end: Position,
    /// The relation files whose first bytes stayed in the node, with the number of those bytes. The set has the remainder, if any.
    pub shared: Vec<(PathBuf, u64)>,
    /// The relation files in which the rewind has replaced pages. Those pages can have any LSN.
    pub overwritten: Vec<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = include_str!("../../../pg_test/golden/records/manifest.json");
        assert_eq!(MANIFEST.rewritten(content).unwrap(), content);
    }
}
