//! The transaction of this session.

use std::cell::Cell;
use std::ffi::{CStr, c_int, c_void};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use biha_core::wal::record_end;
use biha_core::{Lsn, Millis};
use pgrx::pg_sys;

use super::xlog;

unsafe extern "C-unwind" {
    /// Declared here to be called without pgrx's error boundary: it only reads this process's memory and raises no
    /// ERROR.
    fn GetTopTransactionIdIfAny() -> pg_sys::TransactionId;
    /// Declared here for the same reason.
    fn GetCurrentStatementStartTimestamp() -> pg_sys::TimestampTz;
    /// Declared here for the same reason.
    fn MemoryContextRegisterResetCallback(
        context: pg_sys::MemoryContext,
        entry: *mut pg_sys::MemoryContextCallback,
    );
    /// Declared here for the same reason (src/include/utils/timeout.h).
    fn get_timeout_indicator(id: c_int, reset: bool) -> bool;
    fn get_timeout_active(id: c_int) -> bool;
    fn get_timeout_start_time(id: c_int) -> pg_sys::TimestampTz;
    fn get_timeout_finish_time(id: c_int) -> pg_sys::TimestampTz;
}

/// Numbers of PostgreSQL's timeouts (src/include/utils/timeout.h), the same in versions 15 to 19.
const LOCK_TIMEOUT: c_int = 2;
const STATEMENT_TIMEOUT: c_int = 3;
/// Before version 17 this is the number of `idle_session_timeout`, which is never active during a statement.
const TRANSACTION_TIMEOUT: c_int = 8;

/// The event for which PostgreSQL calls a transaction callback.
pub type Event = pg_sys::XactEvent::Type;

/// Registers a callback for the events of every transaction. Called in `_PG_init`.
pub fn register(callback: unsafe extern "C-unwind" fn(Event, *mut c_void)) {
    // SAFETY: PostgreSQL never unloads the library, so the callback stays valid.
    unsafe { pg_sys::RegisterXactCallback(Some(callback), std::ptr::null_mut()) };
}

/// Whether this transaction has a transaction ID and has written WAL. Only then does its commit matter to other nodes.
/// This is the test that PostgreSQL's `RecordTransactionCommit` makes as `wrote_xlog`: changes of temporary tables do
/// not count.
#[inline]
pub fn wrote() -> bool {
    // SAFETY: this is a plain variable of this process.
    (unsafe { pg_sys::XactLastRecEnd != 0 }) && has_id()
}

#[inline]
pub fn has_id() -> bool {
    // SAFETY: the function only reads this process's memory.
    unsafe { GetTopTransactionIdIfAny() != pg_sys::InvalidTransactionId }
}

/// The number of WAL records that this process and its parallel workers have written.
#[inline]
pub fn wal_records() -> i64 {
    // SAFETY: this is a plain variable of this process.
    unsafe { pg_sys::pgWalUsage.wal_records }
}

/// When the client's current message was received. All statements of one message have the same value, as have all transactions of one
/// procedure call.
#[inline]
pub fn statement_timestamp() -> i64 {
    // SAFETY: the function only reads a variable of this process.
    unsafe { GetCurrentStatementStartTimestamp() }
}

/// Raises the ERROR of a write in a read-only transaction, if this is one. On a standby every transaction is. `command` is named
/// in it.
pub fn refuse_if_read_only(command: &CStr) {
    // SAFETY: the text is NUL-terminated, and the function only reads a variable of this process.
    unsafe { pg_sys::PreventCommandIfReadOnly(command.as_ptr()) };
}

/// The full number of this transaction, with its epoch. A transaction without a number gets one.
pub fn full_id() -> u64 {
    // SAFETY: a transaction is open, as this is called in a statement, and recovery has ended.
    unsafe { pg_sys::GetTopFullTransactionId() }.value
}

/// The full number that the next transaction will get.
pub fn next_full_id() -> u64 {
    // SAFETY: the function reads shared memory under a lock.
    unsafe { pg_sys::ReadNextFullTransactionId() }.value
}

/// What PostgreSQL's `pg_xact_status()` says of the transaction with this full number. `None` if its commit log does not reach
/// back so far.
pub fn status(full_id: u64) -> Option<String> {
    // SAFETY: the function has one argument of type xid8, which is passed by value, and returns a text or null.
    unsafe { pgrx::direct_function_call(pg_sys::pg_xact_status, &[Some(pg_sys::Datum::from(full_id))]) }
}

/// Keeps the abort of this transaction from advancing the session's replication origin, as it does since version 16. The client would
/// otherwise resume after a transaction that was never committed.
pub fn forget_origin_position() {
    if super::recovery::in_progress() {
        return;
    }
    // SAFETY: the functions have no arguments. The second raises no ERROR if the session has an origin.
    unsafe {
        if pgrx::direct_function_call(pg_sys::pg_replication_origin_session_is_setup, &[]) == Some(true) {
            pgrx::direct_function_call_as_datum(pg_sys::pg_replication_origin_xact_reset, &[]);
        }
    }
}

/// Whether this session is in a subtransaction.
pub fn in_subtransaction() -> bool {
    // SAFETY: the function only reads this process's memory.
    unsafe { pg_sys::IsSubTransaction() }
}

/// Whether this session is in a transaction block or in a subtransaction.
pub fn in_block() -> bool {
    // SAFETY: both functions only read this process's memory.
    unsafe { pg_sys::IsTransactionBlock() || pg_sys::IsSubTransaction() }
}

/// Whether a commit of this transaction waits until the synchronous standbys have it on disk.
pub fn commits_synchronously() -> bool {
    // SAFETY: this is a plain variable of this process.
    unsafe { pg_sys::synchronous_commit >= pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_REMOTE_FLUSH as i32 }
}

/// Whether a commit of this transaction waits until the synchronous standbys have replayed it.
pub fn commits_await_replay() -> bool {
    // SAFETY: this is a plain variable of this process.
    unsafe { pg_sys::synchronous_commit == pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_REMOTE_APPLY as i32 }
}

/// Makes the commit of this transaction wait for the synchronous standbys, as `SET LOCAL synchronous_commit = on`
/// would.
pub fn commit_synchronously() {
    // SAFETY: both texts are NUL-terminated. A transaction is open, and its end restores the former value.
    unsafe {
        pg_sys::set_config_option(
            c"synchronous_commit".as_ptr(),
            c"on".as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_SESSION,
            pg_sys::GucAction::GUC_ACTION_LOCAL,
            true,
            0,
            false,
        );
    }
}

/// End of the last WAL record that this transaction has written; 0 if there is none.
pub fn last_record_end() -> Lsn {
    // SAFETY: this is a plain variable of this process.
    Lsn(unsafe { pg_sys::XactLastRecEnd })
}

/// The bytes of WAL that this process and its parallel workers have written.
#[inline]
pub fn wal_bytes() -> u64 {
    // SAFETY: this is a plain variable of this process.
    unsafe { pg_sys::pgWalUsage.wal_bytes }
}

/// The position of the last WAL record that this process has written. Unlike [`last_record_end`], it outlasts the transaction.
#[inline]
pub fn last_record() -> Lsn {
    // SAFETY: these are plain variables of this process. Only the second includes the records of parallel workers.
    Lsn(unsafe { pg_sys::ProcLastRecPtr.max(pg_sys::XactLastRecEnd) })
}

/// Whether this transaction has locked a relation against readers. Temporary relations have no other readers.
pub fn blocks_readers() -> bool {
    // The last transaction that was found to block readers. Its further statements need not search the lock table.
    thread_local!(static KNOWN: Cell<Option<pg_sys::TransactionId>> = const { Cell::new(None) });
    // SAFETY: the catalog is read only in a transaction that has not failed. PostgreSQL always allocates the array, with `count` entries.
    unsafe {
        if pg_sys::MyXactFlags.cast_unsigned() & pg_sys::XACT_FLAGS_ACQUIREDACCESSEXCLUSIVELOCK == 0 {
            return false;
        }
        let (xid, mut count) = (GetTopTransactionIdIfAny(), 0);
        if KNOWN.get() == Some(xid) || !pg_sys::IsTransactionState() {
            return true;
        }
        let locks = pg_sys::GetRunningTransactionLocks(&raw mut count);
        let blocks =
            std::slice::from_raw_parts(locks, usize::try_from(count).unwrap_or(0)).iter().any(|lock| {
                lock.xid == xid && !pg_sys::isTempOrTempToastNamespace(pg_sys::get_rel_namespace(lock.relOid))
            });
        pg_sys::pfree(locks.cast());
        KNOWN.set(blocks.then_some(xid));
        blocks
    }
}

/// End of the commit record of the transaction that is ending.
pub fn commit_end() -> Lsn {
    // SAFETY: this is a plain variable of this process.
    Lsn(unsafe { pg_sys::XactLastCommitEnd })
}

/// The value of [`wal_bytes`] before this transaction's PREPARE record.
static BYTES_BEFORE_PREPARE: AtomicU64 = AtomicU64::new(0);

/// To be called at the event PRE_PREPARE.
pub fn note_prepare() {
    BYTES_BEFORE_PREPARE.store(wal_bytes(), Relaxed);
}

/// At the event PREPARE: the end of the transaction's record. PostgreSQL has only its start by then, so the end follows from the bytes
/// that were written since [`note_prepare`]. If those include other records, the result is a later position that is flushed.
pub fn prepare_end() -> Lsn {
    // SAFETY: this is a plain variable of this process.
    let start = Lsn(unsafe { pg_sys::ProcLastRecPtr });
    let length = wal_bytes().wrapping_sub(BYTES_BEFORE_PREPARE.load(Relaxed));
    record_end(start, length, xlog::PAGE, xlog::segment_size()).min(xlog::flushed())
}

/// Ends this session at its next check for interrupts, without telling the client anything more. PostgreSQL's
/// `SyncRepWaitForLSN` does the same: it is for a commit that is durable, after which no ERROR may be raised.
pub fn end_session_unacknowledged() {
    // SAFETY: these are variables of this process, and get the values that its signal handler for SIGTERM gives them.
    unsafe {
        pg_sys::whereToSendOutput = pg_sys::CommandDest::DestNone;
        (&raw mut pg_sys::ProcDiePending).write_volatile(1);
        (&raw mut pg_sys::InterruptPending).write_volatile(1);
    }
}

/// The time in ms until `statement_timeout` or `transaction_timeout` ends this statement; `None` if neither is active.
pub fn time_until_timeout() -> Option<Millis> {
    time_until(|_, end| end)
}

/// The time in ms until half of such a timeout has passed.
pub fn time_until_half_timeout() -> Option<Millis> {
    time_until(i64::midpoint)
}

/// `moment` gets the start and the end of a timeout.
fn time_until(moment: fn(i64, i64) -> i64) -> Option<Millis> {
    // SAFETY: the functions only read this process's memory and the clock.
    let micros = unsafe {
        let active =
            [STATEMENT_TIMEOUT, TRANSACTION_TIMEOUT].into_iter().filter(|id| get_timeout_active(*id));
        active.map(|id| moment(get_timeout_start_time(id), get_timeout_finish_time(id))).min()?
            - pg_sys::GetCurrentTimestamp()
    };
    Some(Millis::try_from(micros / 1000).unwrap_or(0))
}

/// Whether `statement_timeout` has expired for the current statement. PostgreSQL keeps the time at which a timeout was last due.
pub fn has_statement_timed_out() -> bool {
    // SAFETY: the functions read variables of this process, and the clock.
    unsafe {
        pg_sys::StatementTimeout > 0
            && get_timeout_finish_time(STATEMENT_TIMEOUT) <= pg_sys::GetCurrentTimestamp()
    }
}

/// Forgets that `lock_timeout` or `statement_timeout` has expired, because the statement that they were for is over.
/// Returns false if `statement_timeout` has expired for a statement that continues after the transaction, such as CALL:
/// that one is not forgotten.
pub fn forget_timeouts() -> bool {
    // SAFETY: these are plain variables of this process, and the function only reads and writes such.
    unsafe {
        let goes_on = !pg_sys::IsTransactionState() && !pg_sys::ActivePortal.is_null();
        get_timeout_indicator(LOCK_TIMEOUT, true);
        !get_timeout_indicator(STATEMENT_TIMEOUT, !goes_on) || !goes_on
    }
}

/// Calls `callback` at the very end of this transaction, after PostgreSQL has deleted the files that the transaction
/// has dropped. Not to be used twice in one transaction.
pub fn at_very_end(callback: unsafe extern "C-unwind" fn(*mut c_void)) {
    static mut ENTRY: pg_sys::MemoryContextCallback =
        pg_sys::MemoryContextCallback { func: None, arg: std::ptr::null_mut(), next: std::ptr::null_mut() };
    // SAFETY: only the main thread uses the entry. The memory context is reset at the end of the transaction, and
    // unlinks the entry before it calls the callback.
    unsafe {
        (&raw mut ENTRY.func).write(Some(callback));
        MemoryContextRegisterResetCallback(pg_sys::TopTransactionContext, &raw mut ENTRY);
    }
}

/// Sleeps without serving interrupts. pg_stat_activity shows the wait event Extension meanwhile.
pub fn sleep(ms: Millis) {
    // SAFETY: this is what `pgstat_report_wait_start` does. The pointer is always valid.
    let report = |event| unsafe { pg_sys::my_wait_event_info.write_volatile(event) };
    report(pg_sys::PG_WAIT_EXTENSION);
    std::thread::sleep(std::time::Duration::from_millis(ms));
    report(0);
}

/// Whether this transaction has neither committed nor aborted, as far as this server knows. To be called in a transaction.
pub fn is_in_progress(id: u32) -> bool {
    // SAFETY: the function only reads shared memory and the transaction logs.
    unsafe { pg_sys::TransactionIdIsInProgress(pg_sys::TransactionId::from_inner(id)) }
}

/// The ID of the current top-level transaction. One is assigned if there is none.
pub fn top_id() -> u32 {
    // SAFETY: the caller is in a transaction. In recovery the function raises an ERROR.
    unsafe { pg_sys::GetTopTransactionId() }.into_inner()
}
