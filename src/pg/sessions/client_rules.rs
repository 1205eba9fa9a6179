//! pg_hba.conf and pg_ident.conf, as PostgreSQL reads them at a start.

use pgrx::pg_sys::submodules::ffi::pg_guard_ffi_boundary;

unsafe extern "C-unwind" {
    /// The same in PostgreSQL 15 to 19 (libpq/hba.h).
    fn load_hba() -> bool;
    fn load_ident() -> bool;
}

/// Reads `hba_file`, and logs the mistakes in it. Returns whether a server would start with it. To be called in
/// `_PG_init`, of a process that serves no clients.
pub fn load() -> bool {
    // SAFETY: the postmaster calls this function itself, a little later in its start. If it raises an ERROR, the boundary
    // turns that into a panic.
    unsafe { pg_guard_ffi_boundary(|| load_hba()) }
}

/// As [`load`], for `ident_file`. A server starts although that file has a mistake, but it has no user name maps then.
pub fn load_maps() -> bool {
    // SAFETY: as in `load`.
    unsafe { pg_guard_ffi_boundary(|| load_ident()) }
}
