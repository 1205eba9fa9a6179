//! Unlogged relations keep their content if this server was shut down as a primary, and opens the next timeline itself.
//! [`biha_io::unlogged`] has the operations on files.

use std::io;
use std::path::Path;

use biha_core::{Diagnostic, Position, failure};
use biha_io::unlogged::{Shutdown, UnloggedFiles};

use crate::pg::control::{self, ControlFile, State};
use crate::pg::pages::unlogged_lsn;
use crate::pg::processes::postmaster;
use crate::pg::recovery;

fn with_files<T>(action: impl FnOnce(UnloggedFiles<'_>) -> io::Result<T>) -> io::Result<T> {
    action(UnloggedFiles { data: Path::new("."), version_directory: &postmaster::version_directory() })
}

fn last_checkpoint(control: &ControlFile) -> Shutdown {
    let checkpoint = Position { timeline: control.checkpoint_timeline, lsn: control.checkpoint };
    Shutdown { checkpoint, has_checksums: control.checksums }
}

/// Whether this server has an unlogged relation.
pub fn exist() -> io::Result<bool> {
    with_files(|files| files.exist())
}

/// To be called in the postmaster, before recovery removes the files.
pub fn before_start() -> io::Result<()> {
    match control::read().filter(|control| control.state == State::ShutDown) {
        Some(control) => with_files(|files| files.keep(last_checkpoint(&control))),
        None => with_files(|files| files.withdraw()),
    }
}

/// To be called in the startup process before the first record. After a shutdown checkpoint, that record is another leader's.
pub(super) fn before_replay() {
    if let Err(error) = with_files(|files| files.withdraw().and_then(|()| files.release())) {
        pgrx::warning!("could not remove the former content of unlogged tables: {error}");
    }
}

/// To be called when no further WAL can arrive. After a failure the content is still there for the next attempt.
pub fn before_promotion() -> Result<(), Diagnostic> {
    let could_not = |error: io::Error| failure!("could not restore the content of unlogged tables: {error}");
    let Some(shutdown) = with_files(|files| files.shutdown()).map_err(could_not)? else { return Ok(()) };
    let control = control::read().ok_or("could not read the control file")?;
    let timeline = recovery::replayed().map(|end| end.timeline);
    if shutdown != last_checkpoint(&control) || timeline != Some(shutdown.checkpoint.timeline) {
        return Ok(());
    }
    unlogged_lsn::advance_to(control.unlogged_lsn);
    with_files(|files| files.put_back()).map_err(could_not)
}

/// To be called before the first write.
pub fn after_promotion() -> Result<(), Diagnostic> {
    with_files(|files| files.release())
        .map_err(|error| failure!("could not restore the initialization forks of unlogged tables: {error}"))
}
