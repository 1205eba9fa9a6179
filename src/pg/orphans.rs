//! Delays the exit of sessions whose postmaster has died.
//!
//! The death wakes all sessions at once, and each exit takes about a millisecond of CPU time. The controller, which tells the other nodes,
//! and the sessions whose clients wait for an answer would queue behind thousands of exits.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use once_cell::sync::OnceCell;
use pgrx::pg_sys;

use super::client;
use super::sharedpage::{self, Shareable};

/// The number of sessions that exit immediately. A new postmaster cannot start before the last exit, so a server with few sessions has no delay.
const UNDELAYED: u32 = 16;
/// The delay of the others, unless their clients send something.
const DELAY: Duration = Duration::from_millis(500);

/// How many sessions have noticed the death.
struct Count(AtomicU32);
// SAFETY: it is an atomic, for which zero is a valid value.
unsafe impl Shareable for Count {}

static COUNT: OnceCell<&'static Count> = OnceCell::new();

unsafe extern "C" {
    /// The pipe whose other end only the postmaster holds open (postmaster.h).
    static postmaster_alive_fds: [libc::c_int; 2];
}

/// Called in `_PG_init` of a member.
pub fn init() {
    // Without the page no session is delayed.
    if let Ok(page) = sharedpage::map::<Count>() {
        let _ = COUNT.set(page);
    }
}

/// Called before a FATAL message is logged. Waits if this session is idle and has lost its postmaster. Raises no ERROR.
pub(super) fn delay_exit() {
    // SAFETY: these are plain variables of this process. The query string is null between two commands.
    let (is_idle, pipe) =
        unsafe { (pg_sys::debug_query_string.is_null() && !pg_sys::am_walsender, postmaster_alive_fds[0]) };
    let (Some(socket), Some(Count(count))) = (client::socket(), COUNT.get()) else { return };
    if is_idle && is_readable(pipe, Duration::ZERO) && count.fetch_add(1, Relaxed) >= UNDELAYED {
        let since = Instant::now();
        // The signal for the parent's death interrupts the wait.
        while DELAY.checked_sub(since.elapsed()).is_some_and(|rest| !is_readable(socket, rest)) {}
    }
}

fn is_readable(fd: libc::c_int, timeout: Duration) -> bool {
    let mut entry = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
    // SAFETY: the call uses only this one entry.
    unsafe { libc::poll(&mut entry, 1, timeout.as_micros().div_ceil(1000) as libc::c_int) > 0 }
}
