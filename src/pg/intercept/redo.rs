//! Lets biha inspect a WAL record before PostgreSQL replays it, where that needs more of this server than its WAL: a
//! directory for a tablespace, or disk space. It also shows biha the logical decoding messages, with
//! which a transaction on the leader notifies the followers, and lets biha act before the first record and before a
//! relation is created.
//!
//! PostgreSQL has a table of the functions that replay each kind of record (`RmgrTable`, rmgr.c). Since version 15 it can be
//! written, for extensions that bring kinds of their own.

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::slice;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use once_cell::sync::OnceCell;
use pgrx::pg_sys::submodules::ffi::pg_guard_ffi_boundary;
use pgrx::{pg_guard, pg_sys};

use crate::pg::compat;
use crate::pg::pages::wal_effects::{Decoded, DirectoryCopy, STORAGE_CREATE, resource_manager};
use crate::pg::place::RelationBlocks;
use crate::pg::place::{Fork, Locator, Place, database_directory};
use crate::pg::processes::wait;

/// A record that is about to be replayed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// CREATE TABLESPACE with this location, which is empty for a tablespace in place.
    NewTablespace(PathBuf),
    /// A database is made in this tablespace.
    NewDatabase {
        /// Number of the tablespace.
        tablespace: u32,
        /// Its directory there.
        directory: PathBuf,
        /// The directory that is copied, if one is.
        copied: Option<PathBuf>,
    },
}

/// What `pg_logical_emit_message` has written. Any user may call that function.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    pub prefix: &'a CStr,
    pub content: &'a [u8],
    /// The ID of the transaction or subtransaction; 0 if it has none.
    pub transaction: u32,
    /// The message belongs to no database, so it comes from [`log_internal_message`].
    pub is_internal: bool,
}

type RedoFunction = unsafe extern "C-unwind" fn(*mut pg_sys::XLogReaderState);
type Redo = Option<RedoFunction>;

/// The functions that are called before the first record and after the last one.
#[derive(Clone, Copy)]
struct Around {
    before: fn(),
    after: fn(),
}

/// What is called before each such record.
static BEFORE: OnceCell<fn(&Record)> = OnceCell::new();
static RELOCATE: OnceCell<fn(u32, &Path) -> PathBuf> = OnceCell::new();
static TABLESPACE_REDO: OnceCell<Redo> = OnceCell::new();
static DATABASE_REDO: OnceCell<Redo> = OnceCell::new();
static AROUND: Mutex<Vec<Around>> = Mutex::new(Vec::new());
static COPY_FILTER: OnceCell<fn(&DirectoryCopy) -> bool> = OnceCell::new();
static FILTERED_REDO: OnceCell<Redo> = OnceCell::new();
static BEFORE_ANY: OnceCell<fn(&Decoded<'_>)> = OnceCell::new();
static ANY_REDO: [OnceCell<Redo>; u8::MAX as usize + 1] = [const { OnceCell::new() }; _];
static MESSAGE_SEEN: OnceCell<fn(Message<'_>)> = OnceCell::new();
static MESSAGE_REDO: OnceCell<Redo> = OnceCell::new();
static BEFORE_NEW_FORK: OnceCell<fn(&Place)> = OnceCell::new();
static STORAGE_REDO: OnceCell<Redo> = OnceCell::new();
static BEFORE_NEW_PAGES: OnceCell<fn(&Decoded<'_>)> = OnceCell::new();
static PAGE_REDO: [OnceCell<Redo>; pg_sys::RmgrIds::RM_NEXT_ID as usize] = [const { OnceCell::new() }; _];

unsafe extern "C-unwind" {
    fn DropRelationFiles(relations: *mut Locator, count: c_int, is_redo: bool);
}

/// `xl_smgr_create` (catalog/storage_xlog.h).
#[repr(C)]
struct NewFork {
    locator: Locator,
    fork: pg_sys::ForkNumber::Type,
}

/// `xl_logical_message` (replication/message.h), for which pgrx has no binding. The NUL-terminated prefix and the content follow.
#[repr(C)]
struct MessageHeader {
    database: pg_sys::Oid,
    is_transactional: u8,
    prefix_size: usize,
    message_size: usize,
}

/// Kinds of records about tablespaces and databases (tablespace.h, dbcommands_xlog.h).
const TABLESPACE_CREATE: u8 = 0x00;
const DATABASE_CREATE_WAL_LOG: u8 = 0x10;
/// The bits of a record's kind that do not belong to its resource manager (`XLR_INFO_MASK`).
const NOT_THE_MANAGERS: u8 = 0x0f;

/// Has `before` called in the startup process before each such record is replayed. Called once, in `_PG_init` of the
/// postmaster, from which the startup process inherits the table.
pub fn install(before: fn(&Record)) {
    if BEFORE.set(before).is_err() {
        return;
    }
    replace(pg_sys::RmgrIds::RM_TBLSPC_ID, &TABLESPACE_REDO, Some(inspect_and_replay));
    replace(pg_sys::RmgrIds::RM_DBASE_ID, &DATABASE_REDO, Some(inspect_and_replay));
}

/// Has each new tablespace created at the location that `relocate` returns for its number and its original location. Called as [`install`]
/// is, and instead of that function.
pub fn relocate_tablespaces(relocate: fn(u32, &Path) -> PathBuf) {
    if RELOCATE.set(relocate).is_ok() {
        replace(pg_sys::RmgrIds::RM_TBLSPC_ID, &TABLESPACE_REDO, Some(inspect_and_replay));
    }
}

/// Has replay skip the copy of a database's directory if `is_wanted` returns false. Called as [`install`] is, and after that function.
pub fn filter_directory_copies(is_wanted: fn(&DirectoryCopy) -> bool) {
    if COPY_FILTER.set(is_wanted).is_ok() {
        replace(pg_sys::RmgrIds::RM_DBASE_ID, &FILTERED_REDO, Some(replay_if_wanted));
    }
}

/// As [`inspect_and_replay`].
unsafe extern "C-unwind" fn replay_if_wanted(record: *mut pg_sys::XLogReaderState) {
    // SAFETY: PostgreSQL passes a decoded record about a database, which is passed on as it came.
    unsafe {
        if is_wanted(record)
            && let Some(Some(original)) = FILTERED_REDO.get()
        {
            original(record);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn is_wanted(record: *mut pg_sys::XLogReaderState) -> bool {
    // SAFETY: the record is decoded.
    let record = unsafe { Decoded::new((*record).record) };
    if record.removed_database().is_some() {
        // SAFETY: during replay this only advances the minimum recovery point, at which a base backup of a standby ends. PostgreSQL does
        // so before it removes a relation's files, but not before it removes a database.
        unsafe { pg_sys::XLogFlush(record.end().0) };
    }
    record.directory_copy().zip(COPY_FILTER.get()).is_none_or(|(copy, filter)| filter(&copy))
}

/// Has `before` called for each further record, including those of extensions. Only for the startup process, whose table is its own, so
/// a server that never needs this hook does not pay for it.
pub fn watch_all_records(before: fn(&Decoded<'_>)) {
    if BEFORE_ANY.set(before).is_err() {
        return;
    }
    for manager in 0..=u8::MAX {
        if resource_manager(manager).rm_redo.is_some() {
            replace(manager.into(), &ANY_REDO[usize::from(manager)], Some(replay_any));
        }
    }
}

/// As [`inspect_and_replay`].
unsafe extern "C-unwind" fn replay_any(record: *mut pg_sys::XLogReaderState) {
    // SAFETY: PostgreSQL passes a decoded record, which is passed on as it came.
    unsafe {
        before_any(record);
        if let Some(Some(original)) = ANY_REDO[usize::from((*(*record).record).header.xl_rmid)].get() {
            original(record);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn before_any(record: *mut pg_sys::XLogReaderState) {
    // SAFETY: the record is decoded.
    BEFORE_ANY.get().inspect(|before| before(&unsafe { Decoded::new((*record).record) }));
}

/// Writes a message that no user can forge, and that logical decoding skips (`logicalmsg_decode`). To be called after recovery.
pub fn log_internal_message(prefix: &CStr, content: &[u8]) {
    const XLOG_LOGICAL_MESSAGE: u8 = 0;
    let (zeros, prefix) = ([0; std::mem::offset_of!(MessageHeader, prefix_size)], prefix.to_bytes_with_nul());
    let mut data =
        [&zeros[..], &prefix.len().to_ne_bytes(), &content.len().to_ne_bytes(), prefix, content].concat();
    // SAFETY: the buffer has the layout of this kind of record, and lives until the record is inserted.
    unsafe {
        pg_sys::XLogBeginInsert();
        pg_sys::XLogRegisterData(data.as_mut_ptr().cast(), data.len().try_into().unwrap_or(0));
        pg_sys::XLogInsert(pg_sys::RmgrIds::RM_LOGICALMSG_ID as u8, XLOG_LOGICAL_MESSAGE);
    }
}

/// Has `seen` called in the startup process for each message. It must neither wait for another process nor raise an ERROR. Called as [`install`] is.
pub fn watch_messages(seen: fn(Message<'_>)) {
    if MESSAGE_SEEN.set(seen).is_ok() {
        replace(pg_sys::RmgrIds::RM_LOGICALMSG_ID, &MESSAGE_REDO, Some(replay_message));
    }
}

/// Has `before` called in the startup process before the creation of a relation's fork is replayed. Called as [`install`] is.
pub fn before_new_fork(before: fn(&Place)) {
    if BEFORE_NEW_FORK.set(before).is_ok() {
        replace(pg_sys::RmgrIds::RM_SMGR_ID, &STORAGE_REDO, Some(inspect_and_replay));
    }
}

/// Has `before` called in the startup process for each record that initializes or replaces a page. Only such a record extends a table or
/// an index. Called as [`install`] is.
pub fn before_new_pages(before: fn(&Decoded<'_>)) {
    use pg_sys::RmgrIds::*;
    if BEFORE_NEW_PAGES.set(before).is_ok() {
        for manager in [RM_XLOG_ID].into_iter().chain(RM_HEAP2_ID..=RM_BRIN_ID).chain([RM_GENERIC_ID]) {
            replace(manager, &PAGE_REDO[manager as usize], Some(replay_pages));
        }
    }
}

/// As [`inspect_and_replay`].
unsafe extern "C-unwind" fn replay_pages(record: *mut pg_sys::XLogReaderState) {
    // SAFETY: PostgreSQL passes a decoded record of one of its own resource managers, which is passed on as it came.
    unsafe {
        if Decoded::new((*record).record).replaces_a_page() {
            before_pages(record);
        }
        if let Some(Some(original)) = PAGE_REDO[usize::from((*(*record).record).header.xl_rmid)].get() {
            original(record);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn before_pages(record: *mut pg_sys::XLogReaderState) {
    // SAFETY: the record is decoded.
    BEFORE_NEW_PAGES.get().inspect(|before| before(&unsafe { Decoded::new((*record).record) }));
}

/// Removes all forks of a relation with their buffers, as the replay of DROP TABLE does. Only for the startup process.
pub fn drop_relation_files(place: &Place) {
    let mut locator = place.locator();
    // SAFETY: the pointer is to one locator. If the function raises an ERROR, the boundary turns that into a panic.
    unsafe { pg_guard_ffi_boundary(|| DropRelationFiles(&raw mut locator, 1, true)) };
}

/// Has these functions called in the startup process before the first record and after the last one, each after those of earlier calls.
/// Called as [`install`] is.
pub fn around_replay(before: fn(), after: fn()) {
    AROUND.lock().unwrap_or_else(PoisonError::into_inner).push(Around { before, after });
    // SAFETY: as in `replace`. This resource manager has no such functions of its own (rmgrlist.h).
    unsafe {
        let table = (&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>();
        let entry = table.add(pg_sys::RmgrIds::RM_XLOG_ID as usize);
        (*entry).rm_startup = Some(start_replay);
        (*entry).rm_cleanup = Some(end_replay);
    }
}

fn functions_around_replay() -> Vec<Around> {
    AROUND.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Turns commit timestamps off, as the replay of that change does. Only for the startup process.
pub fn deactivate_commit_timestamps() {
    // SAFETY: the function takes the locks that it needs.
    unsafe { pg_sys::CommitTsParameterChange(false, true) };
}

/// Has a hot standby create the pages of pg_subtrans for all transaction IDs that the primary has assigned. Only for the startup process,
/// after the last record.
///
/// A standby creates such a page when it sees a record of a transaction in that page, but it also takes the next ID from checkpoints. If the
/// transactions have written no WAL, the page is missing after the promotion, and subtransactions fail.
pub fn observe_assigned_transactions() {
    let last = pg_sys::TransactionId::from((crate::pg::xact::next_full_id() as u32).wrapping_sub(1));
    // SAFETY: the variable belongs to this process. Replay calls the same function before each record.
    unsafe {
        if pg_sys::standbyState != pg_sys::HotStandbyState::STANDBY_DISABLED
            && last >= pg_sys::FirstNormalTransactionId
        {
            pg_sys::RecordKnownAssignedTransactionIds(last);
        }
    }
}

/// Whether the checkpoint record that is about to be replayed can become a restartpoint (`RecoveryRestartPoint` in xlog.c).
pub fn accepts_restartpoint() -> bool {
    // SAFETY: the function only reads this process's memory.
    !unsafe { pg_sys::XLogHaveInvalidPages() }
}

#[pg_guard]
extern "C-unwind" fn end_replay() {
    for Around { after, .. } in functions_around_replay() {
        after();
    }
}

#[pg_guard]
extern "C-unwind" fn start_replay() {
    for Around { before, .. } in functions_around_replay() {
        before();
    }
}

fn replace(manager: pg_sys::RmgrIds::Type, original: &OnceCell<Redo>, replacement: Redo) {
    // SAFETY: the table has an entry for every ID. This process has one thread, and
    // PostgreSQL never unloads the library, so the functions stay valid.
    unsafe {
        let entry = (&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>().add(manager as usize);
        if original.set((*entry).rm_redo).is_ok() {
            (*entry).rm_redo = replacement;
        }
    }
}

/// Calls PostgreSQL's function without pgrx's error boundary, which would lose an ERROR's context. Nothing in here has a
/// destructor.
unsafe extern "C-unwind" fn inspect_and_replay(record: *mut pg_sys::XLogReaderState) {
    // SAFETY: PostgreSQL passes a decoded record of one of these three resource managers, which is passed on as it came.
    unsafe {
        let (before, original): (RedoFunction, _) = match (*(*record).record).header.xl_rmid.into() {
            pg_sys::RmgrIds::RM_TBLSPC_ID => (before_tablespace, &TABLESPACE_REDO),
            pg_sys::RmgrIds::RM_DBASE_ID => (before_database, &DATABASE_REDO),
            _ => (before_storage, &STORAGE_REDO),
        };
        before(record);
        if let Some(Some(original)) = original.get() {
            original(record);
        }
    }
}

/// As [`inspect_and_replay`].
unsafe extern "C-unwind" fn replay_message(record: *mut pg_sys::XLogReaderState) {
    // SAFETY: as in `inspect_and_replay`. The original function returns only for the one kind of record that has this layout.
    unsafe {
        if let (Some(Some(original)), Some(seen)) = (MESSAGE_REDO.get(), MESSAGE_SEEN.get()) {
            original(record);
            let decoded = &*(*record).record;
            let header = decoded.main_data.cast::<MessageHeader>().read_unaligned();
            let prefix = decoded.main_data.add(size_of::<MessageHeader>());
            seen(Message {
                prefix: CStr::from_ptr(prefix),
                content: slice::from_raw_parts(prefix.add(header.prefix_size).cast(), header.message_size),
                transaction: decoded.header.xl_xid.into_inner(),
                is_internal: header.database == pg_sys::InvalidOid,
            });
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn before_storage(record: *mut pg_sys::XLogReaderState) {
    // SAFETY: the record is decoded, and this kind of record has that layout.
    let created = unsafe {
        let (kind, data) = kind_and_data(record);
        (kind == STORAGE_CREATE).then(|| data.cast::<NewFork>().read_unaligned())
    };
    if let Some(NewFork { locator, fork }) = created
        && let (Some(fork), Some(before)) = (Fork::from_number(fork), BEFORE_NEW_FORK.get())
    {
        before(&locator.place(fork, 0));
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn before_tablespace(record: *mut pg_sys::XLogReaderState) {
    // SAFETY: the record is decoded. The number of the tablespace is followed by a NUL-terminated path
    // (`xl_tblspc_create_rec`).
    let (number, location) = unsafe {
        let (TABLESPACE_CREATE, data) = kind_and_data(record) else { return };
        (data.cast::<u32>().read_unaligned(), path(data.add(size_of::<u32>())))
    };
    if let Some(relocate) = RELOCATE.get() {
        let bytes =
            [&number.to_ne_bytes()[..], relocate(number, &location).as_os_str().as_bytes(), &[0]].concat();
        // SAFETY: the new data has the same layout, is aligned by palloc, and is never freed. The reader accounts for a decoded record by
        // its field `size`, which does not change.
        unsafe {
            let data = pg_sys::MemoryContextAlloc(pg_sys::TopMemoryContext, bytes.len());
            data.cast::<u8>().copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
            let decoded = &mut *(*record).record;
            (decoded.main_data, decoded.main_data_len) = (data.cast(), bytes.len() as u32);
        }
    } else if let Some(before) = BEFORE.get() {
        before(&Record::NewTablespace(location));
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn before_database(record: *mut pg_sys::XLogReaderState) {
    // SAFETY: the record is decoded, and is about a database.
    let created = unsafe { new_database(record) };
    if let (Some(created), Some(before)) = (created, BEFORE.get()) {
        before(&created);
    }
}

/// # Safety
/// The reader must have decoded a record about a database.
unsafe fn new_database(record: *mut pg_sys::XLogReaderState) -> Option<Record> {
    // SAFETY: as the caller promises.
    if let Some(copy) = unsafe { Decoded::new((*record).record) }.directory_copy() {
        let (tablespace, directory) = (copy.tablespace, copy.destination());
        return Some(Record::NewDatabase { tablespace, directory, copied: Some(copy.source()) });
    }
    // SAFETY: this kind of record has the numbers of the database and its tablespace (`xl_dbase_create_wal_log_rec`).
    let [database, tablespace] = unsafe {
        let (DATABASE_CREATE_WAL_LOG, data) = kind_and_data(record) else { return None };
        data.cast::<[u32; 2]>().read_unaligned()
    };
    Some(Record::NewDatabase {
        tablespace,
        directory: database_directory(database, tablespace),
        copied: None,
    })
}

/// # Safety
/// The reader must have decoded a record.
unsafe fn kind_and_data(record: *mut pg_sys::XLogReaderState) -> (u8, *const c_char) {
    // SAFETY: as the caller promises.
    unsafe {
        let decoded = &*(*record).record;
        (decoded.header.xl_info & !NOT_THE_MANAGERS, decoded.main_data)
    }
}

/// # Safety
/// The text must be NUL-terminated.
unsafe fn path(text: *const c_char) -> PathBuf {
    // SAFETY: as the caller promises. The text is copied.
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(text) }.to_bytes())).to_owned()
}

/// Has the startup process handle its signals and wait, within a record or before the first one.
pub fn pause(duration: Duration) {
    handle_signals();
    wait::latch(duration);
}

/// Lets the startup process do what it does between two records: it reads its settings, and it ends when the server is stopped.
pub fn handle_signals() {
    if let Some(function) = crate::pg::internals::symbol(compat::STARTUP_INTERRUPTS) {
        // SAFETY: in all versions the function has neither arguments nor a result.
        unsafe {
            let serve =
                std::mem::transmute::<*mut libc::c_void, unsafe extern "C-unwind" fn()>(function.as_ptr());
            pg_guard_ffi_boundary(|| serve());
        }
    }
}
