//! Lets the WAL receiver ask its source to keep dead rows of the catalogs while `hot_standby_feedback` is off.
//!
//! That setting would also keep the dead rows of all tables for each query on the standby. The message has separate fields for the two
//! (`XLogWalRcvSendHSFeedback` in walreceiver.c).

use std::ffi::{c_char, c_int};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use biha_core::Millis;
use once_cell::sync::OnceCell;
use pgrx::pg_guard;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{self, WalReceiverConn, WalReceiverFunctionsType};

use crate::pg::clock;

/// Returns the oldest full transaction ID whose rows are needed, 0 if there is none, or `None` if that is not known yet.
pub type Policy = fn() -> Option<u64>;

const FEEDBACK: u8 = b'h';
const NOTHING_SENT: u64 = u64::MAX;
/// A request for rows is repeated after so many ms, because the source may have recreated the slot.
const REPEAT_AFTER: Millis = 1000;

struct Replaced {
    usual: WalReceiverFunctionsType,
    ours: WalReceiverFunctionsType,
    policy: Policy,
}

static REPLACED: OnceCell<Replaced> = OnceCell::new();
/// The value that this receiver has sent last.
static SENT: AtomicU64 = AtomicU64::new(NOTHING_SENT);
static SENT_AT: AtomicU64 = AtomicU64::new(0);

/// To be called in the postmaster's `_PG_init`, after libpqwalreceiver is loaded.
pub fn install(policy: Policy) {
    // SAFETY: this process has one thread. The pointer leads to a static table, through which PostgreSQL never writes.
    unsafe {
        let Some(&usual) = pg_sys::WalReceiverFunctions.as_ref() else { return };
        let ours =
            WalReceiverFunctionsType { walrcv_receive: Some(receive), walrcv_send: Some(send), ..usual };
        if let Ok(replaced) = REPLACED.try_insert(Replaced { usual, ours, policy }) {
            pg_sys::WalReceiverFunctions = (&raw const replaced.ours).cast_mut();
        }
    }
}

/// Logical replication workers use the same functions.
fn is_in_charge() -> bool {
    // SAFETY: these are plain variables of this process.
    unsafe { pg_sys::MyBackendType == pg_sys::BackendType::B_WAL_RECEIVER && !pg_sys::hot_standby_feedback }
}

/// The receiver calls this whenever it wakes.
#[pg_guard]
unsafe extern "C-unwind" fn receive(
    connection: *mut WalReceiverConn,
    buffer: *mut *mut c_char,
    socket: *mut pg_sys::pgsocket,
) -> c_int {
    let Some(Replaced { usual, policy, .. }) = REPLACED.get() else { return -1 };
    let (Some(receive), Some(send)) = (usual.walrcv_receive, usual.walrcv_send) else { return -1 };
    // SAFETY: the arguments are passed on as they came.
    let length = unsafe { pg_guard_ffi_boundary(|| receive(connection, buffer, socket)) };
    // With another length the receiver still needs the buffer, or the stream has ended.
    if length == 0
        && is_in_charge()
        && let Some(oldest) = policy()
        && (SENT.swap(oldest, Relaxed) != oldest
            || oldest != 0 && clock::boottime() >= SENT_AT.load(Relaxed) + REPEAT_AFTER)
    {
        SENT_AT.store(clock::boottime(), Relaxed);
        let message = message(oldest);
        // SAFETY: the connection is streaming, and the message has this length.
        unsafe {
            pg_guard_ffi_boundary(|| send(connection, message.as_ptr().cast(), message.len() as c_int))
        };
    }
    length
}

/// Omits the message with which PostgreSQL withdraws all feedback. Even a moment without feedback would let a vacuum remove the rows.
#[pg_guard]
unsafe extern "C-unwind" fn send(connection: *mut WalReceiverConn, message: *const c_char, length: c_int) {
    let Some(send) = REPLACED.get().and_then(|replaced| replaced.usual.walrcv_send) else { return };
    // SAFETY: the message has `length` bytes, and the arguments are passed on as they came.
    unsafe {
        if length > 0 && message.cast::<u8>().read() == FEEDBACK {
            SENT.store(NOTHING_SENT, Relaxed);
            if is_in_charge() {
                return;
            }
        }
        pg_guard_ffi_boundary(|| send(connection, message, length));
    }
}

/// The time, then the ID and the epoch for tables, then the same for the catalogs.
fn message(oldest: u64) -> Vec<u8> {
    // SAFETY: the function only reads the clock.
    let now = unsafe { pg_sys::GetCurrentTimestamp() };
    let (id, epoch) = (oldest as u32, (oldest >> 32) as u32);
    [&[FEEDBACK][..], &now.to_be_bytes(), &[0; 8], &id.to_be_bytes(), &epoch.to_be_bytes()].concat()
}
