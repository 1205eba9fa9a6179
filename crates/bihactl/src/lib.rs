//! The command of biha, as a library: what was typed → facts and checks → plan → run.

pub mod address;
pub mod checks;
pub mod cli;
pub mod command;
pub mod conf;
pub mod connect;
pub mod directory_state;
pub mod files;
pub mod hint;
pub mod host;
pub mod http;
pub mod interrupt;
pub mod local_server;
pub mod node_files;
pub mod ops;
pub mod outcome;
pub mod parse;
mod pause_point;
pub mod plan;
pub mod random;
pub mod reachability;
pub mod report;
pub mod secret;
pub mod settings;
pub mod sql;
pub mod steps;
pub mod terminal;
pub mod ui;
pub mod undo;
pub mod wal;

pub use biha_io::{certs, unverified_tls};
