//! Keeps biha's own sessions from holding up replay.
//!
//! On a standby, a session that waits for a table's lock waits for replay. If replay in turn waits for that session's snapshot, PostgreSQL
//! detects no deadlock, and both wait until `max_standby_streaming_delay` has passed.

use crate::pg::recovery;
use crate::pg::sessions::{activity, backends};

/// To be called once a second. The sessions of applications are left to PostgreSQL.
pub fn resolve() {
    if recovery::held_by_conflict().is_none() {
        return;
    }
    let mut names = activity::application_names();
    for pid in backends::waiting_for_tables() {
        let name = backends::worker_type(pid).or_else(|| names.remove(&pid));
        if name.is_some_and(|name| is_own(&name)) {
            backends::cancel(pid);
        }
    }
}

fn is_own(name: &str) -> bool {
    name == "bihactl" || name.starts_with("biha ") || name.starts_with("biha_")
}
