//! Shows biha each WAL summary that an incremental backup is about to merge, and adds a hint when PostgreSQL refuses such a backup.
//!
//! A base backup has no hook, but it logs the name of each summary at the level DEBUG1. A WAL sender therefore lowers its
//! `log_min_messages`, and keeps the additional messages out of the log.

use std::ffi::CStr;

use once_cell::sync::OnceCell;
use pgrx::{pg_guard, pg_sys};

use crate::pg::{compat, log_hook, settings};

/// The function that checks the earlier backup and merges the summaries (basebackup_incremental.c).
const PREPARATION: &CStr = c"PrepareForIncrementalBackup";

/// What a WAL sender does during the preparation of an incremental backup.
pub struct Watcher {
    /// Gets the text that names each summary. It may raise an ERROR, which ends the backup.
    pub before_summary: Option<fn(&str)>,
    /// The hint for PostgreSQL's own errors.
    pub hint: &'static CStr,
}

struct Installed {
    watcher: Watcher,
    /// The operator's `log_min_messages` at the login.
    log_level: i32,
    next: pg_sys::emit_log_hook_type,
}

static INSTALLED: OnceCell<Installed> = OnceCell::new();

/// To be called at the login of a WAL sender.
pub fn watch(watcher: Watcher) {
    let log_level = compat::log_level();
    if watcher.before_summary.is_some() && log_level > pg_sys::DEBUG1 as i32 {
        settings::set_for_session(c"log_min_messages", c"debug1");
    }
    // SAFETY: only the main thread logs, and PostgreSQL never unloads the library.
    unsafe {
        if INSTALLED.set(Installed { watcher, log_level, next: pg_sys::emit_log_hook }).is_ok() {
            pg_sys::emit_log_hook = Some(on_message);
        }
    }
}

/// Nothing in here has a destructor.
unsafe extern "C-unwind" fn on_message(message: *mut pg_sys::ErrorData) {
    let Some(Installed { watcher, log_level, next }) = INSTALLED.get() else { return };
    // SAFETY: PostgreSQL passes the message that it is about to log. It frees the hint with the message, so the hint is a copy.
    unsafe {
        let (level, routine) = ((*message).elevel, (*message).funcname);
        if !routine.is_null() && CStr::from_ptr(routine) == PREPARATION {
            if level == pg_sys::DEBUG1 as i32 {
                before_summary(message);
            } else if level == pg_sys::PGERROR as i32 && (*message).hint.is_null() {
                (*message).hint =
                    pg_sys::MemoryContextStrdup((*message).assoc_context, watcher.hint.as_ptr());
            }
        }
        if watcher.before_summary.is_some() && !log_hook::is_logged(level, *log_level) {
            (*message).output_to_server = false;
        } else if let Some(next) = next {
            next(message);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn before_summary(message: *mut pg_sys::ErrorData) {
    // SAFETY: the text is NUL-terminated or missing. It is copied, because an ERROR resets its memory context.
    let text = unsafe {
        (*message).message.as_ref().map(|text| CStr::from_ptr(text).to_string_lossy().into_owned())
    };
    let callback = INSTALLED.get().and_then(|installed| installed.watcher.before_summary);
    if let (Some(text), Some(callback)) = (text, callback) {
        callback(&text);
    }
}
