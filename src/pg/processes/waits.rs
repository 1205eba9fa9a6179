//! What the server's processes wait for. This takes no lock and calls no function of PostgreSQL, so any thread may use it.

use pgrx::pg_sys;

use super::postmaster;
use crate::pg::compat::BUFFER_PIN_WAIT;
use crate::pg::process;

/// The bits of `wait_event_info` that hold the class of the event (wait_event.c).
const CLASS_MASK: u32 = 0xFF00_0000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A heavyweight lock.
    Lock,
    LightweightLock,
    /// An I/O operation of a session, with the number of its wait event.
    Io(u32),
    /// Another event, or none.
    Other,
}

#[derive(Clone, Copy, Debug)]
pub struct Process {
    pub pid: i32,
    /// The process is in a transaction that has a transaction ID.
    pub has_xid: bool,
    pub wait: Wait,
}

/// All processes that are attached to shared memory, except the calling one. The list may contain some that have exited.
pub fn of_all_processes() -> Vec<Process> {
    let own = postmaster::my_pid();
    let read = |entry: *const pg_sys::PGPROC| {
        // SAFETY: a PGPROC is never unmapped. Other processes change these words at any time, so they are read as volatile.
        let (pid, database, xid, event) = unsafe {
            (
                (&raw const (*entry).pid).read_volatile(),
                (&raw const (*entry).databaseId).read_volatile(),
                (&raw const (*entry).xid).read_volatile(),
                (&raw const (*entry).wait_event_info).read_volatile(),
            )
        };
        let wait = match event & CLASS_MASK {
            pg_sys::PG_WAIT_LOCK => Wait::Lock,
            pg_sys::PG_WAIT_LWLOCK => Wait::LightweightLock,
            BUFFER_PIN_WAIT if event != BUFFER_PIN_WAIT => Wait::LightweightLock,
            pg_sys::PG_WAIT_IO if database != pg_sys::InvalidOid => Wait::Io(event),
            _ => Wait::Other,
        };
        Process { pid, has_xid: xid != pg_sys::InvalidTransactionId, wait }
    };
    process::entries().map(read).filter(|process| process.pid != 0 && process.pid != own).collect()
}
