//! This process's kind, and the PGPROCs and latches of other processes.
//!
//! A latch is named by its address in shared memory, which is the same in every process. It lies in the PGPROC of its
//! owner. A PGPROC is never unmapped, and another process may use it after its owner has ended: so an old address does
//! no harm.

use pgrx::pg_sys;

/// Whether this is the startup process, which replays WAL.
pub fn is_startup() -> bool {
    // SAFETY: this is a plain variable of this process.
    unsafe { pg_sys::MyBackendType == pg_sys::BackendType::B_STARTUP }
}

/// Address of this process's latch; 0 if the process has none.
pub fn my_latch() -> usize {
    // SAFETY: MyProc is null or points to this process's PGPROC, which the latch is a part of.
    unsafe { if pg_sys::MyProc.is_null() { 0 } else { &raw mut (*pg_sys::MyProc).procLatch as usize } }
}

/// The index of this process among all PGPROCs. Clients' sessions have the first `max_connections` (`InitProcGlobal` in proc.c).
pub fn my_index() -> Option<usize> {
    // SAFETY: MyProc is null or points into the array of all PGPROCs.
    unsafe {
        let own = std::ptr::NonNull::new(pg_sys::MyProc)?;
        usize::try_from(own.as_ptr().offset_from((*pg_sys::ProcGlobal).allProcs)).ok()
    }
}

/// The PGPROCs of all processes, used or not. This takes no lock and is async-signal-safe.
pub fn entries() -> impl Iterator<Item = *const pg_sys::PGPROC> {
    entries_from(0)
}

fn entries_from(start: usize) -> impl Iterator<Item = *const pg_sys::PGPROC> {
    // SAFETY: ProcGlobal and its array of allProcCount entries live as long as shared memory, and neither field changes.
    let (first, count) = unsafe { ((*pg_sys::ProcGlobal).allProcs, (*pg_sys::ProcGlobal).allProcCount) };
    (start..count as usize).map(move |index| first.wrapping_add(index).cast_const())
}

/// The [`entries`] of auxiliary processes, which follow those of the backends.
pub fn auxiliary_entries() -> impl Iterator<Item = *const pg_sys::PGPROC> {
    entries_from(max_backends())
}

/// The number of [`entries`] that belong to backends.
pub fn max_backends() -> usize {
    // SAFETY: this is a plain variable, set before shared memory is created.
    unsafe { pg_sys::MaxBackends as usize }
}

/// Process IDs of all backends: sessions, WAL senders, and autovacuum, parallel and background workers. This takes no lock.
pub fn backend_pids() -> impl Iterator<Item = i32> {
    // A backend disowns its latch when it exits, but `PGPROC.pid` keeps its value before PostgreSQL 17 (`ProcKill` in proc.c).
    let latch = |entry| entry as usize + std::mem::offset_of!(pg_sys::PGPROC, procLatch);
    entries().take(max_backends()).map(latch).map(latch_owner).filter(|pid| *pid != 0)
}

/// Process ID of the owner of a latch, whose address is one that [`my_latch`] has returned; 0 if nobody owns it.
pub fn latch_owner(latch: usize) -> i32 {
    if latch == 0 {
        return 0;
    }
    // SAFETY: the latch lies in a PGPROC, which is never unmapped. Its owner may change, so it is read as volatile.
    unsafe { (&raw const (*(latch as *const pg_sys::Latch)).owner_pid).read_volatile() }
}

/// Whether a session has sent its client the answer to the last command. It has if it waits for the next command, or
/// has ended. `latch` and `pid` are the session's; a latch of 0 means that there is no session, and gives true.
///
/// This takes no lock, because a restart that must not be held up waits for it.
pub fn is_answered(latch: usize, pid: i32) -> bool {
    let Some(process) = latch.checked_sub(std::mem::offset_of!(pg_sys::PGPROC, procLatch)) else {
        return true;
    };
    // SAFETY: the address is that of a latch in a PGPROC, which is never unmapped. Any process may read wait_event_info
    // at any time.
    let event = unsafe { (&raw const (*(process as *const pg_sys::PGPROC)).wait_event_info).read_volatile() };
    latch_owner(latch) != pid || event == pg_sys::WaitEventClient::WAIT_EVENT_CLIENT_READ
}

/// Sets a latch, which wakes its owner. An address of 0 does nothing.
pub fn set_latch(address: usize) {
    if address != 0 {
        // SAFETY: the address is that of a latch in a PGPROC, which is never unmapped.
        unsafe { pg_sys::SetLatch(address as *mut pg_sys::Latch) };
    }
}

/// The library that has registered this process, if it is a background worker.
fn worker_library() -> Option<&'static std::ffi::CStr> {
    // SAFETY: the variable is set at the start of the process and does not change. The entry's names end with a zero byte.
    unsafe {
        pg_sys::MyBgworkerEntry
            .as_ref()
            .map(|worker| std::ffi::CStr::from_ptr(worker.bgw_library_name.as_ptr()))
    }
}

/// Is this an autovacuum worker, or one of biha's background workers?
pub fn is_maintenance_worker() -> bool {
    // SAFETY: this is a plain variable of this process.
    let kind = unsafe { pg_sys::MyBackendType };
    kind == pg_sys::BackendType::B_AUTOVAC_WORKER || worker_library() == Some(c"biha")
}

/// Is this a background worker of another extension? Parallel and logical replication workers name the library `postgres`.
pub fn is_extension_worker() -> bool {
    worker_library().is_some_and(|library| library != c"biha" && library != c"postgres")
}

/// Is this a parallel worker or a worker of logical replication?
pub fn is_builtin_worker() -> bool {
    worker_library() == Some(c"postgres")
}

/// Whether this process serves a connection.
pub fn has_client() -> bool {
    // SAFETY: the variable is set at the start of the process.
    !unsafe { pg_sys::MyProcPort }.is_null()
}

/// Makes a process run for a moment if it waits for any latch. It finds the latch unset, and continues to wait (latch.c).
pub fn interrupt_latch_wait(pid: i32) {
    // SAFETY: PostgreSQL uses this signal for nothing else, and other programs ignore it by default.
    unsafe { libc::kill(pid, libc::SIGURG) };
}

/// The ID of the operating system's group of this name. Only for the main thread.
pub fn group_id(name: &str) -> Option<u32> {
    let name = std::ffi::CString::new(name).ok()?;
    // SAFETY: the name is NUL-terminated. The result is null, or valid until the next call.
    unsafe { libc::getgrnam(name.as_ptr()).as_ref().map(|group| group.gr_gid) }
}

/// The operating system user as which this process runs. Any thread may call this.
pub fn user_id() -> u32 {
    // SAFETY: the call has no arguments and cannot fail.
    unsafe { libc::geteuid() }
}
