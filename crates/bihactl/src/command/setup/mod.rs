//! Commands that create a node, or change which nodes are members of the cluster.

pub mod add;
pub mod clone;
mod default_encryption;
mod existing_node;
mod former_config;
mod former_doubt;
pub mod init;
mod options;
mod patroni;
mod receipt;
mod recovery_timeline;
mod rehearsal;
pub mod rejoin;
pub mod remove;
mod replaced;
pub mod restore;
mod shared;
mod upgraded;
mod without_effect;
