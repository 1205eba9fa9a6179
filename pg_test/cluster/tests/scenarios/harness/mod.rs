//! The test harness itself.

pub mod harness_faults;
pub mod harness_on_plain_servers;
