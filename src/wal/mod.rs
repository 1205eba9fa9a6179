//! The files in `pg_wal`: timeline histories, how far the WAL goes, and what is kept of them after a rewind.

pub mod archive_status;
pub mod begun_segment;
pub mod end;
pub mod history;
pub mod kept;
pub mod kept_slots;
pub mod logical_slots;
pub mod lost;
pub mod partial_segment;
pub mod rate;
pub mod report;
pub mod slots;
pub mod tail;

/// PostgreSQL's directory for WAL, in the data directory.
pub const DIR: &str = "pg_wal";
