//! Detaches the startup process from the WAL receiver while that process has no `primary_conninfo`.
//!
//! The startup process assumes that it has requested any receiver that runs (`WaitForWALToBecomeAvailable` in xlogrecovery.c). It would
//! open old segments under the timeline of the agent's stream, miss new timelines, and terminate that stream. So its own pointer `WalRcv`
//! is redirected to a private structure of a stopped receiver. It then reads `pg_wal` as it does with log shipping.

use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};

use pgrx::pg_sys::{self, WalRcvData};

use crate::pg::wal::walreceiver::{self, State};

/// The structure in shared memory, while this process is detached from it.
static SHARED: AtomicPtr<WalRcvData> = AtomicPtr::new(ptr::null_mut());

/// To be called in the startup process when it has read its settings. Returns whether it is detached.
pub fn update() -> bool {
    let is_detached = || !SHARED.load(Relaxed).is_null();
    // SAFETY: the variable belongs to this process, and is null or points to a NUL-terminated text.
    let has_source = unsafe { pg_sys::PrimaryConnInfo.as_ref() }.is_some_and(|first| *first != 0);
    if has_source {
        attach();
    } else if !is_detached() && walreceiver::state() == State::Stopped {
        let private = Box::into_raw(Box::new(WalRcvData::default()));
        // SAFETY: this initializes what `WalRcvShmemInit` does, and a state of zero is "stopped". No function that uses the pointer
        // reads the settings.
        unsafe {
            pg_sys::SpinLockInit(&raw mut (*private).mutex);
            pg_sys::ConditionVariableInit(&raw mut (*private).walRcvStoppedCV);
            SHARED.store((&raw mut pg_sys::WalRcv).replace(private), Relaxed);
        }
    }
    is_detached()
}

/// Restores PostgreSQL's pointer. The end of recovery must stop any receiver, also after a promotion that biha has not requested.
pub fn attach() {
    let shared = SHARED.swap(ptr::null_mut(), Relaxed);
    if !shared.is_null() {
        // SAFETY: `update` has allocated the structure, and nothing else refers to it.
        drop(unsafe { Box::from_raw((&raw mut pg_sys::WalRcv).replace(shared)) });
    }
}
