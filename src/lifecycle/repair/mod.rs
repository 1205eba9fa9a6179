//! Repairs of the data directory between two lives of one postmaster: pg_rewind where this node's WAL has diverged from
//! the leader's, and a new copy of the leader where that cannot work.
//!
//! The postmaster is exiting, or has only just been started. So there is no shared memory, and all signals are blocked.

mod child_process;
mod common_wal;
pub mod decision;
mod disk_error;
pub mod disk_space;
pub mod failed_replay;
mod keep_lost_wal;
mod keep_replaced;
mod lost_commits;
mod lost_hints;
mod page_edits;
mod pg15_control_file;
mod pg_rewind_output;
mod program_output;
pub mod reclone;
mod removed_wal;
pub mod restore;
pub mod result;
pub mod resume;
pub mod rewind;
mod rewind_preparation;
mod rewind_program;
mod rewind_progress;
pub mod site_turn;
mod source_files;
mod source_follower;
mod source_history;
pub mod source_server;
mod source_standing;
mod truncated_indexes;
pub mod unreplayed_wal;
