//! Makes rows that arrive by subscription as durable as an acknowledged commit.
//!
//! A publisher never resends what its subscriber has confirmed, so that confirmation is the acknowledgement. PostgreSQL's workers
//! confirm whatever is on the local disk, and commit with `synchronous_commit = off` by default. A synchronous cluster adds two rules:
//!
//! 1. The workers commit synchronously, so their rows become visible when those of a client would.
//! 2. Each message to the publisher waits until the local WAL is replicated. The first rule does not imply that: a worker's COMMIT
//!    PREPARED calls no hook, a restarted worker confirms the last commit of its predecessor, and an apply worker confirms the commit of
//!    a parallel worker whose wait has failed.

use std::ffi::{c_char, c_int};

use once_cell::sync::OnceCell;
use pgrx::pg_guard;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{self, WalReceiverConn, WalReceiverFunctionsType};

use super::{settle, sites, synchronous};
use crate::pg::{process, xact};

/// The function table of libpqwalreceiver as PostgreSQL has loaded it, and the copy that replaces it.
struct Functions {
    original: WalReceiverFunctionsType,
    replacement: WalReceiverFunctionsType,
}

static FUNCTIONS: OnceCell<Functions> = OnceCell::new();

/// Whether this is an apply, parallel apply or table synchronization worker, and the cluster's commits wait for other nodes.
fn must_wait() -> bool {
    // SAFETY: the function only reads a variable of this process.
    (synchronous::is_enforced() || sites::is_wanted()) && unsafe { pg_sys::IsLogicalWorker() }
}

/// Applies the first rule to the transaction that is about to commit or to be prepared.
pub fn before_commit() {
    if !xact::commits_synchronously() && must_wait() {
        xact::commit_synchronously();
    }
}

/// Installs the second rule once this process has loaded libpqwalreceiver. Called at the end of every transaction, and raises no ERROR.
/// Between loading that library and streaming, a worker always sets up its replication origin in a transaction (worker.c, tablesync.c).
#[inline]
pub fn intercept_feedback() {
    // SAFETY: only the main thread uses the pointer, which is null or points to a static table. PostgreSQL never writes through it.
    unsafe {
        let loaded = pg_sys::WalReceiverFunctions;
        if !loaded.is_null() {
            let functions = FUNCTIONS.get_or_init(|| Functions {
                original: *loaded,
                replacement: WalReceiverFunctionsType { walrcv_send: Some(send_feedback), ..*loaded },
            });
            pg_sys::WalReceiverFunctions = (&raw const functions.replacement).cast_mut();
        }
    }
}

/// Drops the message if this node may not acknowledge commits. Each message supersedes the previous one, so nothing needs to be repeated.
#[pg_guard]
unsafe extern "C-unwind" fn send_feedback(
    connection: *mut WalReceiverConn,
    message: *const c_char,
    length: c_int,
) {
    if must_wait() {
        let is_durable = settle();
        // The wait may have reset the latch, which tells the worker of a reload or of a synchronized table.
        process::set_latch(process::my_latch());
        if !is_durable {
            return;
        }
    }
    if let Some(send) = FUNCTIONS.get().and_then(|functions| functions.original.walrcv_send) {
        // SAFETY: the arguments are passed on as they came, and the boundary turns an ERROR into a panic.
        unsafe { pg_guard_ffi_boundary(|| send(connection, message, length)) };
    }
}
