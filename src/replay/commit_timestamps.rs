//! Lets replay begin with commit timestamps in the state that they had at its checkpoint.
//!
//! After a rewind or a crash, the control file can have `track_commit_timestamp` on, although the WAL turns it on only later. PostgreSQL then
//! stores timestamps for the earlier commits, in pages of pg_commit_ts that no record has created, and every start fails at the same commit.

use crate::pg::control;
use crate::pg::intercept::redo;

/// Installs the hook of the startup process. Called in `_PG_init`.
pub(super) fn install() {
    redo::around_replay(deactivate_until_enabled, || {});
}

/// This removes the stored timestamps. Replay restores them all, because they follow the checkpoint.
fn deactivate_until_enabled() {
    if control::read().is_some_and(|file| file.enables_commit_timestamps_later) {
        redo::deactivate_commit_timestamps();
    }
}
