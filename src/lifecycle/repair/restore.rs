//! Installs the copy that `bihactl restore --in-place` has recovered, between two lives of the leader's postmaster.
//!
//! One rename decides. Before that rename any failure leaves the old database, with which the node is elected again. After it, the
//! move is that of a re-clone, which the next start finishes if necessary ([`super::resume`]).

use std::ffi::CString;
use std::path::Path;

use biha_core::{Diagnostic, InPlaceRestore, Term, TimelineEntry, failure};

use super::keeping::keep_replaced;
use crate::files::{entry_exists, paths, pause_point, state_files};
use crate::lifecycle::data_directory::{DataDirectory, Stage};
use crate::lifecycle::messages::{log, warn_could_not};
use crate::pg::control::{self, ControlFile, State};
use crate::pg::xlog;
use crate::wal::{self, archive_status, history};

/// The server must have been shut down cleanly. A failure is noted for bihactl.
pub fn install() {
    let Err(why) = replace_database() else { return };
    log(&format!("the restored copy is not installed, and the database is unchanged: {why}"), None);
    biha_io::durable_write(paths::RESTORE_FAILURE.as_ref(), why.to_string().as_bytes())
        .unwrap_or_else(|error| warn_could_not("record the failure of the restore", &error));
}

fn replace_database() -> Result<(), Diagnostic> {
    pause_point::reach("restore-check");
    let config = state_files::files().load_config().map_err(Diagnostic::of)?;
    let restore = config.settings.restore.ok_or("the configuration has no restore in place")?;
    let own = control::read().ok_or("this node's control file is corrupt")?;
    check_copy(&own, restore)?;
    check_archive()?;
    let data = DataDirectory::current().map_err(Diagnostic::of)?;
    data.check_movable().map_err(Diagnostic::of)?;
    adopt_timeline(&own, restore)?;
    keep_replaced::before_reclone(&data).map_err(Diagnostic::of)?;
    pause_point::reach("restore-commit");
    match data.replace_by_restored_copy() {
        Ok(()) => log("the database was replaced by the restored copy", None),
        Err(error) if entry_exists(paths::RESTORE_COPY.as_ref()) && !data.has(Stage::Copied) => {
            return Err(Diagnostic::of(error));
        }
        Err(error) => {
            warn_could_not("move the restored copy into place, which the next start will do", &error)
        }
    }
    pause_point::reach("restore-installed");
    Ok(())
}

fn check_copy(own: &ControlFile, restore: InPlaceRestore) -> Result<(), Diagnostic> {
    let directory = Path::new(paths::RESTORE_COPY);
    if !entry_exists(&directory.join(paths::RESTORE_READY_NAME)) {
        return Err("bihactl has not finished the copy".into());
    }
    let path = CString::new(paths::RESTORE_COPY).map_err(Diagnostic::of)?;
    let copy = control::read_in(&path).ok_or("the copy's control file is corrupt")?;
    if copy.state != State::ShutDown {
        return Err("the copy's server was not shut down cleanly".into());
    }
    if (copy.system_identifier, copy.timeline) != (own.system_identifier, restore.restored) {
        return Err(failure!("the copy is not timeline {} of this database system", restore.restored));
    }
    Ok(())
}

/// Without the last WAL in the archive, no further restore could undo this one.
fn check_archive() -> Result<(), Diagnostic> {
    if !xlog::archiving() {
        return Ok(());
    }
    match archive_status::waiting().map_err(Diagnostic::of)?.first() {
        Some(name) => Err(failure!("the WAL file \"{name}\" was not archived")),
        None => Ok(()),
    }
}

/// Records the copy's timeline as this node's own. The next start would otherwise take the copy for a promotion without an election.
fn adopt_timeline(own: &ControlFile, restore: InPlaceRestore) -> Result<(), Diagnostic> {
    let copys_wal = Path::new(paths::RESTORE_COPY).join(wal::DIR);
    let history = history::read_in(&copys_wal, restore.restored).map_err(Diagnostic::of)?;
    let fork = history.last().ok_or("the copy has no timeline history")?.fork;
    let mut hard = state_files::load_state(own.system_identifier).map_err(Diagnostic::of)?;
    let entry = TimelineEntry { term: Term(restore.restored), leader: hard.node, fork };
    hard.timelines.insert(restore.restored, entry);
    // The promises to earlier leaders had ended when this node was elected, and would only prolong the pause.
    hard.longest_promise = 0;
    state_files::files().write_state(&hard).map_err(Diagnostic::of)
}
