//! Ends a stream that was begun before the cluster required encryption.
//!
//! The startup process reconnects on its own initiative only when it next waits for WAL, which may be hours away while replay is delayed or paused.

use std::time::{Duration, Instant};

use biha_core::{ENCRYPTED_CONNINFO, Encryption};

use crate::pg::wal::walreceiver;

/// How long the startup process has to reconnect before biha intervenes.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct UnverifiedStream {
    first_seen: Option<Instant>,
}

impl UnverifiedStream {
    /// To be called regularly. The stream is then requested again like any other that broke.
    pub fn maintain(&mut self, encryption: Encryption) {
        let is_unverified = encryption.is_required()
            && walreceiver::is_streaming()
            && !ENCRYPTED_CONNINFO.split(' ').all(walreceiver::has_option);
        if !is_unverified {
            self.first_seen = None;
        } else if self.first_seen.get_or_insert_with(Instant::now).elapsed() > GRACE_PERIOD {
            self.first_seen = None;
            walreceiver::terminate();
        }
    }
}
