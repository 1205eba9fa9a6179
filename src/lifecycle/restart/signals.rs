//! The postmaster's signal handlers, which tell an operator's stop from biha's restart in place.
//!
//! PostgreSQL ignores a stop signal that comes while it is already stopping. During a restart in place nobody but biha
//! would notice that the operator wants the server to stay down.
//!
//! biha requests a restart in place by SIGUSR2, which the postmaster does not use itself. The handler then does what
//! SIGINT would do, a fast shutdown. So SIGINT, SIGTERM and SIGQUIT always come from an operator or a service manager.
//! With one signal for both purposes the operator's could be lost: of two pending signals with the same number the
//! kernel keeps the first.
//!
//! At a shutdown PostgreSQL tells systemd that the service is stopping, which cannot be taken back. In a restart in
//! place it must not. libsystemd reads the variable `NOTIFY_SOCKET` at each call, so the variable is hidden meanwhile:
//! its first letter is changed.
//!
//! A client that connects during a shutdown gets a process that tells it so, once it has said who it is. The postmaster ends none of these
//! processes, and waits for each up to `authentication_timeout`. A client that has vanished, or whose address has moved, would hold up a
//! restart for a minute. So that limit is a second from then on.

use std::ffi::CStr;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU8, Ordering};
use std::time::Duration;

use libc::{c_int, c_void, siginfo_t};
use once_cell::sync::OnceCell;

use super::archiver;
use super::request::SharedPage;
use crate::lifecycle::messages::log;
use crate::pg::processes::postmaster;
use crate::pg::processes::signal::{self, Previous};

/// The signals with which operators stop a server: smart, fast and immediate shutdown.
pub const STOPS: [c_int; 3] = [libc::SIGTERM, libc::SIGINT, libc::SIGQUIT];
/// The signal with which biha requests a restart in place.
pub const RESTART: c_int = libc::SIGUSR2;

/// The alarm at which the archiver is checked. The postmaster itself ignores this signal.
const CHECK_ARCHIVER: c_int = libc::SIGALRM;

/// Where libsystemd finds the service manager.
const NOTIFY_SOCKET: &CStr = c"NOTIFY_SOCKET";

/// What biha's handlers need.
struct Handlers {
    page: &'static SharedPage,
    /// Process ID of the postmaster. Its children inherit the handlers, which then only pass signals on.
    postmaster: i32,
    /// PostgreSQL's handlers of [`STOPS`].
    stops: [Previous; 3],
    restart: Previous,
    check_archiver: Previous,
    /// First letter of the environment's string `NOTIFY_SOCKET=...`; null if there is none.
    notify_socket: AtomicPtr<u8>,
}

static HANDLERS: OnceCell<Handlers> = OnceCell::new();

/// An operator's stop was taken from the pending signals.
static STOP_TAKEN: AtomicBool = AtomicBool::new(false);

/// Installs biha's handlers, which call PostgreSQL's. To be called once, in `_PG_init` of the postmaster.
pub fn install_handlers(page: &'static SharedPage) -> io::Result<()> {
    let handlers = HANDLERS.get_or_init(|| Handlers {
        page,
        postmaster: own_pid(),
        stops: STOPS.map(|signo| Previous::of(signo).unwrap_or_else(|_| Previous::none())),
        restart: Previous::of(RESTART).unwrap_or_else(|_| Previous::none()),
        check_archiver: Previous::of(CHECK_ARCHIVER).unwrap_or_else(|_| Previous::none()),
        notify_socket: AtomicPtr::new(find_notify_socket()),
    });
    postmaster::prepare_hurried_logins()?;
    for (signo, previous) in STOPS.iter().zip(&handlers.stops) {
        previous.replace(*signo, on_stop)?;
    }
    fast(handlers).replace(CHECK_ARCHIVER, on_alarm)?;
    // The handler gets the signal mask of SIGINT, because it calls PostgreSQL's handler of that signal.
    fast(handlers).replace(RESTART, on_restart)
}

/// PostgreSQL's handler of SIGINT, a fast shutdown.
fn fast(handlers: &Handlers) -> &Previous {
    &handlers.stops[1]
}

fn own_pid() -> i32 {
    // SAFETY: always succeeds; async-signal-safe.
    unsafe { libc::getpid() }
}

/// Where the environment's string for `NOTIFY_SOCKET` begins; null if there is none.
fn find_notify_socket() -> *mut u8 {
    // SAFETY: getenv returns null or the value within its string in the environment, which begins with the
    // name and '='.
    unsafe {
        let value = libc::getenv(NOTIFY_SOCKET.as_ptr());
        if value.is_null() {
            std::ptr::null_mut()
        } else {
            value.cast::<u8>().sub(NOTIFY_SOCKET.to_bytes().len() + 1)
        }
    }
}

/// Hides the variable from libsystemd, or shows it again. Async-signal-safe.
fn show_notify_socket(handlers: &Handlers, shown: bool) {
    let place = handlers.notify_socket.load(Ordering::Relaxed);
    if !place.is_null() {
        // SAFETY: a writable byte of this process's environment, which PostgreSQL never moves after start.
        unsafe { AtomicU8::from_ptr(place) }.store(if shown { b'N' } else { b'X' }, Ordering::Relaxed);
    }
}

/// Ends what lasts only as long as a shutdown: libsystemd sees its socket again, and the archiver is not checked any
/// more.
pub fn leave_shutdown() {
    let Some(handlers) = HANDLERS.get() else { return };
    show_notify_socket(handlers, true);
    archiver::stop_checking();
    // An alarm may still be pending. The kernel drops it now that the signal is ignored again; in the new image it
    // would end the process.
    handlers.check_archiver.restore(CHECK_ARCHIVER);
    if archiver::was_terminated() {
        let hint = "WAL files that are marked .ready in pg_wal/archive_status are not in the archive.";
        log("the archiver was terminated because it had archived nothing for 20 s", Some(hint));
    }
}

/// Has an operator stopped the server since this process blocked all signals?
pub fn operator_stop_came() -> bool {
    STOP_TAKEN.load(Ordering::Relaxed) || signal::pending(&STOPS)
}

/// Waits for an operator's stop, where all signals are blocked. Returns its signal, if one came in time.
pub fn wait_for_stop(timeout: Duration) -> Option<c_int> {
    take_stop(&STOPS, timeout)
}

/// [`wait_for_stop`], which also returns when a child has ended.
pub fn wait_for_stop_or_child(timeout: Duration) -> Option<c_int> {
    let [term, int, quit] = STOPS;
    take_stop(&[term, int, quit, libc::SIGCHLD], timeout)
}

fn take_stop(signals: &[c_int], timeout: Duration) -> Option<c_int> {
    let stop = signal::take(signals, timeout).filter(|signo| STOPS.contains(signo));
    if stop.is_some() {
        STOP_TAKEN.store(true, Ordering::Relaxed);
    }
    stop
}

/// Handler of [`STOPS`]: notes that the operator stops the server, and does what PostgreSQL does.
extern "C" fn on_stop(signo: c_int, info: *mut siginfo_t, context: *mut c_void) {
    let Some(handlers) = HANDLERS.get() else { return };
    if own_pid() == handlers.postmaster {
        handlers.page.note_operator_stop();
        if signo == libc::SIGINT {
            handlers.page.note_fast_stop();
            postmaster::hurry_logins();
        }
        show_notify_socket(handlers, true);
    }
    if let Some(index) = STOPS.iter().position(|stop| *stop == signo) {
        handlers.stops[index].call(signo, info, context);
    }
}

/// Handler of [`RESTART`]: shuts down if the signal comes from the process that has left a request. Otherwise it
/// does what PostgreSQL does.
extern "C" fn on_restart(signo: c_int, info: *mut siginfo_t, context: *mut c_void) {
    let Some(handlers) = HANDLERS.get() else { return };
    let is_requested = own_pid() == handlers.postmaster && handlers.page.has_request_of(signal::sender(info));
    if is_requested && !handlers.page.operator_stopping() {
        show_notify_socket(handlers, false);
        handlers.page.note_fast_stop();
        postmaster::hurry_logins();
        if handlers.page.is_sealed() {
            let [.., immediate] = &handlers.stops;
            immediate.call(libc::SIGQUIT, info, context);
        } else {
            archiver::start_checking();
            fast(handlers).call(libc::SIGINT, info, context);
        }
    } else {
        handlers.restart.call(signo, info, context);
    }
}

/// Handler of [`CHECK_ARCHIVER`].
extern "C" fn on_alarm(_signo: c_int, _info: *mut siginfo_t, _context: *mut c_void) {
    let Some(handlers) = HANDLERS.get() else { return };
    if own_pid() == handlers.postmaster {
        // Once an operator stops the server, PostgreSQL alone decides how long it waits for the archiver.
        if !handlers.page.operator_stopping() {
            archiver::check();
        }
    }
}
