//! Planned changes of leader, and restarts.

pub mod prewarm;
pub mod schedule;
pub mod switchover;
pub mod switchover_drain;
pub mod switchover_seal;
pub mod switchover_target_dies;
pub mod switchover_waits;
pub mod under_lag;
