//! Removes the history files of newer timelines whose fork this standby has already replayed past.
//!
//! A diverged standby can have received such a file. PostgreSQL would choose that timeline as its target and refuse to start
//! (`InitWalRecovery` in xlogrecovery.c), so the node could never be rewound. The rewind brings the files back.

use std::io;
use std::path::Path;

use biha_core::{HistoryEntry, Position};

use super::BACKUP_LABEL;
use crate::files::{remove_file, sync_directory};
use crate::pg::control;
use crate::wal::{self, history};

/// Returns the names of the removed files.
pub fn remove_histories() -> io::Result<Vec<String>> {
    let is_standby = |file: &control::ControlFile| !file.state.was_primary() && !file.needs_crash_recovery();
    let Some(file) = control::read().filter(|file| is_standby(file) && !Path::new(BACKUP_LABEL).exists())
    else {
        return Ok(Vec::new());
    };
    let replayed = Position { timeline: file.timeline, lsn: file.min_recovery };
    // PostgreSQL takes the last of the consecutive timelines. It reports a file that cannot be read.
    let newer = (file.timeline + 1..).take_while(|timeline| Path::new(&history::path(*timeline)).exists());
    let chains: Vec<_> =
        newer.map(|timeline| (timeline, history::read(timeline).unwrap_or_default())).collect();
    let is_passed =
        |pair: &[HistoryEntry]| pair[0].timeline == replayed.timeline && pair[1].fork < replayed.lsn;
    if !chains.last().is_some_and(|(_, chain)| chain.windows(2).any(is_passed)) {
        return Ok(Vec::new());
    }
    let usable =
        chains.iter().rposition(|(_, chain)| history::contains(chain, replayed)).map_or(0, |last| last + 1);
    // The oldest goes first, so that an interruption cannot make a placeholder the last of the consecutive timelines.
    let mut removed = Vec::new();
    for (timeline, _) in &chains[usable..] {
        remove_file(history::path(*timeline).as_ref())?;
        removed.push(history::file_name(*timeline));
    }
    sync_directory(wal::DIR.as_ref()).map(|()| removed)
}
