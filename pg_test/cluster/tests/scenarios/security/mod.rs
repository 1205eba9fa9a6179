//! Encryption, secrets, privileges and hostile input.

pub mod bihactl_tls;
pub mod certificates;
pub mod encryption;
pub mod hostile_sql;
pub mod ordinary_owner;
pub mod quoting;
pub mod rotation;
pub mod secrets_in_backups;
pub mod secrets_in_commands;
