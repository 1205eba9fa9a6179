//! Settings that only serve to ask the server a question: SET fails if the answer is "no".

use std::ffi::{CStr, CString, c_char, c_void};

use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting, pg_sys};

/// A check hook has no argument for its setting, so each setting needs its own type.
pub trait Checked: Sized {
    /// The message with which SET refuses this value, if it does.
    fn refusal(value: &str) -> Option<String>;

    /// To be called in `_PG_init`.
    fn define(name: &'static CStr, summary: &'static CStr) {
        let unused = Box::leak(Box::new(GucSetting::<Option<CString>>::new(Some(c""))));
        // SAFETY: the function has the signature of a check hook. PostgreSQL never unloads the library, so it stays valid.
        unsafe {
            GucRegistry::define_string_guc_with_hooks(
                name,
                summary,
                c"",
                unused,
                GucContext::Userset,
                GucFlags::NO_SHOW_ALL | GucFlags::DISALLOW_IN_FILE,
                Some(check::<Self>),
                None,
                None,
            );
        }
    }
}

unsafe extern "C-unwind" fn check<Setting: Checked>(
    value: *mut *mut c_char,
    _extra: *mut *mut c_void,
    source: pg_sys::GucSource::Type,
) -> bool {
    // SAFETY: this is the expansion of `pg_guard`, which accepts no generic function. ParallelWorkerNumber is a plain variable of this
    // process. PostgreSQL passes a pointer to the new value. It reports the text when the hook returns false, and the copy lives until then.
    unsafe {
        pgrx::pgrx_extern_c_guard(move || {
            // Only SET asks. A parallel worker copies the values of its leader.
            if source != pg_sys::GucSource::PGC_S_SESSION
                || pg_sys::ParallelWorkerNumber >= 0
                || (*value).is_null()
            {
                return true;
            }
            let asked = CStr::from_ptr(*value).to_string_lossy().into_owned();
            let Some(text) = Setting::refusal(&asked).and_then(|text| CString::new(text).ok()) else {
                return true;
            };
            pg_sys::GUC_check_errmsg_string = pg_sys::pstrdup(text.as_ptr());
            false
        })
    }
}
