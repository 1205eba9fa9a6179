//! Keeps the content of unlogged relations while a server that was shut down as a primary runs as a standby.
//!
//! Recovery removes all forks of such a relation except the initialization fork, and at its end copies that fork to the main fork
//! (reinit.c). The content is still valid if no WAL has followed the shutdown checkpoint.
//!
//! 1. [`UnloggedFiles::keep`] gives each file a second name, in a subdirectory of its database's directory.
//! 2. Before the promotion, [`UnloggedFiles::put_back`] restores the first names. It hides the initialization forks, so that
//!    PostgreSQL copies none.
//! 3. After the promotion, [`UnloggedFiles::release`] returns those forks, and removes the second names.
//!
//! Each function can be repeated after an interruption. Base backups and pg_rewind skip names that begin with `pgsql_tmp`.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use biha_core::Position;
use biha_pgdata::{paths, tablespaces};
use serde::{Deserialize, Serialize};

use crate::files;
use crate::record::{Class, Record};

/// The name of the subdirectories.
const KEPT: &str = "pgsql_tmp.unlogged";
const INIT_SUFFIX: &str = "_init";

/// The shutdown at which the files were kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shutdown {
    /// Where the checkpoint record begins.
    pub checkpoint: Position,
    /// Whether the pages have checksums. pg_checksums skips the kept files.
    pub has_checksums: bool,
}

/// A data directory.
pub struct UnloggedFiles<'a> {
    /// Its path.
    pub data: &'a Path,
    /// The name of this version's directory in a tablespace, or the beginning of that name.
    pub version_directory: &'a str,
}

impl UnloggedFiles<'_> {
    fn record(&self) -> Record<Option<Shutdown>> {
        Record::json(paths::UNLOGGED, Class::Cache).within(self.data)
    }

    /// Whether any file may have a second name.
    pub fn are_kept(&self) -> bool {
        self.record().exists()
    }

    /// The shutdown whose files are all kept.
    pub fn shutdown(&self) -> io::Result<Option<Shutdown>> {
        Ok(self.record().read()?.flatten())
    }

    /// Whether the server has an unlogged relation.
    pub fn exist(&self) -> io::Result<bool> {
        for database in self.databases()? {
            if !unlogged_files(&database)?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// To be called while the server is shut down.
    pub fn keep(&self, shutdown: Shutdown) -> io::Result<()> {
        self.release()?;
        let mut has_any = false;
        for database in self.databases()? {
            let mut names = unlogged_files(&database)?;
            names.retain(|name| !is_init_fork(name));
            if names.is_empty() {
                continue;
            }
            if !std::mem::replace(&mut has_any, true) {
                self.record().store(&None)?;
            }
            let kept = database.join(KEPT);
            files::create_private_directory(&kept)?;
            names.iter().try_for_each(|name| files::link_or_copy(&database.join(name), &kept.join(name)))?;
            files::sync_directory(&kept)?;
            files::sync_directory(&database)?;
        }
        if has_any { self.record().store(&Some(shutdown)) } else { Ok(()) }
    }

    /// To be called in recovery, when no further WAL can arrive.
    pub fn put_back(&self) -> io::Result<()> {
        self.for_each_kept(|database, kept, names| {
            for name in names.iter().filter(|name| !is_init_fork(name)) {
                let init = format!("{}{INIT_SUFFIX}", number(name));
                if database.join(&init).try_exists()? {
                    files::move_over(&database.join(&init), &kept.join(&init))?;
                }
                files::remove_file(&database.join(name))?;
                files::link_or_copy(&kept.join(name), &database.join(name))?;
            }
            files::sync_directory(kept)
        })
    }

    /// Undoes [`put_back`](Self::put_back). To be called unless the server has been shut down as a primary, or has been promoted.
    pub fn withdraw(&self) -> io::Result<()> {
        self.for_each_kept(|database, kept, names| {
            for name in names {
                if is_init_fork(name) {
                    files::move_over(&kept.join(name), &database.join(name))?;
                } else if names.contains(&format!("{}{INIT_SUFFIX}", number(name))) {
                    files::remove_file(&database.join(name))?;
                }
            }
            Ok(())
        })
    }

    /// Removes the second names.
    pub fn release(&self) -> io::Result<()> {
        if !self.are_kept() {
            return Ok(());
        }
        self.record().store(&None)?;
        self.for_each_kept(|database, kept, names| {
            for name in names.iter().filter(|name| is_init_fork(name)) {
                files::move_over(&kept.join(name), &database.join(name))?;
            }
            files::sync_directory(database)?;
            files::remove_tree(kept)
        })?;
        self.record().remove()
    }

    /// Calls `change` with each database's directory that has kept files, its subdirectory and the names in it.
    fn for_each_kept(
        &self,
        change: impl Fn(&Path, &Path, &BTreeSet<String>) -> io::Result<()>,
    ) -> io::Result<()> {
        if !self.are_kept() {
            return Ok(());
        }
        for database in self.databases()? {
            let kept = database.join(KEPT);
            if kept.try_exists()? {
                change(&database, &kept, &names_in(&kept)?)?;
                files::sync_directory(&database)?;
            }
        }
        Ok(())
    }

    fn databases(&self) -> io::Result<Vec<PathBuf>> {
        let mut places = vec![self.data.join("base")];
        for link in tablespaces::list(self.data)? {
            let own = names_in(&link)?.into_iter().filter(|name| name.starts_with(self.version_directory));
            places.extend(own.map(|name| link.join(name)));
        }
        let mut found = Vec::new();
        for tablespace in places {
            let names = names_in(&tablespace)?.into_iter().filter(|name| number(name) == name);
            found.extend(names.map(|name| tablespace.join(name)));
        }
        Ok(found)
    }
}

fn names_in(directory: &Path) -> io::Result<BTreeSet<String>> {
    Ok(files::entries(directory)?.into_iter().filter_map(|name| name.into_string().ok()).collect())
}

/// The names of all forks and segments of the unlogged relations in a database's directory.
fn unlogged_files(database: &Path) -> io::Result<BTreeSet<String>> {
    let mut names = names_in(database)?;
    let unlogged: BTreeSet<String> =
        names.iter().filter(|name| is_init_fork(name)).map(|name| number(name).to_owned()).collect();
    names.retain(|name| unlogged.contains(number(name)));
    Ok(names)
}

/// The number with which the name of a relation's file begins.
fn number(name: &str) -> &str {
    name.split(|character: char| !character.is_ascii_digit()).next().unwrap_or_default()
}

fn is_init_fork(name: &str) -> bool {
    name.strip_suffix(INIT_SUFFIX).is_some_and(|rest| !rest.is_empty() && number(rest) == rest)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use biha_core::Lsn;

    use super::*;

    const SHUTDOWN: Shutdown =
        Shutdown { checkpoint: Position { timeline: 2, lsn: Lsn(40) }, has_checksums: true };
    const DATABASES: [&str; 2] = ["base/5", "pg_tblspc/9/PG_15/5"];
    const CONTENT: [&str; 3] = ["12", "12.1", "12_vm"];
    const OTHERS: [&str; 4] = ["12_init", "120", "PG_VERSION", "t3_12"];

    /// A stopped server whose files contain their own names.
    fn server() -> io::Result<tempfile::TempDir> {
        let data = tempfile::tempdir()?;
        fs::create_dir(data.path().join("global"))?;
        for database in DATABASES.map(|name| data.path().join(name)) {
            fs::create_dir_all(&database)?;
            CONTENT.iter().chain(&OTHERS).try_for_each(|name| fs::write(database.join(name), name))?;
        }
        Ok(data)
    }

    fn start_recovery(data: &Path) -> io::Result<()> {
        for database in DATABASES {
            CONTENT.iter().try_for_each(|name| files::remove_file(&data.join(database).join(name)))?;
        }
        Ok(())
    }

    fn assert_files(data: &Path, expected: &[&[&str]]) -> io::Result<()> {
        for database in DATABASES.map(|name| data.join(name)) {
            let names = names_in(&database)?;
            assert_eq!(names, expected.concat().into_iter().map(str::to_owned).collect());
            for name in names.iter().filter(|name| *name != KEPT) {
                assert_eq!(fs::read_to_string(database.join(name))?, *name);
            }
        }
        Ok(())
    }

    #[test]
    fn the_content_returns_after_repeated_starts_and_failed_promotions() -> io::Result<()> {
        let data = server()?;
        let unlogged = UnloggedFiles { data: data.path(), version_directory: "PG_15" };
        assert!(unlogged.exist()?);
        unlogged.keep(SHUTDOWN)?;
        unlogged.keep(SHUTDOWN)?;
        start_recovery(data.path())?;
        unlogged.put_back()?;
        unlogged.withdraw()?;
        assert_files(data.path(), &[&OTHERS, &[KEPT]])?;
        assert_eq!(unlogged.shutdown()?, Some(SHUTDOWN));

        unlogged.put_back()?;
        unlogged.put_back()?;
        assert_files(data.path(), &[&CONTENT, &OTHERS[1..], &[KEPT]])?;
        unlogged.release()?;
        assert!(!unlogged.are_kept());
        assert_files(data.path(), &[&CONTENT, &OTHERS])
    }

    #[test]
    fn released_content_does_not_return() -> io::Result<()> {
        let data = server()?;
        let unlogged = UnloggedFiles { data: data.path(), version_directory: "PG_15" };
        unlogged.keep(SHUTDOWN)?;
        start_recovery(data.path())?;
        unlogged.release()?;
        unlogged.put_back()?;
        assert_eq!(unlogged.shutdown()?, None);
        assert_files(data.path(), &[&OTHERS])
    }

    #[test]
    fn nothing_is_written_without_unlogged_relations() -> io::Result<()> {
        let data = server()?;
        DATABASES.iter().try_for_each(|name| fs::remove_file(data.path().join(name).join("12_init")))?;
        let unlogged = UnloggedFiles { data: data.path(), version_directory: "PG_15" };
        unlogged.keep(SHUTDOWN)?;
        assert!(!unlogged.exist()? && !unlogged.are_kept());
        assert_files(data.path(), &[&CONTENT, &OTHERS[1..]])
    }
}
