//! Replaces parts of PostgreSQL for which it has no hook: entries of `RmgrTable`, `PqCommMethods`, `ConfigFileName`, `EnableSSL`, `WalRcv`, `WalReceiverFunctions`, the show hook
//! of `in_hot_standby`, and the parse tree of pg_rewind's query.
//!
//! PostgreSQL does not promise that these stay as they are, so each module must be checked against each new major version.
//! ARCHITECTURE.md lists them with their tests, together with the signal handlers and variables that biha changes elsewhere.

pub mod catalog_feedback;
mod comm_methods;
pub mod config_files;
pub mod receiver_view;
pub mod redo;
pub mod server_tls;
pub mod source_view;
pub mod sql_decoding;
pub mod standby_report;
pub mod stream_request;
pub mod stream_start;
pub mod summary_reads;
mod throttle;
pub mod wal_stream;
