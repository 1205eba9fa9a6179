//! Where a block of a relation is: tablespace, database, file and fork, and the paths that belong to them.

use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

pub use biha_health::verification::Locator;
use pgrx::pg_sys;

/// A relation's fork, of which each has files of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum Fork {
    Main,
    /// The free space map.
    FreeSpace,
    /// The visibility map.
    Visibility,
    /// What an unlogged relation begins with after a crash.
    Init,
}

impl Fork {
    /// All of them, in the order of PostgreSQL's `ForkNumber`.
    pub const ALL: [Fork; 4] = [Fork::Main, Fork::FreeSpace, Fork::Visibility, Fork::Init];

    /// PostgreSQL's name of it.
    pub fn name(self) -> &'static str {
        ["main", "fsm", "vm", "init"][self as usize]
    }

    /// The fork of this name.
    pub fn parse(name: &str) -> Option<Fork> {
        Fork::ALL.into_iter().find(|fork| fork.name() == name)
    }

    /// Whether it is a map that PostgreSQL fills again automatically, and that may be empty meanwhile.
    pub fn is_map(self) -> bool {
        matches!(self, Fork::FreeSpace | Fork::Visibility)
    }

    pub(super) fn from_number(number: pg_sys::ForkNumber::Type) -> Option<Fork> {
        Fork::ALL.get(usize::try_from(number).ok()?).copied()
    }

    pub(super) fn number(self) -> pg_sys::ForkNumber::Type {
        self as pg_sys::ForkNumber::Type
    }
}

/// The blocks of a relation's files.
pub trait RelationBlocks {
    fn place(self, fork: Fork, block: u32) -> Place;
}

impl RelationBlocks for Locator {
    fn place(self, fork: Fork, block: u32) -> Place {
        let [tablespace, database, file] = self.0;
        Place { tablespace, database, file, fork, block }
    }
}

/// Where a block is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Place {
    /// Number of the tablespace.
    pub tablespace: u32,
    /// Number of the database; 0 if all share the relation.
    pub database: u32,
    /// The number that names the relation's files.
    pub file: u32,
    pub fork: Fork,
    pub block: u32,
}

impl Place {
    pub fn locator(&self) -> Locator {
        Locator([self.tablespace, self.database, self.file])
    }

    /// The relation's first file, by which PostgreSQL names it in messages, relative to the data directory.
    pub fn relation_path(&self) -> PathBuf {
        let fork = if self.fork == Fork::Main { String::new() } else { format!("_{}", self.fork.name()) };
        database_directory(self.database, self.tablespace).join(format!("{}{fork}", self.file))
    }

    /// The file with this block, relative to the data directory.
    pub fn path(&self) -> PathBuf {
        let mut path = self.relation_path().into_os_string();
        match self.block / pg_sys::RELSEG_SIZE {
            0 => {}
            number => path.push(format!(".{number}")),
        }
        path.into()
    }

    /// A block of the relation that a file belongs to, such as `base/5/16390`. The path may be absolute, and name any of the
    /// relation's segments.
    pub fn in_file(path: &str, block: u32) -> Option<Place> {
        let parts: Vec<&str> = path.split('/').collect();
        let at = parts.iter().rposition(|part| ["base", "global", "pg_tblspc"].contains(part))?;
        let (tablespace, database, name) = match parts[at..] {
            ["global", name] => (pg_sys::GLOBALTABLESPACE_OID.to_u32(), 0, name),
            ["base", database, name] => {
                (pg_sys::DEFAULTTABLESPACE_OID.to_u32(), database.parse().ok()?, name)
            }
            ["pg_tblspc", tablespace, _, database, name] => {
                (tablespace.parse().ok()?, database.parse().ok()?, name)
            }
            _ => return None,
        };
        let (file, fork, _) = parse_name(name)?;
        Some(Place { tablespace, database, file, fork, block })
    }
}

/// The number of a relation's files, the fork and the segment, from a file's name such as `16390_vm.1`.
pub(super) fn parse_name(name: &str) -> Option<(u32, Fork, u32)> {
    let (name, segment) = match name.split_once('.') {
        Some((name, segment)) => (name, segment.parse().ok()?),
        None => (name, 0),
    };
    let (file, fork) = match name.split_once('_') {
        Some((file, fork)) => (file, Fork::parse(fork)?),
        None => (name, Fork::Main),
    };
    Some((file.parse().ok()?, fork, segment))
}

/// The directory of a database in a tablespace, relative to the data directory.
pub fn database_directory(database: u32, tablespace: u32) -> PathBuf {
    // SAFETY: the function returns a new NUL-terminated text, which is copied and then freed here.
    unsafe {
        let text = pg_sys::GetDatabasePath(database.into(), tablespace.into());
        let directory = PathBuf::from(OsStr::from_bytes(CStr::from_ptr(text).to_bytes()));
        pg_sys::pfree(text.cast());
        directory
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_relations_files_have_such_names() {
        assert_eq!(parse_name("16390"), Some((16390, Fork::Main, 0)));
        assert_eq!(parse_name("16390.12"), Some((16390, Fork::Main, 12)));
        assert_eq!(parse_name("16390_vm.1"), Some((16390, Fork::Visibility, 1)));
        for other in ["pg_filenode.map", "PG_VERSION", "t3_16390", "16390_x", "pg_internal.init", "16390.x"] {
            assert_eq!(parse_name(other), None, "{other}");
        }
    }
}
