//! Delays the costly part of a session's exit while the leadership moves away from this server.
//!
//! The postmaster's death and the seal of a switchover end many sessions at once, and the kernel needs up to tens of milliseconds of CPU
//! time to unmap the shared buffers of each. The controller's goodbye, the other sessions' error messages and the refusal of new
//! connections would queue behind that work. So a session closes its connection first, and its process exits later.

use std::os::fd::{BorrowedFd, RawFd};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use biha_core::Millis;
use once_cell::sync::OnceCell;
use pgrx::pg_sys;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::board::{self, clients};
use crate::pg::processes::postmaster;
use crate::pg::{client, clock, probe_session};

/// A server with no more sessions than this has no delay, because a new postmaster cannot start before the last exit.
const FEW_SESSIONS: usize = 16;
/// The delay in ms, from the end of the first session.
const DELAY: Millis = 500;

/// What [`finish`] needs to know after PostgreSQL's exit callbacks.
struct Exit {
    code: i32,
    socket: RawFd,
    delay: Option<Duration>,
}

static EXIT: OnceCell<Exit> = OnceCell::new();

/// Called once in each process that has a client.
pub fn register() {
    postmaster::at_exit(on_proc_exit);
}

/// Called in a session that noticed the postmaster's death while waiting for its client. Even the error message is delayed, unless the
/// client sends something. Raises no ERROR.
pub fn delay_idle_orphan() {
    let Some(socket) = client::socket() else { return };
    // SAFETY: the connection stays open until this process exits.
    let socket = unsafe { BorrowedFd::borrow_raw(socket) };
    // The signal for the parent's death interrupts the wait.
    while let Some(delay) = remaining_delay().and_then(|delay| Timespec::try_from(delay).ok()) {
        if poll(&mut [PollFd::new(&socket, PollFlags::IN)], Some(&delay)) == Ok(1) {
            break;
        }
    }
}

/// The first caller decides for all sessions.
fn remaining_delay() -> Option<Duration> {
    let (end, now) = (&board::gate().exits_delayed_until, clock::boottime());
    let delay = || if clients::sessions().nth(FEW_SESSIONS).is_some() { DELAY } else { 0 };
    let _ = end.try_update(SeqCst, SeqCst, |end| (end == 0).then(|| now + delay()));
    end.load(SeqCst).checked_sub(now).filter(|ms| *ms > 0).map(Duration::from_millis)
}

/// Runs after the session has released its locks and its slots, and before PostgreSQL forgets the socket.
unsafe extern "C-unwind" fn on_proc_exit(code: i32, _argument: pg_sys::Datum) {
    let is_leaving = board::hold().sealed_at().is_some() || postmaster::has_died();
    let delay = is_leaving.then(remaining_delay).flatten();
    if let Some(socket) = client::socket()
        && (delay.is_some() || probe_session::is_this_process())
        && EXIT.set(Exit { code, socket, delay }).is_ok()
    {
        // SAFETY: PostgreSQL never unloads the library. The handler that is registered last runs first (atexit(3)).
        unsafe { libc::atexit(finish) };
    }
}

extern "C" fn finish() {
    let Some(&Exit { code, socket, delay }) = EXIT.get() else { return };
    // The libraries' destructors would take a quarter of the CPU time of the probe's login.
    let Some(delay) = delay else { postmaster::exit_at_once(code) };
    // SAFETY: PostgreSQL has ended the TLS session, and has left the descriptor open without a reference to it (`socket_close`, pqcomm.c).
    unsafe { libc::close(socket) };
    std::thread::sleep(delay);
}
