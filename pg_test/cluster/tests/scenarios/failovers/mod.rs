//! Crashes, freezes and partitions of the leader, and the elections that follow.

pub mod busy_leader;
pub mod fence_command;
pub mod fenced_server;
pub mod force_quorum;
pub mod forecast;
pub mod freeze_of_leader;
pub mod heartbeat_gaps;
pub mod history_survives_failover;
pub mod kill9_backend;
pub mod kill9_postmaster;
pub mod minnodes_read_only;
pub mod one_way_firewall;
pub mod operators_stop_wins;
pub mod partition_of_leader;
pub mod power_loss;
pub mod probed_leader;
pub mod promotion_by_hand;
pub mod restart_in_place;
pub mod service_mode;
pub mod sick_leader;
pub mod silent_loss_of_leader;
pub mod two_leaders;
pub mod whole_cluster_restart;
pub mod worker_signals;
