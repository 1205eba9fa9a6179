//! What a repair saves and counts before it overwrites data.

pub(super) mod keep_lost_wal;
pub(super) mod keep_replaced;
pub(super) mod lost_commits;
