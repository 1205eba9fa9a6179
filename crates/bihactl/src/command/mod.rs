//! The commands, grouped by subject. Each is a file or a folder with its options, whose doc comments are the help texts.
//! A command checks its prerequisites first, then plans, then runs.

pub mod connect;
pub mod inspect;
pub mod integrate;
mod node_files;
pub mod operate;
mod plain_server;
mod progress_bar;
mod prompt;
pub mod run;
pub mod setup;
pub mod upgrade;
