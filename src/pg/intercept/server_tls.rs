//! Makes the server offer TLS with biha's certificate while the operator's `ssl` is off.
//!
//! No configuration file enables this, so a server without biha, a restored backup or a missing certificate cannot fail a start. The
//! parameters `ssl`, `ssl_cert_file` and `ssl_key_file` get variables of their own, and so keep the operator's values. PostgreSQL's
//! variables, from which the postmaster loads its certificate at the start and after each reload, are derived from those.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::io;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicPtr};

use once_cell::sync::OnceCell;

use crate::pg::processes::sharedpage::{self, Shareable};
use crate::pg::{compat, settings};

unsafe extern "C-unwind" {
    /// Loads the certificate. Unless the server is starting, a failure is logged and gives -1 (be-secure.c).
    fn secure_initialize(is_server_start: bool) -> c_int;
}

/// Whether the server is to offer TLS even if `ssl` is off. Each process applies a change at its next reload.
struct Wanted(AtomicBool);

// SAFETY: there is only an atomic.
unsafe impl Shareable for Wanted {}

/// `ssl_cert_file` or `ssl_key_file`.
struct FileParameter {
    /// The parameter's value.
    configured: &'static AtomicPtr<c_char>,
    /// The variable that PostgreSQL uses.
    in_force: &'static AtomicPtr<c_char>,
    /// biha's file.
    substitute: &'static CStr,
}

struct Parameters {
    wanted: &'static Wanted,
    ssl_configured: &'static AtomicBool,
    ssl_in_force: &'static AtomicBool,
    /// The certificate and the key.
    files: [FileParameter; 2],
}

const CERTIFICATE: usize = 0;
const KEY: usize = 1;

static PARAMETERS: OnceCell<Parameters> = OnceCell::new();

/// Takes over the three parameters. To be called once, in `_PG_init` of the postmaster. If this fails, the server starts with the
/// operator's settings alone, and a reload tries biha's files again.
pub fn install(certificate: &'static CStr, key: &'static CStr, is_wanted: bool) -> io::Result<()> {
    if settings::get(c"ssl_library").is_none_or(|name| name.is_empty()) {
        return if is_wanted { Err(io::Error::other("PostgreSQL was built without TLS")) } else { Ok(()) };
    }
    let wanted = sharedpage::map::<Wanted>()?;
    wanted.0.store(is_wanted, SeqCst);
    // SAFETY: this process has one thread. In every version these parameters have these types, and neither an assign hook nor a show
    // hook (guc_tables.c). No variable is ever freed.
    let parameters = unsafe {
        let ssl = &mut *compat::boolean_part(compat::find_setting(c"ssl"));
        let ssl_in_force = AtomicBool::from_ptr(ssl.variable);
        let ssl_configured: &AtomicBool = Box::leak(Box::new(AtomicBool::new(*ssl.variable)));
        ssl.variable = ssl_configured.as_ptr();
        ssl.assign_hook = Some(ssl_assigned);
        ssl.show_hook = Some(show_ssl);
        let files =
            [take_over::<CERTIFICATE>(c"ssl_cert_file", certificate), take_over::<KEY>(c"ssl_key_file", key)];
        PARAMETERS.get_or_init(|| Parameters { wanted, ssl_configured, ssl_in_force, files })
    };
    apply();
    // PostgreSQL loads the files right after the libraries, and a failure would end the start there.
    // SAFETY: the postmaster makes the same call at each reload.
    if uses_substitutes() && unsafe { secure_initialize(false) } != 0 {
        parameters.ssl_in_force.store(false, Relaxed);
        return Err(io::Error::other("the preceding message has the reason"));
    }
    Ok(())
}

/// # Safety
/// As in [`install`]; `name` is a string parameter.
unsafe fn take_over<const FILE: usize>(name: &CStr, substitute: &'static CStr) -> FileParameter {
    // SAFETY: the caller guarantees it.
    unsafe {
        let setting = &mut *compat::string_part(compat::find_setting(name));
        let in_force = AtomicPtr::from_ptr(setting.variable);
        let configured: &AtomicPtr<c_char> = Box::leak(Box::new(AtomicPtr::new(*setting.variable)));
        setting.variable = configured.as_ptr();
        setting.assign_hook = Some(file_assigned::<FILE>);
        setting.show_hook = Some(show_file::<FILE>);
        FileParameter { configured, in_force, substitute }
    }
}

/// Says for all processes whether TLS is to be offered. Returns whether this is a change; the caller must then request a reload.
pub fn set_wanted(is_wanted: bool) -> bool {
    PARAMETERS.get().is_some_and(|parameters| parameters.wanted.0.swap(is_wanted, SeqCst) != is_wanted)
}

/// Whether the server is to offer TLS with biha's files.
pub fn uses_substitutes() -> bool {
    PARAMETERS.get().is_some_and(|all| all.wanted.0.load(SeqCst) && !all.ssl_configured.load(Relaxed))
}

/// Derives PostgreSQL's variables. To be called in every reload.
pub fn apply() {
    if let Some(parameters) = PARAMETERS.get() {
        parameters.derive(parameters.ssl_configured.load(Relaxed));
    }
}

impl Parameters {
    fn derive(&self, ssl: bool) {
        let substitutes = !ssl && self.wanted.0.load(SeqCst);
        self.ssl_in_force.store(ssl || substitutes, Relaxed);
        for file in &self.files {
            let path =
                if substitutes { file.substitute.as_ptr().cast_mut() } else { file.configured.load(Relaxed) };
            file.in_force.store(path, Relaxed);
        }
    }
}

/// An assign hook runs before the parameter's variable has the new value.
extern "C-unwind" fn ssl_assigned(ssl: bool, _extra: *mut c_void) {
    if let Some(parameters) = PARAMETERS.get() {
        parameters.derive(ssl);
    }
}

/// PostgreSQL stores this very pointer next, and frees the previous one.
extern "C-unwind" fn file_assigned<const FILE: usize>(path: *const c_char, _extra: *mut c_void) {
    if let Some(FileParameter { in_force, substitute, .. }) = PARAMETERS.get().map(|all| &all.files[FILE])
        && in_force.load(Relaxed).cast_const() != substitute.as_ptr()
    {
        in_force.store(path.cast_mut(), Relaxed);
    }
}

extern "C-unwind" fn show_ssl() -> *const c_char {
    let is_on = PARAMETERS.get().is_some_and(|parameters| parameters.ssl_in_force.load(Relaxed));
    if is_on { c"on" } else { c"off" }.as_ptr()
}

extern "C-unwind" fn show_file<const FILE: usize>() -> *const c_char {
    let path = PARAMETERS.get().map(|parameters| parameters.files[FILE].in_force.load(Relaxed));
    path.filter(|path| !path.is_null()).map_or(c"".as_ptr(), <*mut c_char>::cast_const)
}
