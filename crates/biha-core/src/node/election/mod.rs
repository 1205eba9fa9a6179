//! Elections: who stands, who votes for whom, and which WAL a candidate must have.

pub(super) mod by_operator;
pub(super) mod candidacy;
pub(super) mod elect;
pub(super) mod fetch;
mod last_resort;
pub(super) mod planned_stop;
pub(super) mod ranking;
pub(super) mod successors;
pub(super) mod unelected;
pub(super) mod vote;
pub(super) mod wal_wait;
