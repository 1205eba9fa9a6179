//! Ends a primary's WAL without a shutdown, by holding `WALWriteLock` until the server exits.
//!
//! Every write to a WAL file needs that lock (`XLogWrite` in xlog.c). To the other processes the seal is a WAL disk that hangs, so
//! PostgreSQL's write-ahead rule keeps the data files recoverable up to the seal.

use biha_core::Lsn;
use pgrx::pg_sys;

use crate::pg::{internals, xlog};

/// An attempt fails only if another process writes WAL without flushing a whole record.
const ATTEMPTS: u32 = 5;

/// Flushes and seals the WAL, and returns its end, which is the end of a record. `None` if other processes have prevented that. After a
/// seal the caller must neither write WAL nor exit normally, which would release the lock.
pub fn seal() -> Option<Lsn> {
    (0..ATTEMPTS).find_map(|_| {
        let record_end = xlog::flush();
        // SAFETY: the array has this lock, and this process holds no other. The positions cannot change while the lock is held.
        unsafe {
            let lock = internals::WAL_WRITE.address();
            pg_sys::LWLockAcquire(lock, pg_sys::LWLockMode::LW_EXCLUSIVE);
            let (flushed, written) = (xlog::flushed(), Lsn(pg_sys::GetXLogWriteRecPtr()));
            if is_usable_end(flushed, written, record_end) {
                return Some(flushed);
            }
            pg_sys::LWLockRelease(lock);
        }
        None
    })
}

/// WAL senders omit what is written but not flushed. A flush ends inside a record only at a page boundary.
fn is_usable_end(flushed: Lsn, written: Lsn, record_end: Lsn) -> bool {
    written == flushed && (flushed == record_end || !flushed.0.is_multiple_of(xlog::PAGE))
}
