//! Settings whose `SHOW` starts a program or reads files: who may read them, and when that work is done.
//!
//! PostgreSQL 15 computes the value of every setting for `pg_settings`, including those that it then hides (`GetConfigOptionByNum` in
//! guc.c). A show hook is not told why it is called, so each query of that view by any user would do that work. The settings are
//! visited in alphabetical order, however. So each of these settings is directly preceded by a hidden marker setting, whose show hook
//! announces the scan. Later versions call neither hook.

use std::ffi::{CStr, CString, c_char};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::pg::report::ToPostgres;
use biha_core::Diagnostic;
use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting, PgSqlErrorCode, pg_sys};

const MANAGERS: &CStr = c"BIHA_CLUSTER_MANAGEMENT_ROLE";

/// Whether the setting that was shown last is a marker.
static FOLLOWS_MARKER: AtomicBool = AtomicBool::new(false);

/// Defines the marker for a setting. `name` is the setting's name without its last letter, so that no other setting sorts between them.
pub fn define_marker(name: &'static CStr) {
    // It is never written, so all markers can share it.
    static VALUE: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
    unsafe extern "C-unwind" fn show() -> *const c_char {
        FOLLOWS_MARKER.store(true, Relaxed);
        c"".as_ptr()
    }
    // SAFETY: the function has the signature of a show hook, and returns a static NUL-terminated text.
    unsafe {
        GucRegistry::define_string_guc_with_hooks(
            name,
            c"Internal: keeps a scan of pg_settings from computing the next setting.",
            c"",
            &VALUE,
            GucContext::Internal,
            GucFlags::NO_SHOW_ALL | GucFlags::SUPERUSER_ONLY | GucFlags::DISALLOW_IN_FILE,
            None,
            None,
            Some(show),
        );
    }
}

/// Whether the value is going to be discarded. To be called once, and first, in the show hook of a setting that has a marker.
pub fn is_scan() -> bool {
    FOLLOWS_MARKER.swap(false, Relaxed)
}

/// To be called first in the show hook of `setting`. Returns false if the value is going to be discarded, and raises an ERROR if the user
/// may not start the program.
pub fn is_requested(setting: &str, function: &str) -> bool {
    if is_scan() {
        return false;
    }
    require_manager(setting, function);
    true
}

/// Raises an ERROR unless the current user is a superuser or may call `function`, which replaces `setting`, as a manager of the
/// cluster. PostgreSQL's own check also admits `pg_read_all_settings`, which is meant to be read-only. Managers are admitted because
/// bihactl reads these settings as one.
fn require_manager(setting: &str, function: &str) {
    // SAFETY: a show hook runs in a transaction, and these functions only read the catalog. An unknown role gives InvalidOid.
    let is_allowed = unsafe {
        let managers = pg_sys::get_role_oid(MANAGERS.as_ptr(), true);
        pg_sys::superuser()
            || managers != pg_sys::InvalidOid && pg_sys::has_privs_of_role(pg_sys::GetUserId(), managers)
    };
    if !is_allowed {
        let message = format!("permission denied to examine \"{setting}\"");
        Diagnostic::new(message).detail("Reading this parameter starts a program, which only superusers and members of BIHA_CLUSTER_MANAGEMENT_ROLE may do.").hint(format!("Other roles can be granted EXECUTE on {function}.")).raise(PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE);
    }
}
