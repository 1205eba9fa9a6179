//! Calls a function when this WAL sender begins a stream. The sender holds its slot by then, and PostgreSQL has not yet compared its name
//! with `synchronous_standby_names` (`StartReplication` in walsender.c).

use std::ffi::{c_char, c_int};

use once_cell::sync::OnceCell;
use pgrx::pg_guard;
use pgrx::pg_sys::submodules::ffi::pg_guard_ffi_boundary;

use super::comm_methods::{self, Methods};

/// The message that begins a stream.
const COPY_BOTH: c_char = b'W' as c_char;

struct Watch {
    usual: Methods,
    ours: Methods,
    on_start: fn(),
}

static WATCH: OnceCell<Watch> = OnceCell::new();

/// Only the first call counts.
pub fn watch(on_start: fn()) {
    let usual = comm_methods::current();
    if let Ok(watch) = WATCH.try_insert(Watch { usual, ours: Methods { put_message, ..usual }, on_start }) {
        comm_methods::replace(&watch.ours);
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn put_message(kind: c_char, data: *const c_char, length: usize) -> c_int {
    let Some(watch) = WATCH.get() else { return 0 };
    if kind == COPY_BOTH {
        (watch.on_start)();
    }
    // SAFETY: the arguments are passed on as they came.
    unsafe { pg_guard_ffi_boundary(|| (watch.usual.put_message)(kind, data, length)) }
}
