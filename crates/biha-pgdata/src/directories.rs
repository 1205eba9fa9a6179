//! The directories that PostgreSQL has in a data directory (`subdirs` in initdb.c), and their properties.

use crate::table::TABLE;

/// The directory is often empty, so clean-up jobs remove it, and an empty one can replace it.
pub const OFTEN_EMPTY: u8 = 1;
/// A base backup does not read the directory's content (`excludeDirContents` in basebackup.c). That of pg_wal is streamed.
pub const NOT_IN_BACKUP: u8 = 1 << 1;
/// The files in the directory have the state of transactions. A rewind keeps a copy of them.
pub const TRANSACTION_STATE: u8 = 1 << 2;

/// All directories, relative to the data directory, with parents before their children.
pub fn all() -> impl Iterator<Item = &'static str> {
    TABLE.iter().filter(|entry| entry.directory.is_some()).map(|entry| entry.path)
}

/// The directories that are directly in the data directory.
pub fn top_level() -> impl Iterator<Item = &'static str> {
    all().filter(|path| !path.contains('/'))
}

/// The directories that have this property.
pub fn with(property: u8) -> impl Iterator<Item = &'static str> {
    TABLE
        .iter()
        .filter(move |entry| entry.directory.is_some_and(|all| all & property != 0))
        .map(|entry| entry.path)
}
