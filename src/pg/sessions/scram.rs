//! Makes and checks the SCRAM verifiers of passwords.

use std::ffi::{CStr, CString, c_char, c_int};
use std::ptr;

use pgrx::pg_sys;

unsafe extern "C-unwind" {
    /// Makes the SCRAM verifier of a password (libpq/scram.h). `encrypt_password` would return a password that looks like a hash as it is.
    fn pg_be_scram_build_secret(password: *const c_char) -> *mut c_char;
    /// Compares a password with what is stored of it.
    fn plain_crypt_verify(
        role: *const c_char,
        stored: *const c_char,
        password: *const c_char,
        why: *mut *const c_char,
    ) -> c_int;
}

/// How a SCRAM verifier begins. biha's rules in pg_hba.conf ask for one, whatever `password_encryption` says.
const SCRAM_PREFIX: &str = "SCRAM-SHA-256$";
/// PostgreSQL's `STATUS_OK` (c.h).
const STATUS_OK: c_int = 0;

/// Whether `stored` is a SCRAM verifier of this password.
pub fn is_verifier_of(stored: &str, password: &str) -> bool {
    let (Ok(stored_text), Ok(password)) = (CString::new(stored), CString::new(password)) else {
        return false;
    };
    let mut why = ptr::null();
    // SAFETY: all texts are NUL-terminated, and only read.
    stored.starts_with(SCRAM_PREFIX)
        && unsafe { plain_crypt_verify(c"".as_ptr(), stored_text.as_ptr(), password.as_ptr(), &mut why) }
            == STATUS_OK
}

/// Only the verifier goes into a statement, so that no log and no statistics can have the password.
pub fn verifier(password: &str) -> String {
    let Ok(password) = CString::new(password) else { return String::new() };
    // SAFETY: the text is NUL-terminated. The function returns a new one, or raises an ERROR.
    unsafe {
        let stored =
            pg_sys::submodules::ffi::pg_guard_ffi_boundary(|| pg_be_scram_build_secret(password.as_ptr()));
        CStr::from_ptr(stored).to_string_lossy().into_owned()
    }
}
