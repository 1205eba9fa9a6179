//! The comparison of the nodes' data.

pub mod data_in_doubt;
pub mod lasting_findings;
pub mod scan_progress;
pub mod unverified_node;
pub mod verified_repairs;
pub mod verify_command;
pub mod verify_mutations;
