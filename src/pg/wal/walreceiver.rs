//! The WAL receiver, as other processes see and control it.

use std::ffi::{CString, c_char};
use std::ptr;
use std::sync::atomic::{AtomicU64, Ordering};

use biha_core::Lsn;
pub use biha_core::standby::ReceiverState as State;
use biha_core::wal::Flushed;
use pgrx::pg_sys;
use pgrx::pg_sys::WalRcvState::{
    WALRCV_RESTARTING, WALRCV_STARTING, WALRCV_STOPPED, WALRCV_STOPPING, WALRCV_STREAMING, WALRCV_WAITING,
};

use crate::pg::compat::receiver_state;

/// What the WAL receiver is doing now.
pub fn state() -> State {
    with_lock(|shared| match receiver_state(shared.walRcvState) {
        WALRCV_STOPPED => State::Stopped,
        WALRCV_STREAMING => State::Streaming { pid: shared.pid, timeline: shared.receiveStartTLI },
        // At the end of a timeline PostgreSQL forgets which one was requested, but not which one was received.
        WALRCV_WAITING => State::Waiting(shared.receivedTLI),
        _ => State::Idle,
    })
}

/// Whether the WAL receiver is in [`State::Streaming`].
pub fn is_streaming() -> bool {
    state().streaming_process().is_some()
}

/// Makes the WAL receiver tell the leader at once which dead rows this standby needs. It does so whenever it
/// reads its settings again.
pub fn send_feedback() {
    if let Some(pid) = state().streaming_process() {
        // SAFETY: the call uses no memory of this process. A receiver clears its process ID before it ends.
        unsafe { libc::kill(pid, libc::SIGHUP) };
    }
}

/// How far WAL has been received and flushed, and on which timeline. This may be less or more than what is on
/// disk: only reading the WAL files tells where they end.
pub fn received() -> Flushed {
    with_lock(|shared| Flushed { timeline: shared.receivedTLI, lsn: Lsn(shared.flushedUpto) })
}

/// Lowers [`received`], because the WAL after `end` is not valid. No receiver may run.
pub fn forget_after(end: Lsn) {
    with_lock(|shared| shared.flushedUpto = shared.flushedUpto.min(end.0));
}

/// How far the current receiver has written. Unlike [`received`], this also advances while the start of a segment is received again.
pub fn written() -> Lsn {
    // SAFETY: WalRcv lives as long as shared memory, and PostgreSQL accesses this aligned word atomically.
    Lsn(unsafe { AtomicU64::from_ptr(&raw mut (*pg_sys::WalRcv).writtenUpto.value) }.load(Ordering::Relaxed))
}

/// End of the sender's WAL, as its last message had it; `None` if none has come since the server's start.
pub fn sender_end() -> Option<Lsn> {
    with_lock(|shared| (shared.latestWalEnd != 0).then_some(Lsn(shared.latestWalEnd)))
}

/// Makes the server receive WAL from `from` on, beginning with its segment. Only to be called while
/// the receiver awaits a request and the startup process is detached.
pub fn start(from: Flushed, conninfo: &str, slot: Option<&str>) {
    let text = |text: &str| CString::new(text).unwrap_or_default();
    let (conninfo, slot) = (text(conninfo), slot.map(text));
    let slot = slot.as_ref().map_or(ptr::null::<c_char>(), |slot| slot.as_ptr());
    allow_new_segments();
    // SAFETY: the startup process makes the same call. It copies the texts, and changes shared memory under its lock.
    unsafe { pg_sys::RequestXLogStreaming(from.timeline, from.lsn.0, conninfo.as_ptr(), slot, false) };
}

/// Lets the receiver create segments. The startup process forbids that whenever it has found no WAL, because `restore_command` could
/// create the same files. That command must be blank.
pub fn allow_new_segments() {
    // SAFETY: the function changes shared memory under its lock.
    unsafe { pg_sys::SetInstallXLogFileSegmentActive() };
}

/// Tells the WAL receiver to end, as PostgreSQL's `ShutdownWalRcv` does. It still flushes what it has received, and
/// acknowledges nothing more. This does not wait for its end, which [`state`] shows.
pub fn terminate() {
    let pid = with_lock(|shared| {
        match receiver_state(shared.walRcvState) {
            // The process does not exist yet. The first thing that it does is to check this state, and then it ends.
            WALRCV_STARTING => shared.walRcvState = WALRCV_STOPPED,
            WALRCV_STREAMING | WALRCV_WAITING | WALRCV_RESTARTING => shared.walRcvState = WALRCV_STOPPING,
            _ => {}
        }
        if shared.walRcvState == WALRCV_STOPPING { shared.pid } else { 0 }
    });
    if pid != 0 {
        // SAFETY: the call uses no memory of this process. A receiver clears its process ID before it ends, so no other
        // process gets the signal.
        unsafe { libc::kill(pid, libc::SIGTERM) };
    }
}

/// Whether the receiver's connection string has this `keyword=value`.
pub fn has_option(option: &str) -> bool {
    let text = with_lock(|shared| shared.conninfo).map(|byte| byte.to_ne_bytes()[0]);
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    text.split(|byte| *byte == b' ').any(|word| word == option.as_bytes())
}

/// Reads or changes the receiver's shared state under its spinlock. `work` may only read and write words.
fn with_lock<R>(work: impl FnOnce(&mut pg_sys::WalRcvData) -> R) -> R {
    // SAFETY: WalRcv lives as long as shared memory, and its fields are protected by this spinlock. Nothing can raise
    // an ERROR while it is held.
    unsafe {
        let shared = pg_sys::WalRcv;
        pg_sys::SpinLockAcquire(&raw mut (*shared).mutex);
        let result = work(&mut *shared);
        pg_sys::SpinLockRelease(&raw mut (*shared).mutex);
        result
    }
}
