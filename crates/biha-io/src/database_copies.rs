//! The record of the databases that replay has copied before a base backup or a rewind became consistent. The server writes the record,
//! and bihactl reads it after a recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use biha_pgdata::paths;
use serde::{Deserialize, Serialize};

/// All numbers are OIDs of databases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseCopies {
    /// The copies of each template.
    pub of_template: BTreeMap<u32, BTreeSet<u32>>,
    /// The databases that may have been copied from files that were newer than the WAL record.
    pub wrong: BTreeSet<u32>,
}

impl DatabaseCopies {
    /// Reads the record of a data directory. Without a file, the record is empty.
    pub fn load(data: &Path) -> io::Result<DatabaseCopies> {
        match fs::read(data.join(paths::DATABASE_COPIES)) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(DatabaseCopies::default()),
            Err(error) => Err(error),
        }
    }

    /// Stores the record durably.
    pub fn save(&self, data: &Path) -> io::Result<()> {
        crate::durable_write(&data.join(paths::DATABASE_COPIES), &serde_json::to_vec(self)?)
    }

    /// Removes the file, if it exists.
    pub fn remove(data: &Path) -> io::Result<()> {
        match fs::remove_file(data.join(paths::DATABASE_COPIES)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Describes the wrong copies, in a sentence without its full stop.
    pub fn damage(&self) -> Option<String> {
        let numbers: Vec<String> = self.wrong.iter().map(u32::to_string).collect();
        let subject = match numbers.as_slice() {
            [] => return None,
            [number] => format!("the database with OID {number} may have wrong data, because it was"),
            _ => format!(
                "the databases with OIDs {} may have wrong data, because they were",
                numbers.join(", ")
            ),
        };
        Some(format!(
            "{subject} moved to another tablespace, or created from a template that has changed, before the end of the base backup or rewind"
        ))
    }
}
