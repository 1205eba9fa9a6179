//! The directories that PostgreSQL has in a data directory (`subdirs` in initdb.c), and their properties.

use crate::table::TABLE;
pub use crate::table::{NOT_IN_BACKUP, OFTEN_EMPTY, TRANSACTION_STATE};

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
