//! Makes a session on a primary report `in_hot_standby`, by which libpq and other drivers recognize a standby.
//!
//! PostgreSQL takes the value from the setting's show hook, and sends it to the client at the login and whenever the variable has changed.

use std::ffi::{CStr, c_char};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use pgrx::pg_sys;

use crate::pg::{compat, settings};

const NAME: &CStr = c"in_hot_standby";

static IS_ON: AtomicBool = AtomicBool::new(false);

/// To be called during the login, after recovery has ended.
pub fn begin() {
    IS_ON.store(true, Relaxed);
    // SAFETY: all supported versions have this Boolean setting, and its record belongs to this process.
    unsafe { (*compat::boolean_part(compat::find_setting(NAME))).show_hook = Some(show) };
}

/// Tells the client, with the next reply, that the server is no standby. Returns false if no setting may change now.
pub fn end() -> bool {
    // SAFETY: the function only reads this process's transaction state.
    if unsafe { pg_sys::IsInParallelMode() } {
        return false;
    }
    IS_ON.store(false, Relaxed);
    // `ReportChangedGUCOptions` in guc.c takes this for a promotion.
    settings::set_read_only(NAME, "true");
    true
}

extern "C-unwind" fn show() -> *const c_char {
    if IS_ON.load(Relaxed) { c"on".as_ptr() } else { c"off".as_ptr() }
}
