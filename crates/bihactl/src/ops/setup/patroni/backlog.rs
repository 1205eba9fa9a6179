//! Lets the archiver catch up while the primary still serves clients. A shutdown archives all waiting files before it ends.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::sql::Client;
use crate::{interrupt, ui};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The files that wait for the archiver, and whether its last attempt has failed.
const WAITING: &str = "SELECT ARRAY(SELECT name FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready' AND current_setting('archive_mode') <> 'off'), \
                       coalesce(last_failed_time > coalesce(last_archived_time, '-infinity'), false) FROM pg_stat_archiver";

/// Waits for the files that are waiting now, as long as one is archived within each `timeout`.
pub fn await_archiver(session: &mut Client, timeout: Duration) -> Result<()> {
    let mut backlog: Vec<String> = session.query_one(WAITING, &[])?.get(0);
    if !backlog.is_empty() {
        ui::say(&format!("waiting until {} WAL files are archived, to shorten the restart", backlog.len()));
    }
    let mut last_progress = Instant::now();
    while !backlog.is_empty() {
        interrupt::pause(POLL_INTERVAL)?;
        let row = session.query_one(WAITING, &[])?;
        let (waiting, is_failing): (Vec<String>, bool) = (row.get(0), row.get(1));
        let (waiting, before) = (HashSet::<String>::from_iter(waiting), backlog.len());
        backlog.retain(|name| waiting.contains(name));
        if backlog.len() < before {
            last_progress = Instant::now();
        } else if is_failing || last_progress.elapsed() > timeout {
            ui::warn(
                &format!("the archiver makes no progress, and {before} WAL files wait for it"),
                "The server keeps them. Its log has the errors of archive_command.",
            );
            break;
        }
    }
    Ok(())
}
