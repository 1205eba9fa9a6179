//! Commands that create a node, or change which nodes are members of the cluster.

pub mod add;
pub mod clone;
pub mod follow;
pub mod init;
pub mod rejoin;
pub mod remove;
pub mod restore;
