//! Compares a standby with its archive.

use anyhow::{Context, Result};
use biha_core::wal::history;
use biha_core::{Lsn, Position, Timeline, history_file_name};
use biha_io::archive_command::NO_SEGMENT;

use super::Standby;
use crate::interrupt;
use crate::wal::archive::Archive;
use crate::wal::records::single_timeline;
use crate::wal::timeline::{HistoryFiles, LOST_SITES_TIMELINES, witnesses};

/// Why a standby cannot replay the archive to its end.
#[derive(Debug)]
pub enum ArchiveFault {
    Absent,
    Unreadable(String),
    /// The archive's newest timeline does not continue the standby's WAL.
    Diverged(Timeline),
    /// The archive lacks this file.
    Gap(String),
}

impl ArchiveFault {
    pub fn describe(&self) -> String {
        match self {
            ArchiveFault::Absent => "the standby has no restore_command".to_owned(),
            ArchiveFault::Unreadable(cause) => format!("the archive cannot be read: {cause}"),
            ArchiveFault::Diverged(timeline) => {
                format!("the standby has WAL that the archive's timeline {timeline} lacks")
            }
            ArchiveFault::Gap(file) => format!("the archive lacks {file}, but has later files"),
        }
    }
}

impl Standby {
    pub(super) fn archive(&mut self) -> Result<Option<Archive>> {
        let command = Some(self.setting("restore_command")?).filter(|command| !command.is_empty());
        command.map(|command| Archive::new(&command, &self.dir.path, NO_SEGMENT)).transpose()
    }

    /// The highest timeline of the standby and of the archive, or `None` if the archive does not answer. The search can take a minute.
    pub fn highest_timeline(&mut self) -> Result<Option<Timeline>> {
        let own = self.server.control_data()?.timeline()?;
        let Some(archive) = self.archive()? else { return Ok(Some(own)) };
        let found = HistoryFiles::search(own, |names| archive.read_first(names));
        interrupt::check()?;
        Ok(found.ok().map(|later| later.highest().unwrap_or(own)))
    }

    /// Whether the archive lacks the timelines that a planned and a forced promotion would open after `own`.
    pub fn has_no_successor(&mut self, own: Timeline) -> Result<bool> {
        let Some(archive) = self.archive()? else { return Ok(true) };
        let names = [own + 1, own + LOST_SITES_TIMELINES + 1].map(history_file_name);
        Ok(archive.find(&names).is_ok_and(|found| found.is_none()))
    }

    /// A position that the standby can reach with the archive's WAL.
    pub fn end_of_archive(&mut self, replayed: Lsn) -> Result<Result<Lsn, ArchiveFault>> {
        let own = self.position(replayed)?;
        let Some(archive) = self.archive()? else { return Ok(Err(ArchiveFault::Absent)) };
        let found = self.search(&archive, own);
        interrupt::check()?;
        Ok(found.unwrap_or_else(|error| Err(ArchiveFault::Unreadable(format!("{error:#}")))))
    }

    fn search(&self, archive: &Archive, own: Position) -> Result<Result<Lsn, ArchiveFault>> {
        archive
            .find(&witnesses(own, self.size))?
            .context("restore_command supplies none of the WAL files that the standby has replayed last")?;
        let newest = HistoryFiles::search(own.timeline, |names| archive.read_first(names))?.branches().pop();
        if let Some(branch) = newest.as_ref().filter(|branch| !branch.contains(own)) {
            return Ok(Err(ArchiveFault::Diverged(branch.number())));
        }
        let chain = newest.map_or(single_timeline(own.timeline).to_vec(), |branch| branch.history().to_vec());
        // An incomplete record may fill the rest of the present segment, so only a later segment is a goal. The latest file comes first.
        let later = Vec::from_iter(history::later_segments(&chain, own.lsn, self.size).into_iter().rev());
        let Some(number) = archive.find(&later)?.and_then(|name| self.size.number_of(name)) else {
            return Ok(Ok(own.lsn));
        };
        let next = Vec::from_iter(history::file_of(&chain, self.size.following(own.lsn), self.size));
        Ok(match archive.find(&next)? {
            Some(_) => Ok(Lsn(self.size.start(number).0 + 1)),
            None => Err(ArchiveFault::Gap(next.concat())),
        })
    }
}
