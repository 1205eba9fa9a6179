//! How followers receive and replay WAL.

pub mod blocked_replay;
pub mod commit_timestamps;
pub mod database_copies;
pub mod flw_ro;
pub mod follower_restart;
pub mod incomplete_record;
pub mod like_a_plain_standby;
pub mod max_replay_lag;
pub mod only_on_the_leader;
pub mod open_subtransactions;
pub mod receiver_stop;
pub mod repeated_segment;
pub mod several_timelines;
pub mod stalled_follower;
pub mod stream_breaks;
pub mod timeline_gap;
pub mod unlogged_tables;
pub mod wal_boundaries;
pub mod wal_of_others;
pub mod wal_removed;
