//! For sessions that wait for something which must be taken back before they end.

use pgrx::{pg_guard, pg_sys};

unsafe extern "C-unwind" {
    // pqcomm.c
    fn pq_check_connection() -> bool;
}

/// Was this session told to end its statement, or itself? The next CHECK_FOR_INTERRUPTS does so.
pub fn pending() -> bool {
    // SAFETY: signal handlers of this process write these words, so they are read as volatile.
    unsafe {
        (&raw const pg_sys::QueryCancelPending).read_volatile() != 0
            || (&raw const pg_sys::ProcDiePending).read_volatile() != 0
            || (&raw const pg_sys::ClientConnectionLost).read_volatile() != 0
    }
}

/// CHECK_FOR_INTERRUPTS for a caller without pgrx's error boundary. An ERROR jumps over the caller, which must have no destructors.
#[inline]
pub fn check() {
    #[pg_guard]
    extern "C-unwind" fn process() {
        pgrx::check_for_interrupts();
    }
    // SAFETY: as in `pending`.
    if unsafe { (&raw const pg_sys::InterruptPending).read_volatile() } != 0 {
        process();
    }
}

/// Was this session told to end itself?
pub fn termination_pending() -> bool {
    // SAFETY: as in `pending`.
    unsafe { (&raw const pg_sys::ProcDiePending).read_volatile() != 0 }
}

/// Does what PostgreSQL's own handler of SIGTERM does (`die` in postgres.c). Async-signal-safe.
pub fn request_termination() {
    // The binding of pgrx would change PostgreSQL's error stack, which the interrupted code may be using.
    unsafe extern "C-unwind" {
        fn SetLatch(latch: *mut pg_sys::Latch);
    }
    // SAFETY: these variables of this process are meant for signal handlers, and SetLatch raises no error.
    unsafe {
        (&raw mut pg_sys::InterruptPending).write_volatile(1);
        (&raw mut pg_sys::ProcDiePending).write_volatile(1);
        let errno = *libc::__errno_location();
        SetLatch(pg_sys::MyLatch);
        *libc::__errno_location() = errno;
    }
}

/// Has the client closed its connection, or has its machine? May reset this process's latch.
pub fn client_is_gone() -> bool {
    // SAFETY: a process with a port has a client, and the wait event set that the function looks at.
    unsafe { !pg_sys::MyProcPort.is_null() && !pq_check_connection() }
}
