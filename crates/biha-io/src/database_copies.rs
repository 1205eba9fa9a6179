//! The record of the databases that replay has copied before a base backup or a rewind became consistent. The server writes the record,
//! and bihactl reads it after a recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use biha_core::Lsn;
use biha_pgdata::paths;
use serde::{Deserialize, Serialize};

use crate::record::{Class, Record};

const RECORD: Record<DatabaseCopies> = Record::json(paths::DATABASE_COPIES, Class::Evidence);

/// A copy of a database's directory. The databases are named by their OIDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DatabaseCopy {
    /// The source.
    pub template: u32,
    /// The destination, which is the source itself if the database is moved.
    pub database: u32,
    /// The end of the WAL record.
    pub end: Lsn,
}

/// What is known about the copies whose source may be newer than their WAL record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseCopies {
    /// The copies that were made before the point of consistency, and are right unless their template changes before that point.
    pub provisional: BTreeSet<DatabaseCopy>,
    /// The templates that have changed since a copy that ends at this position. A repetition of such a copy is wrong.
    pub changed_templates: BTreeMap<u32, Lsn>,
    /// The databases that may have been copied from files that were newer than the WAL record.
    pub wrong: BTreeSet<u32>,
}

impl DatabaseCopies {
    /// Notes a copy that replay is about to make.
    pub fn note_copy(&mut self, copy: DatabaseCopy, is_consistent: bool) {
        let is_repeated_too_late =
            self.changed_templates.get(&copy.template).is_some_and(|end| copy.end <= *end);
        // A move removes its source before it logs the removal, so the point of consistency can lie in between.
        let is_early_move = !is_consistent && copy.database == copy.template;
        if is_repeated_too_late || is_early_move || self.wrong.contains(&copy.template) {
            self.wrong.insert(copy.database);
        } else if !is_consistent {
            self.provisional.insert(copy);
        }
    }

    /// Notes a change of a database before the point of consistency. After a crash, replay also repeats changes that precede a copy.
    pub fn note_change(&mut self, database: u32, position: Lsn) {
        let is_outdated = |copy: &DatabaseCopy| copy.template == database && copy.end < position;
        let mut found: Vec<DatabaseCopy> = self.provisional.extract_if(.., is_outdated).collect();
        while let Some(wrong) = found.pop() {
            self.wrong.insert(wrong.database);
            found.extend(self.provisional.extract_if(.., |copy| copy.template == wrong.database));
        }
    }

    /// Notes the removal of a database, whose content no longer matters.
    pub fn note_removal(&mut self, database: u32, position: Lsn) {
        self.provisional.retain(|copy| copy.database != database || copy.end > position);
    }

    /// Reads the record of a data directory. Without a file, the record is empty.
    pub fn load(data: &Path) -> io::Result<DatabaseCopies> {
        let stored = RECORD.within(data).read().map_err(|unreadable| unreadable.cause)?;
        Ok(stored.unwrap_or_default())
    }

    /// Stores the record durably. An empty record needs no file.
    pub fn save(&self, data: &Path) -> io::Result<()> {
        if *self == DatabaseCopies::default() {
            return DatabaseCopies::remove(data);
        }
        RECORD.within(data).store(self)
    }

    /// Removes the file, if it exists.
    pub fn remove(data: &Path) -> io::Result<()> {
        RECORD.within(data).remove()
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The copies, each as template, database and end, before the point of consistency.
    fn copied(copies: &[(u32, u32, u64)]) -> DatabaseCopies {
        let mut record = DatabaseCopies::default();
        for &(template, database, end) in copies {
            record.note_copy(DatabaseCopy { template, database, end: Lsn(end) }, false);
        }
        record
    }

    #[test]
    fn only_a_later_change_of_the_template_spoils_a_copy() {
        let mut record = copied(&[(1, 2, 100), (1, 3, 300)]);
        record.note_change(1, Lsn(50));
        record.note_change(2, Lsn(400));
        assert_eq!(record.damage(), None);
        record.note_change(1, Lsn(200));
        assert_eq!(record.wrong, [2].into());
    }

    #[test]
    fn a_removed_copy_is_no_damage_unless_it_was_made_again() {
        let mut record = copied(&[(1, 2, 100), (1, 3, 110), (1, 3, 300)]);
        record.note_removal(2, Lsn(200));
        record.note_removal(3, Lsn(200));
        record.note_change(1, Lsn(400));
        assert_eq!(record.wrong, [3].into());
    }

    #[test]
    fn the_copies_of_a_wrong_copy_are_wrong() {
        let mut record = copied(&[(1, 2, 100), (2, 3, 200), (3, 4, 300), (8, 9, 310)]);
        record.note_change(1, Lsn(400));
        record.note_copy(DatabaseCopy { template: 4, database: 5, end: Lsn(500) }, true);
        assert_eq!(record.wrong, [2, 3, 4, 5].into());
    }

    #[test]
    fn a_move_is_wrong_only_before_the_point_of_consistency() {
        assert_eq!(copied(&[(2, 2, 100)]).wrong, [2].into());
        let mut record = DatabaseCopies::default();
        record.note_copy(DatabaseCopy { template: 2, database: 2, end: Lsn(100) }, true);
        assert_eq!(record, DatabaseCopies::default());
    }

    #[test]
    fn a_copy_from_a_changed_template_must_not_be_repeated() {
        let mut record =
            DatabaseCopies { changed_templates: [(1, Lsn(100))].into(), ..DatabaseCopies::default() };
        record.note_copy(DatabaseCopy { template: 1, database: 3, end: Lsn(300) }, true);
        record.note_copy(DatabaseCopy { template: 1, database: 2, end: Lsn(100) }, true);
        assert_eq!(record.wrong, [2].into());
    }

    #[test]
    fn the_record_has_its_released_format() {
        let content = include_str!("../../../pg_test/golden/records/biha_database_copies.json");
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
    }
}
