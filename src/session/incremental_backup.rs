//! Refuses an incremental backup that this release of PostgreSQL could get wrong ([`summary_merge`]), and explains PostgreSQL's own refusals.

use std::cell::RefCell;
use std::ffi::CStr;
use std::fs;

use biha_core::Diagnostic;
use biha_health::releases::{CORRECT_INCREMENTAL_BACKUPS, has_faulty_incremental_backups};
use pgrx::PgSqlErrorCode;

use crate::pg::intercept::summary_reads::{self, Watcher};
use crate::pg::report::ToPostgres;
use crate::pg::{compat, recovery};
use crate::wal;
use crate::wal::summaries::Summary;
use crate::wal::summary_merge::{self, Hazard, Merge};

const HINT: &CStr = c"Take a full backup, or back up another node. A follower must first replay the earlier backup's WAL. \
    A node has no summaries of the WAL before it was added or \
    re-cloned, and a rewind discards summaries together with the diverged WAL. A backup of that diverged WAL cannot be continued.";

thread_local! {
    /// A second backup on the same connection adds to this, which can only cause a refusal.
    static MERGE: RefCell<Merge> = RefCell::default();
}

/// To be called at the login of a physical WAL sender.
pub fn begin() {
    if compat::HAS_WAL_SUMMARIZER {
        let is_faulty = has_faulty_incremental_backups(compat::server_version());
        summary_reads::watch(Watcher { before_summary: is_faulty.then_some(check), hint: HINT });
    }
}

fn check(text: &str) {
    let Some(summary) = Summary::named_in(text) else { return };
    let path = summary.path(wal::DIR.as_ref());
    let Some(changes) = fs::read(&path).ok().and_then(|file| summary_merge::parse(&file)) else {
        return refuse(format!("File \"{}\" could not be read.", path.display()));
    };
    let is_replayed =
        !recovery::in_progress() || recovery::replayed().is_some_and(|end| end.lsn >= summary.end);
    match MERGE.with_borrow_mut(|merge| merge.add(summary, &changes, is_replayed)) {
        Ok(()) => {}
        Err(Hazard::TimelineChange { older, newer }) => refuse(format!(
            "The timeline has changed from {older} to {newer} since the earlier backup, as it does at each restart or change of leader."
        )),
        Err(Hazard::Truncation { database, file }) => refuse(format!(
            "Relation file {file} of database {database} was truncated since the earlier backup, and the backup would omit changed blocks."
        )),
    }
}

fn refuse(detail: String) {
    MERGE.take();
    let text = "this release of PostgreSQL cannot merge the WAL summaries for this incremental backup safely";
    Diagnostic::new(text).detail(detail).hint(format!("Take a full backup. PostgreSQL {CORRECT_INCREMENTAL_BACKUPS} and later releases do not have this fault.")).raise(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE);
}
