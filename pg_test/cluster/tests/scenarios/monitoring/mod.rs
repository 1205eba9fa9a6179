//! Problems, HTTP endpoints, and the commands that react to events.

pub mod bihactl_json;
pub mod bug_report;
pub mod callbacks;
pub mod doctor;
pub mod event_command;
pub mod hints;
pub mod http_admin;
pub mod http_checks;
pub mod http_limits;
pub mod http_programs;
pub mod log_levels;
pub mod problems;
pub mod settling;
pub mod status_page;
