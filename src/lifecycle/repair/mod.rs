//! Repairs of the data directory between two lives of one postmaster: pg_rewind where this node's WAL has diverged from
//! the leader's, and a new copy of the leader where that cannot work.
//!
//! The postmaster is exiting, or has only just been started. So there is no shared memory, and all signals are blocked.

mod child_process;
pub mod decision;
mod disk_error;
pub mod disk_space;
pub mod failed_replay;
mod keeping;
mod pg_rewind_output;
mod program_output;
pub mod reclone;
pub mod restore;
pub mod result;
pub mod resume;
pub mod rewind;
pub mod source;
pub mod unreplayed_wal;
