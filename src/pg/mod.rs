//! Safe wrappers over PostgreSQL and the operating system. Besides the hooks this is the only place with `unsafe`.
//!
//! The wrappers know nothing of the cluster: no module in here uses one outside of it.

pub mod archiver;
pub mod backends;
pub mod block;
pub mod client;
pub mod client_rules;
pub mod clock;
mod comm_methods;
pub mod compat;
pub mod control;
pub mod database_worker;
pub mod decoding;
pub mod exec;
pub mod file_lock;
pub mod fork;
pub mod interrupts;
pub mod libpq_errors;
pub mod log_hook;
pub mod mutex;
pub mod overview;
pub mod page_scan;
pub mod postmaster;
pub mod procedure;
pub mod process;
pub mod random;
pub mod recovery;
pub mod redo;
pub mod settings;
pub mod sharedpage;
pub mod signal;
pub mod slots;
pub mod source_view;
pub mod status;
mod throttle;
pub mod unreadable;
pub mod utility;
pub mod wait;
pub mod wal_page;
pub mod wal_segment;
pub mod wal_stream;
pub mod walreader;
pub mod walreceiver;
pub mod walsender;
pub mod worker;
pub mod xact;
pub mod xlog;
