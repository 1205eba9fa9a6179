//! Runs a function when the postmaster has loaded all of `shared_preload_libraries`.

use once_cell::sync::OnceCell;
use pgrx::pg_sys::submodules::ffi::pg_guard_ffi_boundary;
use pgrx::{pg_guard, pg_sys};

/// The function, and the hook that was installed before.
static WAITING: OnceCell<(fn(), pg_sys::shmem_request_hook_type)> = OnceCell::new();

/// To be called once, in `_PG_init`. The same chain of hooks requests biha's locks, so no server starts without this function.
pub fn run(function: fn()) {
    // SAFETY: this process has one thread, and PostgreSQL never unloads the library.
    unsafe {
        if WAITING.set((function, pg_sys::shmem_request_hook)).is_ok() {
            pg_sys::shmem_request_hook = Some(on_request);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn on_request() {
    let Some((function, previous)) = WAITING.get() else { return };
    if let Some(previous) = previous {
        // SAFETY: the hook has no arguments, and PostgreSQL would have called it now.
        unsafe { pg_guard_ffi_boundary(|| previous()) };
    }
    function();
}
