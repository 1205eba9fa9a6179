//! Limits how much this session sends its client a second. pg_rewind has no such option, so its source sees to it.

use std::cell::Cell;
use std::ffi::{c_char, c_int};
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use once_cell::sync::OnceCell;
use pgrx::pg_guard;
use pgrx::pg_sys::submodules::ffi::pg_guard_ffi_boundary;

use super::comm_methods::{self, Methods};
use crate::pg::processes::{interrupts, wait};

/// The session sleeps only when it is so far ahead, and not for each small message.
const MIN_SLEEP: Duration = Duration::from_millis(20);

struct Throttle {
    usual: Methods,
    ours: Methods,
    /// In kB a second.
    rate: NonZeroU32,
}

static THROTTLE: OnceCell<Throttle> = OnceCell::new();

thread_local! {
    /// When all that was sent would have been sent at the allowed rate.
    static DUE: Cell<Instant> = Cell::new(Instant::now());
}

/// From now on this session sends at most so many kB a second. Only the first call counts.
pub fn limit_to(rate: NonZeroU32) {
    let usual = comm_methods::current();
    if let Ok(throttle) =
        THROTTLE.try_insert(Throttle { usual, ours: Methods { put_message, ..usual }, rate })
    {
        comm_methods::replace(&throttle.ours);
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn put_message(kind: c_char, data: *const c_char, length: usize) -> c_int {
    let Some(throttle) = THROTTLE.get() else { return 0 };
    let takes = Duration::from_secs(length as u64) / 1024 / throttle.rate.get();
    DUE.set(DUE.get().max(Instant::now()) + takes);
    let ahead = || DUE.get().saturating_duration_since(Instant::now());
    // Only rows wait: the error with which a session ends must not hold up a shutdown.
    while kind == b'D' as c_char && ahead() > MIN_SLEEP && !interrupts::pending() {
        wait::latch(ahead().saturating_sub(MIN_SLEEP / 2));
    }
    // SAFETY: the arguments are passed on as they came.
    unsafe { pg_guard_ffi_boundary(|| (throttle.usual.put_message)(kind, data, length)) }
}
