//! Commands that report on a cluster and leave its data and configuration unchanged.

pub mod bug_report;
pub mod doctor;
pub mod history;
pub mod lost;
pub mod show_config;
pub mod status;
pub mod verify;
pub mod verify_wal;
