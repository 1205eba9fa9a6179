//! Read-only settings whose value is computed each time that it is shown.

use std::ffi::{CStr, CString, c_char};

use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting, pg_sys};

/// A show hook has no argument, so each setting needs its own type.
pub trait Shown: Sized {
    fn value() -> String;

    /// To be called in `_PG_init`.
    fn define(name: &'static CStr, summary: &'static CStr, detail: &'static CStr, flags: GucFlags) {
        let unused = Box::leak(Box::new(GucSetting::<Option<CString>>::new(None)));
        let flags = flags | GucFlags::DISALLOW_IN_FILE;
        // SAFETY: the hook is guarded, and returns a NUL-terminated text.
        unsafe {
            GucRegistry::define_string_guc_with_hooks(
                name,
                summary,
                detail,
                unused,
                GucContext::Internal,
                flags,
                None,
                None,
                Some(show::<Self>),
            );
        }
    }
}

unsafe extern "C-unwind" fn show<Setting: Shown>() -> *const c_char {
    // SAFETY: this is the expansion of `pg_guard`, which accepts no generic function. The copy lies in the caller's memory context.
    unsafe {
        pgrx::pgrx_extern_c_guard(|| {
            let text = Setting::value();
            pg_sys::pnstrdup(text.as_ptr().cast(), text.len()).cast_const()
        })
    }
}
