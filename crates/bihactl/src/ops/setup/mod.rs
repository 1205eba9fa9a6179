//! Creates a node or a standalone server in a data directory, and removes biha from one.

pub mod add;
pub mod addresses;
mod default_encryption;
pub mod existing_node;
mod former_config;
pub mod former_doubt;
mod former_rules;
pub mod init;
pub mod options;
pub mod patroni;
pub mod receipt;
pub mod removal;
pub mod restore;
pub mod shared;
pub mod standby;
mod upgraded;
mod without_effect;
mod workers;
