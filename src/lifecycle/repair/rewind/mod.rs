//! Rewinds this node while the postmaster is between its shutdown and its restart in place.
//!
//! An interrupted pg_rewind leaves files on which a server would start without an error. So pg_rewind never changes files in their
//! usual places:
//!
//! 1. [`self::preparation`] checks that the rewind is possible, and tries to save what the rewind will destroy.
//! 2. The database's files move into a working directory, on which no server starts ([`crate::lifecycle::data_directory`]).
//! 3. pg_rewind runs there ([`self::program`]).
//! 4. If pg_rewind has succeeded, biha corrects the pages that it overlooks, and the files move back. They also move back if pg_rewind
//!    has changed nothing. In any other case the files are unusable, and the node is re-cloned if `biha.autoreclone` is on.
//!    [`super::resume`] continues after an interruption.
//!
//! The next controller learns of the outcome from a file ([`super::result`]).

mod common_wal;
mod lost_hints;
mod page_edits;
mod pg15_control_file;
mod preparation;
mod program;
mod progress;
mod removed_wal;
mod truncated_indexes;

use std::io;
use std::path::Path;

use biha_core::{Position, RepairFailure, Repaired};
use pgrx::PgLogLevel;

use self::page_edits::PageEdits;
use self::preparation::{NotBegun, Prepared};
use self::truncated_indexes::RelationSizes;
use super::disk_error::disk_error;
use super::keeping::{keep_lost_wal, keep_replaced};
use super::pg_rewind_output::{self, Ending, RewindEffect, verdict};
use super::result;
use super::source::follower::Follower;
use crate::files::paths;
use crate::lifecycle::data_directory::{DataDirectory, Stage};
use crate::lifecycle::messages::{report, warn_could_not};
use crate::pg::intercept::source_view;
use crate::pg::{control, xlog};
use crate::settings::guc;
use crate::wal::footprint::Footprint;

/// The rewind has failed after pg_rewind may have changed files. The data directory is a stub now.
pub struct HalfRewound {
    /// What has happened.
    pub why: String,
}

/// Rewinds the database in this process's current directory, whose server must have been shut down cleanly. The source is the neighbor, or
/// the server at the connection string `leader`.
///
/// After `Ok` this server can start, either rewound or unchanged, and the result is stored for that start. Without a result the
/// rewind is tried again, as after an operator's stop that came before the first change.
pub fn run(leader: &str, neighbor: Option<&Follower>) -> Result<(), HalfRewound> {
    let data = match DataDirectory::current() {
        Ok(data) => data,
        Err(error) => {
            result::write(Err(&disk_error("find the data directory", &error)));
            return Ok(());
        }
    };
    let was_inconsistent = control::read().is_some_and(|file| file.in_backup);
    let explained = |mut why: RepairFailure| {
        // The data files may have pages whose WAL only the previous source had, which pg_rewind reports like corrupt WAL.
        if was_inconsistent && !why.transient {
            why.text.push_str(" (the node had not reached a consistent state after its previous repair)");
        }
        why
    };
    let prepared = match preparation::prepare(&data, leader, neighbor) {
        Ok(prepared) => prepared,
        Err(NotBegun::Stopped) => return Ok(()),
        Err(NotBegun::Failed(why)) => {
            result::write(Err(&explained(why)));
            return Ok(());
        }
    };

    let sizes_before = move_files_out(&data, &prepared);
    let ending = match &sizes_before {
        // If pg_rewind could not be watched to its end, it may have changed files since.
        Ok(_) => program::run(&data, &prepared.source, &session_options(&prepared, leader))
            .map_err(|error| HalfRewound { why: format!("could not watch pg_rewind: {error}") })?,
        Err(error) => Ending::not_run(disk_error("move the database's files", error)),
    };

    // What the next start is told about files that pg_rewind has left unchanged.
    let outcome = match verdict(&ending) {
        RewindEffect::Broken(why) => return Err(HalfRewound { why }),
        RewindEffect::Rewound => return complete(&data, &prepared, &ending, sizes_before),
        RewindEffect::NotNeeded => Some(Ok(Repaired::Rewound)),
        RewindEffect::Failed(why) => Some(Err(explained(why))),
        RewindEffect::Stopped => None,
    };
    if let Err(error) = undo(&data, &prepared) {
        return handle_failed_move(&data, &error);
    }
    if let Some(outcome) = outcome {
        result::write(outcome.as_ref().copied());
    }
    Ok(())
}

/// Moves the database's files into the working directory, and returns the sizes of the relations there.
fn move_files_out(data: &DataDirectory, prepared: &Prepared) -> io::Result<RelationSizes> {
    data.move_out(|name| prepared.common_wal.is_older(name))?;
    let work = data.at(Stage::Rewinding);
    prepared.common_wal.keep(&work, data.path())?;
    RelationSizes::read(&work)
}

/// The settings of pg_rewind's session on the source. The rate is limited only on the leader, because a neighbor is at this site.
fn session_options(prepared: &Prepared, leader: &str) -> String {
    let wal_from = source_view::wal_from(prepared.common_wal.first_copied, xlog::segment_size());
    let mut options = vec![program::WITHOUT_JIT.to_owned(), wal_from];
    if let Some(rate) = guc::rewind_max_rate()
        && prepared.source == leader
    {
        options.push(source_view::max_rate(rate));
    }
    options.join(" ")
}

/// Makes the files usable that pg_rewind has changed successfully.
fn complete(
    data: &DataDirectory,
    prepared: &Prepared,
    ending: &Ending,
    sizes_before: io::Result<RelationSizes>,
) -> Result<(), HalfRewound> {
    if let Some(actual_fork) = pg_rewind_output::fork(&ending.log) {
        compare_forks(prepared, actual_fork)?;
    }
    let work = data.at(Stage::Rewinding);
    if let Err(error) = sizes_before.and_then(|sizes| correct_pages(&work, &sizes, prepared)) {
        let why = format!("could not correct the pages that pg_rewind overlooks: {error}");
        return Err(HalfRewound { why });
    }
    // This also stores the result.
    match data.finish_rewind(result::REWOUND) {
        Ok(()) => Ok(()),
        Err(error) => handle_failed_move(data, &error),
    }
}

/// The source's history can change between the preparation and the rewind. With an earlier fork, pg_rewind has discarded WAL that was
/// neither listed nor kept, so the verification must compare all data.
fn compare_forks(prepared: &Prepared, actual: Position) -> Result<(), HalfRewound> {
    if prepared.fork.is_none_or(|expected| actual.lsn < expected.lsn) {
        let reason = "the source's history changed before the rewind".to_owned();
        if let Err(error) = Footprint::record_unknown(actual.lsn, reason) {
            return Err(HalfRewound {
                why: format!("could not write file \"{}\": {error}", paths::UNVERIFIED),
            });
        }
    }
    if let Some(text) = prepared.kept_wal.as_ref().and_then(|kept| kept.gap(actual)) {
        report(PgLogLevel::WARNING, text, None);
    }
    Ok(())
}

/// Removes the traces of the discarded WAL from pages that this WAL does not mention.
fn correct_pages(work: &Path, sizes_before: &RelationSizes, prepared: &Prepared) -> io::Result<()> {
    let mut edits = PageEdits::new(prepared.replaced.as_ref())?;
    sizes_before.reset_truncated_indexes(&mut edits)?;
    prepared.hints.clear(work, &mut edits)?;
    edits.finish()
}

/// Moves the files back that pg_rewind has not changed. Nothing was discarded, so the copies from the preparation are removed.
fn undo(data: &DataDirectory, prepared: &Prepared) -> io::Result<()> {
    keep_lost_wal::remove_unneeded(prepared.kept_wal.as_ref());
    data.undo_rewind()?;
    keep_replaced::remove_unneeded(prepared.replaced.as_ref());
    Ok(())
}

/// Once the working directory has been marked as finished, the next start can complete the move. Before that, nothing shows that its
/// files are usable.
fn handle_failed_move(data: &DataDirectory, error: &io::Error) -> Result<(), HalfRewound> {
    if data.has(Stage::Rewinding) {
        return Err(HalfRewound { why: format!("could not move the database's files back: {error}") });
    }
    warn_could_not("move the database's files back, which the next start will do", error);
    Ok(())
}
