//! PostgreSQL's WAL: promotion, checkpoints, the archive.

use std::ffi::CString;

use biha_core::wal::SegmentSize;
use biha_core::wal::{LONG_PAGE_HEADER, SHORT_PAGE_HEADER};
use biha_core::{Lsn, Timeline};
use pgrx::pg_sys;
use pgrx::pg_sys::submodules::ffi::pg_guard_ffi_boundary;

use crate::pg::processes::postmaster;
use crate::pg::{control, recovery};

unsafe extern "C-unwind" {
    fn RequestCheckpoint(flags: std::ffi::c_int);
    fn XLogArchiveForceDone(xlog: *const std::ffi::c_char);
    fn XLogArchiveNotify(xlog: *const std::ffi::c_char);
}

/// The kind of WAL record that has no effect (pg_control.h).
const XLOG_NOOP: u8 = 0x20;

/// The file that tells the postmaster to promote the server: PostgreSQL's `PROMOTE_SIGNAL_FILE`.
pub const PROMOTE_FILE: &str = "promote";

/// Size of a WAL page in bytes.
pub const PAGE: u64 = pg_sys::XLOG_BLCKSZ as u64;

/// `wal_segment_size`.
pub fn segment_size() -> SegmentSize {
    // SAFETY: this is a plain variable, read from the control file when the server starts.
    u64::try_from(unsafe { pg_sys::wal_segment_size })
        .ok()
        .and_then(SegmentSize::new)
        .unwrap_or(SegmentSize::DEFAULT)
}

/// The timeline that this server writes; `None` while it is in recovery.
pub fn timeline_in_production() -> Option<Timeline> {
    // SAFETY: the function reads shared memory. It may only be called after recovery, which is checked first.
    (!recovery::in_progress()).then(|| unsafe { pg_sys::GetWALInsertionTimeLine() })
}

/// Tells the checkpointer to make a checkpoint as fast as it can, even if nothing was written since the last one. Does
/// not wait for it.
pub fn begin_checkpoint() {
    let flags = (super::compat::CHECKPOINT_FAST | pg_sys::CHECKPOINT_FORCE) as i32;
    // SAFETY: the function sets flags in shared memory and wakes the checkpointer. If it raises an ERROR, the boundary
    // turns that into a panic.
    unsafe { pg_guard_ffi_boundary(|| RequestCheckpoint(flags)) };
}

/// Makes the WAL writer flush all WAL that is still in memory.
///
/// PostgreSQL does not flush what a failed transaction has written (hint bits, pruned pages) before the next commit, or
/// the background writer's next snapshot: up to 15 s on an idle server (`RecordTransactionAbort` in xact.c).
pub fn flush_soon() {
    let inserted = inserted();
    if inserted > flushed() {
        // SAFETY: the function sets a position in shared memory and wakes the WAL writer.
        unsafe { pg_sys::XLogSetAsyncXactLSN(inserted.0) };
    }
}

/// Writes to the WAL which transactions are running, as the background writer does it each 15 s. The record changes nothing, and the WAL
/// writer flushes it soon. Only for a primary.
pub fn log_running_transactions() {
    // SAFETY: the function reads shared memory under its locks, and writes a record.
    unsafe { pg_sys::LogStandbySnapshot() };
}

/// Flushes all WAL that this server has written by now, and returns its end. To be called after recovery.
pub fn flush() -> Lsn {
    let end = inserted();
    // SAFETY: the position is not behind the end of the WAL. A failure is a PANIC of the server, as at a commit.
    unsafe { pg_sys::XLogFlush(end.0) };
    end
}

/// Writes a record if the insert position lies behind a page header that no record has written yet. To be called after recovery.
///
/// A rewound node becomes consistent only at the position that `pg_current_wal_insert_lsn()` has returned to pg_rewind. The WAL of an idle
/// server would never reach such a position.
pub fn leave_page_boundary() {
    if inserted().0.is_multiple_of(PAGE) {
        log_running_transactions();
    }
}

/// Writes a record of about so many zero bytes that has no effect on recovery or on logical decoding. To be called after recovery.
pub fn write_filler(length: u64) {
    let mut zeros = vec![0_u8; usize::try_from(length).unwrap_or(0)];
    // SAFETY: the buffer lives until the record is inserted. `xlog_redo` ignores XLOG_NOOP, whatever data it has.
    unsafe {
        pg_sys::XLogBeginInsert();
        pg_sys::XLogRegisterData(zeros.as_mut_ptr().cast(), zeros.len().try_into().unwrap_or(0));
        pg_sys::XLogInsert(pg_sys::RmgrIds::RM_XLOG_ID as u8, XLOG_NOOP);
    }
}

/// End of the WAL that this server has written, be it flushed or not. To be called after recovery.
pub fn inserted() -> Lsn {
    // SAFETY: the function reads shared memory. The caller has checked that recovery has ended.
    end_of_written(Lsn(unsafe { pg_sys::GetXLogInsertRecPtr() }))
}

/// How far the WAL is on this server's own disk.
pub fn flushed() -> Lsn {
    // SAFETY: the function reads shared memory and must not be called in recovery, where no transaction writes.
    Lsn(unsafe { pg_sys::GetFlushRecPtr(std::ptr::null_mut()) })
}

/// Where the WAL ends, if the next record is to be inserted at `place`, as `pg_current_wal_insert_lsn()` gives it.
pub fn end_of_written(place: Lsn) -> Lsn {
    Lsn(end_of_wal(place.0, segment_size()))
}

/// [`end_of_written`]. This is the same position except at the beginning of a page: there `place` lies behind the page's
/// header, which is not written before the record is.
fn end_of_wal(place: u64, segment_size: SegmentSize) -> u64 {
    let header = if segment_size.offset(Lsn(place)) < PAGE { LONG_PAGE_HEADER } else { SHORT_PAGE_HEADER };
    if place % PAGE == header { place - header } else { place }
}

/// On a primary: the position since which the first change of each page has logged a full-page image; `None` if there is none.
pub fn images_since() -> Option<Lsn> {
    // SAFETY: the setting is a plain variable of this process, and the function reads shared memory under its spinlock.
    let (is_on, redo) = unsafe { (pg_sys::fullPageWrites, pg_sys::GetRedoRecPtr()) };
    (is_on && !recovery::in_progress() && control::read()?.logs_page_images).then_some(Lsn(redo))
}

/// Whether WAL is archived (`archive_mode`).
pub fn archiving() -> bool {
    // SAFETY: this is a plain variable, with the same value in all processes.
    unsafe { pg_sys::XLogArchiveMode != pg_sys::ArchiveMode::ARCHIVE_MODE_OFF as i32 }
}

/// Treats a file of pg_wal as the WAL receiver treats what it has received: the former leader has archived it, and this
/// server does so only if `archive_mode` is `always`.
pub fn archive_received(name: &str) {
    let Ok(name) = CString::new(name) else { return };
    // SAFETY: the mode is a plain variable, and the name is NUL-terminated. Both functions create or rename a file in pg_wal/archive_status.
    // If one raises an ERROR, the boundary turns that into a panic.
    unsafe {
        let is_always = pg_sys::XLogArchiveMode == pg_sys::ArchiveMode::ARCHIVE_MODE_ALWAYS as i32;
        let mark = if is_always { XLogArchiveNotify } else { XLogArchiveForceDone };
        pg_guard_ffi_boundary(|| mark(name.as_ptr()));
    }
}

/// A WAL sender refuses all WAL before this position until the next start, even if the files exist again (`CheckXLogRemoved`).
pub fn removed_up_to() -> Lsn {
    // SAFETY: the function reads shared memory under its lock.
    segment_size().end(unsafe { pg_sys::XLogGetLastRemovedSegno() })
}

/// Most bytes of WAL that biha keeps for a member that is away; `None` if `max_slot_wal_keep_size` is set, and applies instead.
pub fn member_wal_limit() -> Option<u64> {
    super::settings::is_unset(c"max_slot_wal_keep_size").then_some(biha_core::MEMBER_WAL_LIMIT)
}

/// Most bytes of WAL that any slot keeps.
pub fn max_slot_wal_keep_size() -> u64 {
    // SAFETY: this is a plain variable of this process. -1 stands for no limit.
    u64::try_from(unsafe { pg_sys::max_slot_wal_keep_size_mb }).map_or(u64::MAX, |mb| mb << 20)
}

/// Sends the postmaster a signal.
pub fn signal_postmaster(signal: i32) {
    // SAFETY: the call uses no memory of this process. This process ends with its postmaster, so no other process gets
    // the signal.
    unsafe { libc::kill(postmaster::pid(), signal) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_header_that_nobody_has_written_is_not_waited_for() {
        const SEGMENT: u64 = 16 << 20;
        for (place, end) in [(40, 0), (41, 41), (8192 + 24, 8192), (8192 + 40, 8192 + 40), (8192, 8192)] {
            assert_eq!(end_of_wal(3 * SEGMENT + place, SegmentSize::DEFAULT), 3 * SEGMENT + end);
        }
    }
}
