//! Updates a referee's SQL objects at its first start with a new version. A referee has its own catalog and is always in recovery, so the
//! operator's `ALTER EXTENSION biha UPDATE` cannot reach it. The node's identity and vote are in other files, and stay as they are.

use std::fs;
use std::io;

use pgrx::PgLogLevel;

use super::single_user;
use crate::files::{paths, standby_signal};
use crate::lifecycle::messages::report;
use crate::lifecycle::restart::reexec::Image;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// No standby can confirm the commit. After a run with the level "minimal" the server would not start as a standby again.
const SETTINGS: [&str; 4] = [
    "synchronous_commit=local",
    "wal_level=replica",
    "default_transaction_read_only=off",
    "exit_on_error=on",
];

/// If the objects may be outdated, updates them and starts the server again in the same process.
pub fn update_if_needed(image: &Image) {
    if fs::read_to_string(paths::REFEREE_VERSION).is_ok_and(|version| version == VERSION) {
        return;
    }
    report(PgLogLevel::LOG, format!("updating this referee's SQL objects to biha {VERSION}"), None);
    // The cluster needs this node's vote, which does not depend on the objects.
    if let Err(error) = update() {
        let text = format!("could not update this referee's SQL objects: {error}");
        report(PgLogLevel::WARNING, text, Some("The next start tries again."));
    }
    single_user::start_again(image);
}

fn update() -> io::Result<()> {
    // Single-user mode refuses to start as a standby. The server's start creates the file again.
    standby_signal::remove()?;
    single_user::run("biha_db", "ALTER EXTENSION biha UPDATE\n", &SETTINGS)?;
    biha_io::durable_write(paths::REFEREE_VERSION.as_ref(), VERSION.as_bytes())
}
