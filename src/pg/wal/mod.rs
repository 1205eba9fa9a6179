//! The readers, senders and receivers of WAL, and the replication slots.

pub mod archiver;
pub mod decoding;
pub mod overview;
pub mod slots;
pub mod status;
pub mod wal_page;
pub mod wal_seal;
pub mod walreader;
pub mod walreceiver;
pub mod walsender;
