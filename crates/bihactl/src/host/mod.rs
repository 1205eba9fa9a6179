//! PostgreSQL's programs and data directories on this machine.

pub mod datadir;
pub mod message_texts;
pub mod pid_file;
pub mod tools;
