//! Adds the WAL that a session has fetched from the archive to this node's WAL. See [`crate::agent::archive::takeover`].
//!
//! Only the agent may do that, while no WAL receiver runs, and the controller must then learn the new end of the WAL.

use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use biha_core::{Diagnostic, HistoryEntry, Position, failure};
use biha_io::record::{Class, Record};
use pgrx::{log, warning};
use serde::{Deserialize, Serialize};

use super::copied_wal::{self, Source, read_part};
use super::incomplete_record;
use crate::board;
use crate::files::paths;
use crate::pg::xlog::{self, PAGE};
use crate::wal::{self, end, history};

/// The position up to which the fetched files are to be added. Without a position, the session only asks where the WAL ends.
pub const REQUEST: Record<Option<Position>> = Record::json("request.json", Class::Cache);
pub const RESULT: Record<Outcome> = Record::json("result.json", Class::Cache);

/// The agent's answer to a request.
#[derive(Serialize, Deserialize)]
pub enum Outcome {
    /// Where the WAL ends now.
    End(Position),
    Failed {
        message: String,
    },
}

/// Answers a session's request. No source of WAL may be in force.
pub fn install_if_requested() {
    if !board::agent().has_archived_wal.swap(false, SeqCst) {
        return;
    }
    let directory = Path::new(paths::ARCHIVE_TAKEOVER);
    // A canceled session has removed its files.
    let Ok(Some(until)) = REQUEST.within(directory).read() else { return };
    let result =
        install(until).map_or_else(|error| Outcome::Failed { message: error.to_string() }, Outcome::End);
    if let Err(error) = RESULT.within(directory).store(&result) {
        warning!("could not report the WAL that was taken from the archive: {error}");
    }
}

fn install(until: Option<Position>) -> Result<Position, Diagnostic> {
    let before = end::find()?.position;
    let Some(until) = until.filter(|until| until.lsn > before.lsn) else { return Ok(before) };
    if board::status().is_none_or(|status| status.is_leader_online()) {
        return Err("the leader answers again".into());
    }
    let chain = match until.timeline == before.timeline {
        true => history::read_as_postgresql(until.timeline),
        false => history::read_in(paths::ARCHIVE_TAKEOVER.as_ref(), until.timeline),
    };
    let chain = chain.map_err(Diagnostic::of)?;
    check_last_page(before, &chain)?;
    let copied = copied_wal::copy(Source::Archive, before, until, || false);
    end::verify_fetched(before)?;
    copied?;
    incomplete_record::abandon(before, &chain)?;
    let after = end::find()?.position;
    log!("took the WAL from {before} to {after} from the archive");
    Ok(after)
}

/// The archive's page replaces the page in which this node's WAL ends, so it must have the same records.
fn check_last_page(end: Position, chain: &[HistoryEntry]) -> Result<(), Diagnostic> {
    let (size, length) = (xlog::segment_size(), end.lsn.0 % PAGE);
    if length == 0 {
        return Ok(());
    }
    let number = size.containing(end.lsn);
    let archived = history::file_of(chain, number, size).unwrap_or_default();
    let own = size.file_name(end.timeline, number);
    let read = |directory: &str, name: &str| {
        read_part(&Path::new(directory).join(name), size.offset(end.lsn) - length, length)
            .map_err(Diagnostic::of)
    };
    if read(paths::ARCHIVE_TAKEOVER, &archived)? != read(wal::DIR, &own)? {
        return Err(failure!("the archive's file {archived} has other WAL than this node before {end}"));
    }
    Ok(())
}
