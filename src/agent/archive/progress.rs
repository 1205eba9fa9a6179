//! How far the archive is known to be complete, kept in a file so that a node still knows it after a restart.
//!
//! PostgreSQL marks every file that a follower receives as archived. Without this record, a node that is elected after a
//! restart could not tell which of those files the former leader has really archived.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

pub use biha_io::ArchiveProgress as Progress;
use pgrx::warning;

use crate::board::leader_wal::Told;
use crate::files::paths::ARCHIVE_PROGRESS as FILE;

/// The report that a leader has sent.
pub fn reported(told: &Told) -> Option<Progress> {
    let (history, segment) = told.wal.archived?;
    Some(Progress { leader: told.leader, term: told.term.0, history, segment })
}

/// The newest report that this node has made or received.
pub struct ProgressFile(Option<Progress>);

impl ProgressFile {
    pub fn load() -> Self {
        ProgressFile(Progress::read(Path::new(".")))
    }

    pub fn get(&self) -> Option<Progress> {
        self.0
    }

    /// Replaces the report. `None` removes it.
    pub fn set(&mut self, progress: Option<Progress>) {
        if std::mem::replace(&mut self.0, progress) == progress {
            return;
        }
        if let Err(error) = progress.map_or_else(|| Progress::RECORD.remove(), write) {
            warning!("could not update file \"{FILE}\": {error}");
        }
    }
}

/// Only the first write is flushed, because an election must not wait for the disk. A power failure can bring back an
/// older report, which only causes files to be archived a second time.
fn write(progress: Progress) -> io::Result<()> {
    match File::options().write(true).open(FILE) {
        Ok(file) => file.write_all_at(progress.text().as_bytes(), 0),
        Err(error) if error.kind() == ErrorKind::NotFound => Progress::RECORD.store(&progress),
        Err(error) => Err(error),
    }
}
