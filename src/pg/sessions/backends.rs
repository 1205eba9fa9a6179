//! The sessions of this server, as other processes see and control them.

use std::ffi::CStr;

use biha_core::Lsn;
use pgrx::pg_sys;

use crate::pg::compat;
use crate::pg::wal::walsender;

/// Process IDs of the sessions that are connected to a database.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Sessions {
    /// Sessions whose commit waits for synchronous standbys.
    pub waiting: Vec<i32>,
    /// WAL senders, which can decode changes and run SQL.
    pub logical_senders: Vec<i32>,
    pub others: Vec<i32>,
}

/// All sessions that are there now.
pub fn sessions() -> Sessions {
    let senders = walsender::pids();
    let mut sessions = Sessions::default();
    for process in compat::backends() {
        // SAFETY: a PGPROC is never unmapped. Other processes change these words at any time, so they are read as
        // volatile.
        let (pid, database, waiting) = unsafe {
            (
                (&raw const (*process).pid).read_volatile(),
                (&raw const (*process).databaseId).read_volatile(),
                (&raw const (*process).syncRepState).read_volatile() == pg_sys::SYNC_REP_WAITING as i32,
            )
        };
        if pid == 0 || database == pg_sys::InvalidOid {
            continue;
        }
        if senders.contains(&pid) {
            sessions.logical_senders.push(pid);
        } else if waiting {
            sessions.waiting.push(pid);
        } else {
            sessions.others.push(pid);
        }
    }
    sessions
}

/// The lowest position for which a commit waits for synchronous standbys.
pub fn oldest_awaited() -> Option<Lsn> {
    // SAFETY: as in `sessions`. The word is 0 unless the process waits (syncrep.c).
    let positions =
        compat::backends().map(|process| unsafe { (&raw const (*process).waitLSN).read_volatile() });
    positions.filter(|lsn| *lsn != 0).min().map(Lsn)
}

/// Tells a session to end.
pub fn terminate(pid: i32) {
    // SAFETY: the call uses no memory of this process.
    unsafe { libc::kill(pid, libc::SIGTERM) };
}

/// Tells one process to read the configuration files. Returns whether the process exists.
pub fn reload(pid: i32) -> bool {
    // SAFETY: the call uses no memory of this process.
    pid > 0 && unsafe { libc::kill(pid, libc::SIGHUP) } == 0
}

/// Kills a process that is not one of the server's own.
pub fn kill(pid: i32) {
    // SAFETY: the call uses no memory of this process.
    unsafe { libc::kill(pid, libc::SIGKILL) };
}

/// Lets a stopped process continue, so that it can handle its pending signals.
pub fn resume(pid: i32) {
    // SAFETY: the call uses no memory of this process.
    unsafe { libc::kill(pid, libc::SIGCONT) };
}

/// Does this process still exist?
pub fn exists(pid: i32) -> bool {
    // SAFETY: the call uses no memory of this process, and signal 0 is not delivered.
    pid > 0 && unsafe { libc::kill(pid, 0) } == 0
}

/// Cancels a process's statement, as `pg_cancel_backend()` does.
pub fn cancel(pid: i32) {
    // SAFETY: the call uses no memory of this process.
    unsafe { libc::kill(pid, libc::SIGINT) };
}

/// The processes that wait for a lock on a table or an index.
pub fn waiting_for_tables() -> Vec<i32> {
    waiting_for(|event| event == pg_sys::PG_WAIT_LOCK | pg_sys::LockTagType::LOCKTAG_RELATION)
}

/// The processes that wait for any heavyweight lock.
pub fn waiting_for_locks() -> Vec<i32> {
    waiting_for(is_lock_wait)
}

/// Whether this process waits for a heavyweight lock. Async-signal-safe.
pub fn own_waits_for_lock() -> bool {
    // SAFETY: MyProc is null or points to this process's PGPROC.
    unsafe { pg_sys::MyProc.as_ref().is_some_and(|process| is_lock_wait(process.wait_event_info)) }
}

fn is_lock_wait(event: u32) -> bool {
    /// The bits of a wait event that name its class.
    const CLASS: u32 = 0xFF00_0000;
    event & CLASS == pg_sys::PG_WAIT_LOCK
}

fn waiting_for(is_wanted: impl Fn(u32) -> bool) -> Vec<i32> {
    // SAFETY: as in `sessions`.
    let waits = compat::backends().map(|process| unsafe {
        ((&raw const (*process).pid).read_volatile(), (&raw const (*process).wait_event_info).read_volatile())
    });
    waits.filter(|(pid, event)| *pid > 0 && is_wanted(*event)).map(|(pid, _)| pid).collect()
}

/// `None` if the process is no background worker.
pub fn worker_type(pid: i32) -> Option<String> {
    // SAFETY: the function returns null, or a NUL-terminated text that is valid until its next call.
    unsafe {
        let name = pg_sys::GetBackgroundWorkerTypeByPid(pid);
        (!name.is_null()).then(|| CStr::from_ptr(name).to_string_lossy().into_owned())
    }
}
