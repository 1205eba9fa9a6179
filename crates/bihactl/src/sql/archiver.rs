//! The state of a primary's archiver.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Client, server_error};
use crate::interrupt;
use crate::outcome::{Advice, refused};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Without a command, the archiver makes no attempt at all. A file that biha has set aside is no evidence of a failure: it may be a
/// duplicate, or only wait for a check.
const FAILING: &str = "\
SELECT min(replace(name, '.ready', '')) FROM pg_ls_archive_statusdir(), pg_stat_archiver
WHERE current_setting('archive_mode') <> 'off'
  AND (name = last_failed_wal || '.ready'
       OR name LIKE '%.ready' AND concat(current_setting('archive_command'), current_setting('archive_library')) = '')";
const WAITING: &str = "\
SELECT count(*), min(left(name, 24)) FROM pg_ls_archive_statusdir()
WHERE current_setting('archive_mode') <> 'off' AND name ~ '^[0-9A-F]{24}[.](ready|refused)$' AND left(name, 24) <= $1";

/// The oldest file that still waits after the archiver has failed on it.
pub fn unarchived_after_failure(primary: &mut Client) -> Result<Option<String>> {
    Ok(primary.query_one(FAILING, &[]).map_err(|error| server_error(&error))?.get(0))
}

/// Ends the current WAL file after a commit, and waits until all WAL up to there is archived. A recovery recognizes a target time only by
/// a later commit. `timeout` limits the time without progress. The session must be a superuser's.
pub fn archive_all_wal(primary: &mut Client, timeout: Duration) -> Result<()> {
    primary.batch_execute("SELECT pg_current_xact_id()").map_err(|error| server_error(&error))?;
    let switched = primary.query_one("SELECT pg_walfile_name(pg_switch_wal() - 1)", &[]);
    let last: String = switched.map_err(|error| server_error(&error))?.get(0);
    let (mut fewest, mut progress_at) = (i64::MAX, Instant::now());
    loop {
        let row = primary.query_one(WAITING, &[&last]).map_err(|error| server_error(&error))?;
        let Some(first) = row.get::<_, Option<String>>(1) else { return Ok(()) };
        if row.get::<_, i64>(0) < fewest {
            (fewest, progress_at) = (row.get(0), Instant::now());
        } else if progress_at.elapsed() > timeout {
            return Err(refused(format!(
                "the leader has not archived {first} within {} s",
                timeout.as_secs()
            ))
            .hint("The server's log has the reason. Correct the cause, and repeat the command."));
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
}
