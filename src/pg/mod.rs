//! Safe wrappers over PostgreSQL and the operating system. Most of the extension's `unsafe` code is here. The rest is in hooks,
//! settings, shared memory and signal handlers. [`intercept`] has the modules that replace parts of PostgreSQL.
//!
//! The wrappers know nothing of the cluster: no module in here uses one outside of it.

pub mod activity;
pub mod archiver;
pub mod backends;
pub mod block;
pub mod block_range;
pub mod buffer_cache;
pub mod catalog_files;
pub mod client;
pub mod client_rules;
pub mod clock;
pub mod compat;
pub mod control;
pub mod database_check;
pub mod database_worker;
pub mod decoding;
pub mod directories;
pub mod exec;
pub mod file_lock;
pub mod fork;
pub mod intercept;
pub mod interrupts;
pub mod libpq_errors;
pub mod log_hook;
pub mod mutex;
pub mod overview;
pub mod page_scan;
pub mod place;
pub mod postmaster;
pub mod probe_session;
pub mod procedure;
pub mod process;
pub mod random;
pub mod recovery;
pub mod role_password;
pub mod scheduler;
pub mod settings;
pub mod sharedpage;
pub mod signal;
pub mod slots;
pub mod status;
pub mod unreadable;
pub mod utility;
pub mod wait;
pub mod waits;
pub mod wal_effects;
pub mod wal_page;
pub mod wal_segment;
pub mod walreader;
pub mod walreceiver;
pub mod walsender;
pub mod worker;
pub mod xact;
pub mod xlog;
