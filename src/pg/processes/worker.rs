//! For background workers without a database connection: their loop, their end, and threads.

use std::os::fd::RawFd;
use std::thread::JoinHandle;
use std::time::Duration;

use biha_core::Millis;
use pgrx::bgworkers::{BackgroundWorker, BackgroundWorkerBuilder, BgWorkerStartTime, SignalWakeFlags};
use pgrx::pg_sys;

use crate::pg::processes::postmaster;
use crate::pg::{compat, settings};

/// Why a wait has ended.
#[derive(Clone, Copy, Debug)]
pub struct Woken {
    /// The postmaster has died.
    pub postmaster_died: bool,
}

/// Registers a background worker of this name, whose main function is `main`. The postmaster starts it together with
/// the server, and again one second after it has ended. Called in `_PG_init`.
pub fn register(name: &str, main: &str) {
    builder(name, main).set_restart_time(Some(Duration::from_secs(1))).load();
}

/// What all of biha's workers have in common.
pub(in crate::pg) fn builder(name: &str, main: &str) -> BackgroundWorkerBuilder {
    BackgroundWorkerBuilder::new(name)
        .set_type(name)
        .set_library("biha")
        .set_function(main)
        .enable_shmem_access(None)
        .set_start_time(BgWorkerStartTime::PostmasterStart)
}

/// Installs handlers that set a flag and the latch for SIGHUP and SIGTERM, and unblocks signals.
pub fn handle_signals() {
    BackgroundWorker::attach_signal_handlers(SignalWakeFlags::SIGHUP | SignalWakeFlags::SIGTERM);
    // Until now PostgreSQL has ignored SIGHUP (bgworker.c, `StartBackgroundWorker`). One that has come since the fork
    // is lost, so the settings may have changed.
    settings::reload();
}

/// Whether a SIGTERM has come since the last call.
pub fn told_to_stop() -> bool {
    BackgroundWorker::sigterm_received()
}

/// Reads the configuration files again if a SIGHUP has come since the last call. Returns whether it has.
pub fn reload_if_told() -> bool {
    if !BackgroundWorker::sighup_received() {
        return false;
    }
    settings::reload();
    true
}

/// Waits for this process's latch, the descriptor, the postmaster's death or `timeout` ms, and resets the latch.
pub fn wait(descriptor: RawFd, timeout: Millis) -> Woken {
    let events =
        pg_sys::WL_LATCH_SET | pg_sys::WL_SOCKET_READABLE | pg_sys::WL_TIMEOUT | pg_sys::WL_POSTMASTER_DEATH;
    // SAFETY: MyLatch points to this process's own latch, and the caller keeps the descriptor open during the call.
    let woken = unsafe {
        let woken = pg_sys::WaitLatchOrSocket(
            pg_sys::MyLatch,
            events as i32,
            descriptor,
            i64::try_from(timeout).unwrap_or(i64::MAX),
            pg_sys::PG_WAIT_EXTENSION,
        );
        pg_sys::ResetLatch(pg_sys::MyLatch);
        woken as u32
    };
    Woken { postmaster_died: woken & pg_sys::WL_POSTMASTER_DEATH != 0 }
}

/// Waits as [`wait`] does, without the five system calls that prepare and end each of those waits. It is never freed.
pub struct WaitSet(*mut pg_sys::WaitEventSet);

impl WaitSet {
    const EVENTS: usize = 3;

    /// The descriptor must stay open for as long as the set is used.
    pub fn new(descriptor: RawFd) -> WaitSet {
        use std::ptr::null_mut;
        let (set, no_socket) = (compat::permanent_wait_set(Self::EVENTS as i32), pg_sys::PGINVALID_SOCKET);
        // SAFETY: the set has space for three events, and MyLatch points to this process's own latch.
        unsafe {
            pg_sys::AddWaitEventToSet(set, pg_sys::WL_LATCH_SET, no_socket, pg_sys::MyLatch, null_mut());
            pg_sys::AddWaitEventToSet(set, pg_sys::WL_POSTMASTER_DEATH, no_socket, null_mut(), null_mut());
            pg_sys::AddWaitEventToSet(set, pg_sys::WL_SOCKET_READABLE, descriptor, null_mut(), null_mut());
        }
        WaitSet(set)
    }

    pub fn wait(&self, timeout: Millis) -> Woken {
        let mut events = [pg_sys::WaitEvent::default(); Self::EVENTS];
        let timeout = i64::try_from(timeout).unwrap_or(i64::MAX);
        // SAFETY: the set is valid, and the array has space for all its events.
        unsafe {
            pg_sys::WaitEventSetWait(
                self.0,
                timeout,
                events.as_mut_ptr(),
                Self::EVENTS as i32,
                pg_sys::PG_WAIT_EXTENSION,
            );
            pg_sys::ResetLatch(pg_sys::MyLatch);
        }
        Woken { postmaster_died: events.iter().any(|event| event.events & pg_sys::WL_POSTMASTER_DEATH != 0) }
    }
}

/// Exits this worker in such a way that the postmaster starts it again. One that returns, or exits with code 0, is
/// never started again (bgworker.c).
pub fn exit_for_restart() -> ! {
    postmaster::exit(1)
}

/// Ends this worker with an exit code that the postmaster takes for a crash. It then ends all other processes, by force if necessary.
pub fn exit_as_crashed() -> ! {
    // SAFETY: PostgreSQL's own processes end in this way on SIGQUIT (`SignalHandlerForCrashExit`).
    unsafe { libc::_exit(2) }
}

/// Registers a callback that runs before this process leaves shared memory, whichever way it exits. (It does not run if
/// the process is killed.)
pub fn before_shmem_exit(callback: unsafe extern "C-unwind" fn(i32, pg_sys::Datum)) {
    // SAFETY: PostgreSQL never unloads the library, so the callback stays valid.
    unsafe { pg_sys::before_shmem_exit(Some(callback), pg_sys::Datum::from(0)) };
}

/// Runs a job in a new thread, in which all signals are blocked: PostgreSQL's signal handlers must run in the main
/// thread only. The job must not call PostgreSQL's functions.
pub fn spawn_without_signals(name: &str, job: Box<dyn FnOnce() + Send>) -> std::io::Result<()> {
    spawn(name, job).map(drop)
}

/// A thread whose result the main thread collects without waiting. If this value is dropped, the thread runs to its end.
pub struct ThreadJob<T>(Option<JoinHandle<T>>);

impl<T: Send + 'static> ThreadJob<T> {
    /// Starts the thread as [`spawn_without_signals`] does.
    pub fn start(name: &str, job: impl FnOnce() -> T + Send + 'static) -> std::io::Result<Self> {
        Ok(ThreadJob(Some(spawn(name, job)?)))
    }

    pub fn is_finished(&self) -> bool {
        self.0.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// The result of a finished job; `None` if the job still runs or has panicked, or if its result has been taken.
    pub fn take_result(&mut self) -> Option<T> {
        self.0.take_if(|thread| thread.is_finished())?.join().ok()
    }
}

fn spawn<T: Send + 'static>(
    name: &str,
    job: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<JoinHandle<T>> {
    let mut old = std::mem::MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: these calls only change the two sets and this thread's signal mask. The new thread inherits the mask.
    unsafe {
        let mut all = std::mem::MaybeUninit::<libc::sigset_t>::uninit();
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), old.as_mut_ptr());
    }
    let started = std::thread::Builder::new().name(name.to_owned()).spawn(job);
    // SAFETY: the call above has filled in `old`.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, old.as_ptr(), std::ptr::null_mut()) };
    started
}
