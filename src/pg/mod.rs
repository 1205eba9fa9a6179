//! Safe wrappers over PostgreSQL and the operating system. Most of the extension's `unsafe` code is here. The rest is in hooks,
//! settings, shared memory and signal handlers. [`intercept`] has the modules that replace parts of PostgreSQL.
//!
//! The wrappers know nothing of the cluster: no module in here uses one outside of it.

pub mod checked_setting;
pub mod client;
pub mod clock;
pub mod compat;
pub mod control;
pub mod intercept;
pub mod internals;
pub mod libpq_errors;
pub mod log_hook;
pub mod message_texts;
pub mod pages;
pub mod place;
pub mod probe_session;
pub mod process;
pub mod processes;
pub mod progress;
pub mod random;
pub mod recovery;
pub mod report;
pub mod sessions;
pub mod settings;
pub mod shown_setting;
pub mod task;
pub mod text;
pub mod unreadable;
pub mod wal;
pub mod xact;
pub mod xlog;
