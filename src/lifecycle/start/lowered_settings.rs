//! Puts a lower max_connections, or a lower value of the other [`minimum_settings`], in force.
//!
//! When a server's recovery ends, it writes to its WAL which values standbys need from then on. A member always
//! recovers as a standby, and that must run with the old values. So they would never go down. Only
//! PostgreSQL's single-user mode does not start as a standby. So biha runs the last leader's data directory once in
//! single-user mode before the server starts, if it was stopped cleanly while no other member could lead. The other
//! members learn the lower values from its WAL.

use std::fs;
use std::path::Path;

use pgrx::PgLogLevel;

use super::{BACKUP_LABEL, RECOVERY_SIGNAL, STANDBY_SIGNAL, minimum_settings, single_user};
use crate::lifecycle::messages::report;
use crate::lifecycle::restart::reexec::Image;
use crate::pg::control::{self, State};
use crate::pg::settings;

/// Directory of prepared transactions. They need the settings with which they were prepared.
const PREPARED: &str = "pg_twophase";

/// Puts lowered settings in force if that is possible now. Then the server starts once more in the same process. To be
/// called in `_PG_init`, before anything of the server exists.
pub fn apply_if_possible(image: &Image) {
    if !is_possible() {
        return;
    }
    let lowered = minimum_settings::lowered();
    // Single-user mode would record the level "minimal" in the control file, with which no standby starts.
    if lowered.is_empty() || settings::get(c"wal_level").as_deref() == Some("minimal") {
        return;
    }
    report(PgLogLevel::LOG, format!("applying lowered settings: {}", lowered.join(", ")), None);
    if let Err(error) = single_user::run("template1", "", &[]) {
        report(PgLogLevel::WARNING, format!("could not apply lowered settings: {error}"), None);
    }
    single_user::start_again(image);
}

/// Was this server the last leader, and stopped cleanly when no other member could lead?
fn is_possible() -> bool {
    let absent = |name: &str| !Path::new(name).exists();
    control::read().is_some_and(|file| file.state == State::ShutDown)
        && [STANDBY_SIGNAL, RECOVERY_SIGNAL, BACKUP_LABEL].into_iter().all(absent)
        && fs::read_dir(PREPARED).is_ok_and(|mut entries| entries.next().is_none())
}
