//! Lets a backend recognize that its client is this server's own probe, so that the backend logs nothing.
//!
//! The probe announces the local port of its connection. No other client can connect from that port and the server's own address while
//! the probe holds it, so no client can hide from the log by imitating the probe.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering::SeqCst};

use once_cell::sync::OnceCell;

use crate::pg::processes::sharedpage::{self, Shareable};

/// The probe's local port; 0 if it has no connection. It is not in PostgreSQL's shared memory, because a backend also logs before it has
/// attached to that memory and after it has detached.
struct Announced(AtomicU16);
// SAFETY: it is an atomic, for which zero is a valid value.
unsafe impl Shareable for Announced {}

static ANNOUNCED: OnceCell<&'static Announced> = OnceCell::new();

/// Called in `_PG_init` of a member.
pub fn init() {
    // Without the page the probe's sessions are logged like those of any client.
    if let Ok(page) = sharedpage::map::<Announced>() {
        let _ = ANNOUNCED.set(page);
    }
}

/// Announces the probe's local port, or 0. Any thread may call this.
pub fn announce(port: u16) {
    if let Some(announced) = ANNOUNCED.get() {
        announced.0.store(port, SeqCst);
    }
}

/// Is the client of this process the probe? This neither allocates nor raises an ERROR.
///
/// The answer is remembered, because PostgreSQL forgets the socket before it logs the disconnection.
pub fn is_this_process() -> bool {
    static IS_PROBE: AtomicBool = AtomicBool::new(false);
    let port = ANNOUNCED.get().map_or(0, |announced| announced.0.load(SeqCst));
    if port != 0 && client_port() == Some(port) {
        IS_PROBE.store(true, SeqCst);
    }
    IS_PROBE.load(SeqCst)
}

/// The port of this process's client, if the client has connected from the server's own address.
fn client_port() -> Option<u16> {
    let (client, server) = super::client::addresses()?;
    (client.ip() == server.ip()).then_some(client.port())
}
