//! The ports of a balancer in the generated files.

/// Leads to the member that accepts writes.
pub const WRITE_PORT: u16 = 5000;

/// Leads to the followers.
pub const READ_PORT: u16 = 5001;
