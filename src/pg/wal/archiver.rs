//! PostgreSQL's archiver: what it says of its work, and how it is woken.

use std::ffi::{CStr, c_char};

use pgrx::pg_sys;

/// PostgreSQL counts time from 2000-01-01 UTC on, in microseconds.
const SINCE_1970: i64 = 946_684_800_000_000;

/// What `pg_stat_archiver` shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// How many files were archived since the statistics were reset.
    pub archived: i64,
    /// The file that was archived last; empty if none was.
    pub last_archived: String,
    /// When that was, in microseconds since 1970-01-01 UTC.
    pub last_archived_at: Option<i64>,
    /// How many attempts have failed since then.
    pub failed: i64,
    /// The file whose attempt failed last.
    pub last_failed: String,
}

/// Reads the newest statistics.
pub fn work() -> Work {
    // SAFETY: this process has attached to the statistics, as each background worker does. The result stays valid until the
    // next call, and is copied at once.
    unsafe {
        pg_sys::pgstat_clear_snapshot();
        let stats = &*pg_sys::pgstat_fetch_stat_archiver();
        Work {
            archived: stats.archived_count,
            last_archived: text(&stats.last_archived_wal),
            last_archived_at: (stats.last_archived_timestamp != 0)
                .then(|| stats.last_archived_timestamp.saturating_add(SINCE_1970)),
            failed: stats.failed_count,
            last_failed: text(&stats.last_failed_wal),
        }
    }
}

/// The text in a buffer of PostgreSQL's, which a NUL ends.
fn text(buffer: &[c_char]) -> String {
    // SAFETY: PostgreSQL always ends the text with a NUL, within the buffer.
    unsafe { CStr::from_ptr(buffer.as_ptr()) }.to_string_lossy().into_owned()
}

/// Makes the archiver look for files now, and not only a minute after it has given up.
pub fn wake() {
    // SAFETY: the function sets a latch in shared memory.
    unsafe { pg_sys::PgArchWakeup() };
}
