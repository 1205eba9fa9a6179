//! Network connections with TLS, and files of biha.
//!
//! **Architecture invariant:** no PostgreSQL, and no decision about roles or terms. Only the file functions
//! and [`own_address`] block. The only threads are those that the caller lets [`ThreadResolver`] start.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod amount;
pub mod archive_command;
pub mod archive_inquiry;
mod archive_progress;
pub mod base_backup;
pub mod certs;
mod crypto;
pub mod database_copies;
pub mod files;
mod history;
pub mod https;
mod limited;
mod listen;
mod magic;
mod net;
pub mod own_address;
pub mod passfile;
pub mod placeholders;
pub mod quote;
pub mod record;
pub mod replaced;
pub mod routing;
mod scan_progress;
pub mod secret_text;
pub mod secrets;
pub mod segment_file;
mod statefiles;
pub mod trial_stage;
pub mod unlogged;
pub mod unverified_tls;

pub use amount::wal_amount;
pub use archive_progress::ArchiveProgress;
pub use biha_pgdata::paths::UPGRADE_LOCK;
pub use crypto::crypto_provider;
pub use files::{RESERVE_FILE, durable_write};
pub use history::{History, HistoryFile};
pub use limited::{read_at_most, read_user_file};
pub use listen::ListenAddress;
pub use magic::{Magic, MagicError};
pub use net::*;
pub use scan_progress::ScanProgress;
pub use statefiles::{Identity, LoadError, StateFiles};
