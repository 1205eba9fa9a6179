//! How far the archive is known to be complete, kept in a file so that a node still knows it after a restart.
//!
//! PostgreSQL marks every file that a follower receives as archived. Without this record, a node that is elected after a
//! restart could not tell which of those files the former leader has really archived.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

use biha_core::{NodeId, Timeline};
use pgrx::warning;

use crate::board::leader_wal::Told;
use crate::files::{self, paths::ARCHIVE_PROGRESS as FILE};

/// A leader's report on the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub leader: NodeId,
    /// The timeline that this leader has opened.
    pub term: Timeline,
    /// The archive has all history files up to that of this timeline.
    pub history: Timeline,
    /// The archive has all segments up to this number.
    pub segment: u64,
}

impl Progress {
    pub fn of(told: &Told) -> Option<Progress> {
        let (history, segment) = told.wal.archived?;
        Some(Progress { leader: told.leader, term: told.term.0, history, segment })
    }

    /// The text always has the same length, so that it can be overwritten in place.
    fn text(self) -> String {
        format!("{:08X} {:08X} {:08X} {:016X}\n", self.leader.0, self.term, self.history, self.segment)
    }

    fn parse(text: &str) -> Option<Progress> {
        let mut fields = text.split_whitespace();
        let mut next = || u32::from_str_radix(fields.next()?, 16).ok();
        let (leader, term, history) = (NodeId(next()?), next()?, next()?);
        Some(Progress { leader, term, history, segment: u64::from_str_radix(fields.next()?, 16).ok()? })
    }
}

/// The newest report that this node has made or received.
pub struct ProgressFile(Option<Progress>);

impl ProgressFile {
    pub fn load() -> Self {
        ProgressFile(fs::read_to_string(FILE).ok().and_then(|text| Progress::parse(&text)))
    }

    pub fn get(&self) -> Option<Progress> {
        self.0
    }

    /// Replaces the report. `None` removes it.
    pub fn set(&mut self, progress: Option<Progress>) {
        if std::mem::replace(&mut self.0, progress) == progress {
            return;
        }
        if let Err(error) = progress.map_or_else(|| files::remove(Path::new(FILE)), write) {
            warning!("could not update file \"{FILE}\": {error}");
        }
    }
}

/// Only the first write is flushed, because an election must not wait for the disk. A power failure can bring back an
/// older report, which only causes files to be archived a second time.
fn write(progress: Progress) -> io::Result<()> {
    match File::options().write(true).open(FILE) {
        Ok(file) => file.write_all_at(progress.text().as_bytes(), 0),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            biha_io::durable_write(FILE.as_ref(), progress.text().as_bytes())
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_read_back_and_a_damaged_one_is_ignored() {
        let progress = Progress { leader: NodeId(3), term: 26, history: 25, segment: 0x1_0000_0002 };
        assert_eq!(progress.text(), "00000003 0000001A 00000019 0000000100000002\n");
        assert_eq!(Progress::parse(&progress.text()), Some(progress));
        for damaged in ["", "\0\0\0\0", "00000003 0000001A 00000019"] {
            assert_eq!(Progress::parse(damaged), None);
        }
    }
}
