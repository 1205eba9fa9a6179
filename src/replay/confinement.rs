//! Keeps a temporary server of bihactl out of other servers' tablespaces. Replay of CREATE TABLESPACE links the server to the original
//! location, whatever that directory holds.

use std::path::{Path, PathBuf};
use std::{env, fs};

use biha_core::confinement::{NewTablespaces, RELOCATED, VARIABLE};
use biha_core::{Diagnostic, failure};
use biha_io::replaced::RECOVERY_SIGNAL;
use biha_pgdata::tablespaces;
use pgrx::prelude::*;

use super::{commit_timestamps, database_copies, place};
use crate::pg::intercept::redo;
use crate::pg::processes::postmaster::{data_directory, version_directory};
use crate::pg::report::ToPostgres;

/// Installs the hooks if bihactl has started this server for a recovery, and returns whether it has. Called in `_PG_init`.
pub fn install_if_requested() -> bool {
    if !super::is_confined() {
        return false;
    }
    redo::relocate_tablespaces(location);
    commit_timestamps::install();
    // Such a recovery begins before the last checkpoint, so the source of a copy may have been changed or removed since.
    if data_directory().join(RECOVERY_SIGNAL).exists() {
        redo::filter_directory_copies(|copy| !copy.destination().join("PG_VERSION").exists());
    } else {
        // bihactl reads the stored record, and lets the operator decide.
        database_copies::install(|_| {});
    }
    true
}

fn location(tablespace: u32, original: &Path) -> PathBuf {
    let data = data_directory();
    let link = place(&data, tablespace);
    // bihactl has checked the entries of the backup, and a second recovery replays some records again.
    if link.is_dir() || original.as_os_str().is_empty() {
        return fs::read_link(link).unwrap_or_default();
    }
    if env::var(VARIABLE).is_ok_and(|value| value == NewTablespaces::IfUnoccupied.name()) {
        refuse_if_occupied(&data, original);
        return original.to_owned();
    }
    let own = data.join(RELOCATED).join(tablespace.to_string());
    if let Err(error) = fs::create_dir_all(&own) {
        failure!("could not create directory \"{}\": {error}", own.display())
            .report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_IO_ERROR);
    }
    own
}

/// The same rule as on a primary, where CREATE TABLESPACE refuses a location that has the subdirectory of this version.
fn refuse_if_occupied(data: &Path, location: &Path) {
    let is_own = tablespaces::readable(data).flat_map(fs::read_link).any(|target| target == location);
    if !is_own && location.join(version_directory()).exists() {
        let message = format!("directory \"{}\" is already in use as a tablespace", location.display());
        Diagnostic::new(message).detail("The WAL creates a tablespace there, and its replay would overwrite those files.").hint("If no server needs the files, move them away and repeat the command. Otherwise use another host, or a later backup.").report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_OBJECT_IN_USE);
    }
}
