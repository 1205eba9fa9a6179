//! A timer that wakes this process while it waits in a loop of PostgreSQL's.

use std::ffi::c_int;
use std::time::Duration;

use once_cell::sync::OnceCell;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;

// pgrx has no bindings for src/include/utils/timeout.h.
unsafe extern "C-unwind" {
    fn RegisterTimeout(id: c_int, handler: extern "C" fn()) -> c_int;
    fn enable_timeout_after(id: c_int, delay_ms: c_int);
}

/// The value of `USER_TIMEOUT` differs between versions. `RegisterTimeout` allocates a timeout for every greater value too.
const USER_TIMEOUT: c_int = c_int::MAX;

static TIMEOUT: OnceCell<c_int> = OnceCell::new();

/// PostgreSQL sets the latch for every timeout (`handle_sig_alarm` in timeout.c).
extern "C" fn on_expiry() {}

/// Sets this process's latch after `delay`, and replaces any earlier request. Only for the main thread of a session or WAL sender.
pub fn wake_after(delay: Duration) {
    let delay_ms = delay.as_millis().try_into().unwrap_or(c_int::MAX);
    // SAFETY: these processes initialize their timeouts before authentication, and the handler does nothing.
    unsafe {
        let id = *TIMEOUT.get_or_init(|| pg_guard_ffi_boundary(|| RegisterTimeout(USER_TIMEOUT, on_expiry)));
        pg_guard_ffi_boundary(|| enable_timeout_after(id, delay_ms));
    }
}
