//! The server from which this node is rewound or copied, and the checks on it.

pub(super) mod files;
pub(super) mod follower;
pub(super) mod history;
pub mod server;
pub mod site_turn;
pub(super) mod standing;
