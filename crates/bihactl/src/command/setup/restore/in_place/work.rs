//! The working directories of a restore in place, and its journal.

use std::fs::{DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use biha_core::{InPlaceRestore, Timeline};
use biha_io::record::{Class, Record};
use biha_pgdata::{paths, tablespaces};
use serde::{Deserialize, Serialize};

use crate::host::datadir::{self, DataDir};
use crate::host::tools::Tools;
use crate::local_server::{LocalServer, control};
use crate::node_files::NodeFiles;
use crate::ops::setup::options::Recovery;
use crate::outcome::{Advice, refused};
use crate::steps::restore_mark::Mark;
use crate::wal::target::Target;
use crate::{files, hint, report, ui};

const JOURNAL: Record<Journal> = Record::json(paths::RESTORE_JOURNAL, Class::Evidence);

/// The last restore in place on this node. It stays afterwards, so that a repetition of the command discards nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    command: String,
    target: Option<Target>,
    target_timeline: Option<Timeline>,
    /// Set before the leader is asked to install the copy.
    pub restore: Option<InPlaceRestore>,
    pub is_finished: bool,
}

impl Journal {
    pub fn new(recovery: &Recovery) -> Journal {
        Journal {
            command: recovery.backup.from_backup.clone().unwrap_or_default().expose().to_owned(),
            target: recovery.target(),
            target_timeline: recovery.target_timeline,
            restore: None,
            is_finished: false,
        }
    }

    pub fn is_for(&self, recovery: &Recovery) -> bool {
        let other = Journal::new(recovery);
        (&self.command, &self.target, self.target_timeline)
            == (&other.command, &other.target, other.target_timeline)
    }
}

/// A node's data directory, in which no other restore or upgrade runs.
pub struct Work {
    pub pgdata: PathBuf,
    _lock: File,
}

impl Work {
    pub fn lock(pgdata: &Path) -> Result<Work> {
        let pgdata = std::path::absolute(pgdata)?;
        if NodeFiles::read(&pgdata).is_none() {
            return Err(refused(format!(
                "\"{}\" is not the data directory of a biha node",
                pgdata.display()
            ))
            .hint("With --in-place, -D names the leader's data directory."));
        }
        let lock = File::open(pgdata.join(paths::DIR)).context("could not open directory pg_biha")?;
        // Some network file systems cannot lock a directory.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(refused("another restore in place, or an upgrade, is running for this node"));
        }
        Ok(Work { pgdata, _lock: lock })
    }

    pub fn node_files(&self) -> Result<NodeFiles> {
        NodeFiles::read(&self.pgdata).context("could not read the node's files in pg_biha")
    }

    /// The copy's data directory. The backup's command can put tablespaces beside it.
    pub fn copy(&self) -> PathBuf {
        self.pgdata.join(paths::RESTORE_COPY)
    }

    pub fn journal_file(&self) -> PathBuf {
        self.pgdata.join(paths::RESTORE_JOURNAL)
    }

    pub fn read_journal(&self) -> Result<Option<Journal>> {
        JOURNAL.within(&self.pgdata).read().map_err(|unreadable| {
            refused(unreadable.to_string())
                .hint("Check whether the last restore in place has taken effect, and remove the file.")
        })
    }

    pub fn write_journal(&self, journal: &Journal) -> Result<()> {
        let stored = JOURNAL.within(&self.pgdata).store(journal);
        stored.with_context(|| format!("could not write \"{}\"", self.journal_file().display()))
    }

    /// From now on the server does not install the copy.
    pub fn begin(&self, journal: &Journal) -> Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(self.pgdata.join(paths::RESTORE_WORK))?;
        files::remove_file(&self.copy().join(paths::RESTORE_READY_NAME))?;
        files::remove_file(&self.pgdata.join(paths::RESTORE_FAILURE))?;
        self.write_journal(journal)
    }

    /// Whether an earlier run of this restore has left a copy with which this run can continue.
    pub fn has_usable_copy(&self, recovery: &Recovery, tools: &Tools, term: Timeline) -> Result<bool> {
        let Some(journal) = self.read_journal()?.filter(|journal| journal.is_for(recovery)) else {
            return Ok(false);
        };
        let Ok(Some(mark)) = Mark::read(&self.copy()) else { return Ok(false) };
        if mark.command != journal.command || !self.copy().join("pg_wal").is_dir() {
            return Ok(false);
        }
        let is_recovered = mark.begun && !DataDir::probe(&self.copy())?.recovery;
        // Elections may have used the number of the copy's timeline since.
        Ok(!is_recovered || tools.control_data(&self.copy())?.timeline()? > term)
    }

    /// The working directories on all file systems of the database, as far as they exist.
    fn directories(&self) -> Vec<PathBuf> {
        let places = [self.pgdata.join("pg_wal")].into_iter().chain(tablespaces::readable(&self.pgdata));
        let mut all = Vec::from_iter(places.map(|place| place.join(paths::RESTORE_WORK_NAME)));
        // An undo also uses the location of a tablespace that the cluster no longer has.
        for target in tablespaces::readable(&self.copy()).flat_map(std::fs::read_link) {
            if target.ends_with(paths::RESTORE_WORK_NAME) && !all.contains(&target) {
                all.push(target);
            }
        }
        all.insert(0, self.pgdata.join(paths::RESTORE_WORK));
        all.retain(|directory| directory.exists());
        all
    }

    /// Removes the copy and the journal.
    pub fn clear(&self, node: &LocalServer) -> Result<()> {
        let pgdata = self.copy();
        if datadir::running(&pgdata)?.is_some_and(|server| server.is_private()) {
            let config_file = pgdata.join("postgresql.conf");
            control::stop(&LocalServer { tools: node.tools.clone(), pgdata, config_file }, "immediate")?;
        }
        // Without its mark, a partly removed copy is not resumed.
        files::remove_file(&self.copy().join(paths::RESTORE_MARK))?;
        self.directories().iter().try_for_each(|directory| files::empty(directory, true))
    }

    /// Says how to free the space of a copy that stays after a failure.
    pub fn note_copy(&self) {
        if self.copy().exists() {
            report::record_change();
            ui::note(&format!(
                "the cluster's data is unchanged. To free the space of the copy: {}",
                hint::program("rm").words("-r").args(self.directories())
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = include_str!("../../../../../../../pg_test/golden/records/restore_journal.json");
        assert_eq!(JOURNAL.rewritten(content).unwrap(), content);
    }
}
