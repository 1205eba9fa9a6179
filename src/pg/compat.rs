//! Every difference between PostgreSQL 15 to 19 that biha meets.
//!
//! Each difference names all versions that it is known for, and has no default. So a build for another version fails, and the
//! compiler lists what must be decided for that version.

use std::ffi::{CStr, CString, c_char};

use biha_core::{Lsn, Timeline};
use once_cell::sync::OnceCell;
use pgrx::pg_sys;
use pgrx::pg_sys::submodules::ffi::pg_guard_ffi_boundary;

use super::place::Place;

#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19")))]
compile_error!(
    "biha supports PostgreSQL 15 to 19: build it with make, or with one of the features pg15, pg16, pg17 and pg18"
);

/// The supported major versions.
const MAJOR_VERSIONS: [u32; 5] = [15, 16, 17, 18, 19];

/// Of one value for each of [`MAJOR_VERSIONS`], the value for the headers that biha is built with. For use in constants, where
/// headers of another version are a compile error.
const fn by_version<T: Copy>(values: [T; MAJOR_VERSIONS.len()]) -> T {
    let mut at = 0;
    while at < MAJOR_VERSIONS.len() {
        if MAJOR_VERSIONS[at] == pg_sys::PG_VERSION_NUM / 10_000 {
            return values[at];
        }
        at += 1;
    }
    panic!("biha does not support this major version of PostgreSQL")
}

/// The function with which the startup process handles its signals.
pub const STARTUP_INTERRUPTS: &CStr = {
    let (old, new) = (c"HandleStartupProcInterrupts", c"ProcessStartupProcInterrupts");
    by_version([old, old, old, new, new])
};

/// A set for so many events, which lasts as long as the process.
pub fn permanent_wait_set(events: i32) -> *mut pg_sys::WaitEventSet {
    // SAFETY: the top memory context always exists, and later versions use it for a set without a resource owner.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        let owner = pg_sys::TopMemoryContext;
        #[cfg(any(feature = "pg17", feature = "pg18", feature = "pg19"))]
        let owner = std::ptr::null_mut();
        pg_sys::CreateWaitEventSet(owner, events)
    }
}

/// Makes SIGTERM end this process at its next check for interrupts, as in a session.
pub fn end_session_on_sigterm() {
    unsafe extern "C-unwind" {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        fn die(signo: i32);
        #[cfg(feature = "pg19")]
        fn die(signo: i32, info: *const pg_sys::pg_signal_info);
    }
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    let install = pg_sys::pqsignal;
    #[cfg(any(feature = "pg18", feature = "pg19"))]
    let install = pg_sys::pqsignal_be;
    // SAFETY: this is PostgreSQL's own handler (postgres.c).
    unsafe { install(libc::SIGTERM, Some(die)) };
}

/// PostgreSQL's `PMSIGNAL_BACKGROUND_WORKER_CHANGE`: the number with which a process tells the postmaster that there may be
/// background workers to start.
pub const WORKERS_TO_START: i32 = by_version([5, 5, 5, 6, 7]);

/// PostgreSQL's record of the setting with this name; null if there is none.
#[cfg(feature = "pg15")]
pub fn find_setting(name: &CStr) -> *mut pg_sys::config_generic {
    // SAFETY: the array has so many valid entries, each with a NUL-terminated name. It changes only when a setting is defined.
    unsafe {
        let count = usize::try_from(pg_sys::GetNumConfigOptions()).unwrap_or(0);
        let all = std::slice::from_raw_parts(pg_sys::get_guc_variables(), count);
        let found = all.iter().find(|setting| {
            CStr::from_ptr((***setting).name).to_bytes().eq_ignore_ascii_case(name.to_bytes())
        });
        found.copied().unwrap_or(std::ptr::null_mut())
    }
}

/// PostgreSQL's record of the setting with this name; null if there is none.
#[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
pub fn find_setting(name: &CStr) -> *mut pg_sys::config_generic {
    // SAFETY: the name is NUL-terminated. With these arguments the call creates nothing and raises no ERROR.
    unsafe { pg_sys::find_option(name.as_ptr(), false, true, pg_sys::DEBUG5 as i32) }
}

/// The part of a Boolean setting's record that is specific to its type.
pub fn boolean_part(setting: *mut pg_sys::config_generic) -> *mut pg_sys::config_bool {
    setting.wrapping_byte_add(TYPED_PART).cast()
}

/// The part of a string setting's record that is specific to its type.
pub fn string_part(setting: *mut pg_sys::config_generic) -> *mut pg_sys::config_string {
    setting.wrapping_byte_add(TYPED_PART).cast()
}

/// Before version 19 the typed record begins with the generic record. Since then the generic record contains the typed record.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
const TYPED_PART: usize = 0;
#[cfg(feature = "pg19")]
const TYPED_PART: usize = std::mem::offset_of!(pg_sys::config_generic, __bindgen_anon_1);

/// The wait for a buffer pin, which is the first event of its class. Since version 19 the other events of that class are waits for a buffer's
/// lock, which was a lightweight lock before.
pub const BUFFER_PIN_WAIT: u32 = by_version([0x0400_0000; 5]);

/// Whether a server with `wal_level = replica` begins logical decoding as soon as a slot needs that.
pub const DECODES_ON_DEMAND: bool = by_version([false, false, false, false, true]);

/// A physical slot that PostgreSQL maintains for subscriptions.
pub const RESERVED_SLOT: Option<&str> = by_version([None, None, None, None, Some("pg_conflict_detection")]);

#[cfg(feature = "pg19")]
pub use pg_sys::CHECKPOINT_FAST;
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
pub use pg_sys::CHECKPOINT_IMMEDIATE as CHECKPOINT_FAST;

/// The flags and counters of a shared buffer.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
pub type BufferState = u32;
/// The flags and counters of a shared buffer.
#[cfg(feature = "pg19")]
pub type BufferState = u64;

/// Flags of a buffer (buf_internals.h). The bindings for version 19 lack them.
pub const BM_DIRTY: BufferState = by_version([1 << 23; 5]);
pub const BM_VALID: BufferState = by_version([1 << 24; 5]);
pub const BM_PERMANENT: BufferState = by_version([1 << 31; 5]);

/// The state of the WAL receiver. A connecting receiver counts as streaming, as it did before version 19.
pub fn receiver_state(state: pg_sys::WalRcvState::Type) -> pg_sys::WalRcvState::Type {
    #[cfg(feature = "pg19")]
    if state == pg_sys::WalRcvState::WALRCV_CONNECTING {
        return pg_sys::WalRcvState::WALRCV_STREAMING;
    }
    state
}

/// Returns a function that calls `usual`, and then passes the source's timeline to `note`. Only the first call counts.
pub fn watch_identify_system(
    usual: pg_sys::walrcv_identify_system_fn,
    note: fn(Timeline),
) -> pg_sys::walrcv_identify_system_fn {
    static WATCH: OnceCell<(pg_sys::walrcv_identify_system_fn, fn(Timeline))> = OnceCell::new();

    // An ERROR may jump over this function, because nothing in it has a destructor.
    unsafe extern "C-unwind" fn identify_system(
        connection: *mut pg_sys::WalReceiverConn,
        timeline: *mut pg_sys::TimeLineID,
        #[cfg(feature = "pg19")] end: *mut pg_sys::XLogRecPtr,
    ) -> *mut c_char {
        let Some(&(Some(usual), note)) = WATCH.get() else { return std::ptr::null_mut() };
        // SAFETY: the arguments are passed on as they came, and the function stores the timeline.
        unsafe {
            #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
            let identifier = usual(connection, timeline);
            #[cfg(feature = "pg19")]
            let identifier = usual(connection, timeline, end);
            note(*timeline);
            identifier
        }
    }

    WATCH.get_or_init(|| (usual, note));
    Some(identify_system)
}

/// The process ID of a slot's user; 0 if there is none.
///
/// # Safety
/// This process holds the slot's spinlock.
pub unsafe fn slot_user(slot: *const pg_sys::ReplicationSlot) -> i32 {
    // SAFETY: as the caller promises. A process releases its slot before its PGPROC.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        return (*slot).active_pid;
        #[cfg(feature = "pg19")]
        return usize::try_from((*slot).active_proc)
            .map_or(0, |number| (*(*pg_sys::ProcGlobal).allProcs.add(number)).pid);
    }
}

/// `log_min_messages` for this kind of process.
pub fn log_level() -> i32 {
    // SAFETY: these are plain variables of this process. The array has an entry for each kind of process.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        return pg_sys::log_min_messages;
        #[cfg(feature = "pg19")]
        return (&raw const pg_sys::log_min_messages)
            .cast::<i32>()
            .add(pg_sys::MyBackendType as usize)
            .read();
    }
}

/// Tells all sessions of a standby that their snapshots conflict with recovery.
pub fn signal_recovery_conflict() {
    // SAFETY: the function signals the sessions under ProcArrayLock. Sessions outside of a transaction ignore the signal.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        pg_sys::CancelDBBackends(
            pg_sys::InvalidOid,
            pg_sys::ProcSignalReason::PROCSIG_RECOVERY_CONFLICT_SNAPSHOT,
            true,
        );
        #[cfg(feature = "pg19")]
        pg_sys::SignalRecoveryConflictWithDatabase(
            pg_sys::InvalidOid,
            pg_sys::RecoveryConflictReason::RECOVERY_CONFLICT_SNAPSHOT,
        );
    }
}

/// Whether the statement is CLUSTER or REPACK of all tables, which commits after each table.
///
/// # Safety
/// `node` is a utility statement.
pub unsafe fn rewrites_all_tables(node: *const pg_sys::Node) -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    use pg_sys::{ClusterStmt as Statement, NodeTag::T_ClusterStmt as TAG};
    #[cfg(feature = "pg19")]
    use pg_sys::{NodeTag::T_RepackStmt as TAG, RepackStmt as Statement};
    // SAFETY: the caller promises a valid node, and its tag says which struct it is.
    unsafe { (*node).type_ == TAG && (*node.cast::<Statement>()).relation.is_null() }
}

/// The entry of a prepared transaction among the processes. Raises an ERROR if the transaction is not prepared.
pub fn prepared_process(xid: u32) -> *mut pg_sys::PGPROC {
    unsafe extern "C-unwind" {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        fn TwoPhaseGetDummyProc(xid: u32, lock_held: bool) -> *mut pg_sys::PGPROC;
        #[cfg(feature = "pg19")]
        fn TwoPhaseGetDummyProc(xid: pg_sys::FullTransactionId, lock_held: bool) -> *mut pg_sys::PGPROC;
    }
    #[cfg(feature = "pg19")]
    let xid = {
        // SAFETY: the function reads shared memory under a lock.
        let next = unsafe { pg_sys::ReadNextFullTransactionId() }.value;
        pg_sys::FullTransactionId { value: next.wrapping_sub((next as u32).wrapping_sub(xid).into()) }
    };
    // SAFETY: the function takes its own lock, and the boundary turns an ERROR into a panic.
    unsafe { pg_guard_ffi_boundary(|| TwoPhaseGetDummyProc(xid, false)) }
}

/// The last argument of `post_parse_analyze_hook`.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
pub type Jumble = *mut pg_sys::JumbleState;
/// The last argument of `post_parse_analyze_hook`.
#[cfg(feature = "pg19")]
pub type Jumble = *const pg_sys::JumbleState;

/// Positions a reader at the first record from `start` on, and returns the start of that record; 0 if there is none.
///
/// # Safety
/// The reader is valid.
pub unsafe fn find_next_record(reader: *mut pg_sys::XLogReaderState, start: u64) -> u64 {
    // SAFETY: as the caller promises. The error message belongs to the reader.
    unsafe {
        pg_sys::XLogFindNextRecord(
            reader,
            start,
            #[cfg(feature = "pg19")]
            &mut std::ptr::null_mut(),
        )
    }
}

/// The entries of a plan's range table that the plan modifies, counted from 1.
pub fn result_relations(plan: &pg_sys::PlannedStmt) -> Vec<i32> {
    // SAFETY: the planner has made this list or set of integers.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        return pgrx::PgList::<i32>::from_pg(plan.resultRelations).iter_int().collect();
        #[cfg(feature = "pg19")]
        {
            let after = |last: &i32| {
                Some(pg_sys::bms_next_member(plan.resultRelationRelids, *last)).filter(|next| *next >= 0)
            };
            std::iter::successors(after(&-1), after).collect()
        }
    }
}

/// Locks the contents of a buffer.
///
/// # Safety
/// This process has pinned the buffer, and has not locked it.
pub unsafe fn lock_buffer(buffer: pg_sys::Buffer, mode: BufferLock) {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    let (shared, exclusive) = (pg_sys::BUFFER_LOCK_SHARE as i32, pg_sys::BUFFER_LOCK_EXCLUSIVE as i32);
    #[cfg(feature = "pg19")]
    let (shared, exclusive) =
        (pg_sys::BufferLockMode::BUFFER_LOCK_SHARE, pg_sys::BufferLockMode::BUFFER_LOCK_EXCLUSIVE);
    // SAFETY: as the caller promises.
    unsafe { pg_sys::LockBuffer(buffer, if mode == BufferLock::Shared { shared } else { exclusive }) };
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BufferLock {
    Shared,
    Exclusive,
}

/// Has WAL been removed that this slot should have kept?
#[cfg(feature = "pg15")]
pub fn slot_is_lost(data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    data.restart_lsn == 0 && data.invalidated_at != 0
}

/// Has WAL been removed that this slot should have kept?
#[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
pub fn slot_is_lost(data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    data.invalidated != pg_sys::ReplicationSlotInvalidationCause::RS_INVAL_NONE
}

/// Whether a physical slot that has lost WAL stays useless. Version 15 uses it again as soon as its standby
/// streams through it. 16 and 17 let the standby stream, but keep no WAL for it, and 18 refuses the stream.
pub const LOST_SLOTS_STAY_LOST: bool = by_version([false, true, true, true, true]);

/// Whether this logical slot of a standby dates from a time when the server was a primary, and does harm now. Version 15
/// cannot decode on a standby, so every slot is such a one. It keeps them as if all rows that they need were still there.
#[cfg(feature = "pg15")]
pub fn slot_is_of_a_primary(_data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    true
}

/// Whether this logical slot of a standby dates from a time when the server was a primary, and does harm now. None does
/// in version 16: it decodes on standbys, too, and invalidates a slot as soon as rows that it needs are removed.
#[cfg(feature = "pg16")]
pub fn slot_is_of_a_primary(_data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    false
}

/// Whether this logical slot of a standby dates from a time when the server was a primary, and does harm now. Since
/// version 17 a standby keeps copies of the primary's failover slots. A failover slot of its own that is no such copy
/// prevents the copy of the primary's slot with the same name (slotsync.c). All other slots are as in 16.
#[cfg(any(feature = "pg17", feature = "pg18", feature = "pg19"))]
pub fn slot_is_of_a_primary(data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    data.failover && i32::from(data.synced) == 0
}

/// Whether PostgreSQL copies this logical slot to the standbys. Failover slots exist since version 17.
#[cfg(any(feature = "pg15", feature = "pg16"))]
pub fn is_failover_slot(_data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    false
}

/// Whether PostgreSQL copies this logical slot to the standbys.
#[cfg(any(feature = "pg17", feature = "pg18", feature = "pg19"))]
pub fn is_failover_slot(data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    data.failover
}

/// Sets [`is_failover_slot`] in a copy that biha maintains.
#[cfg(any(feature = "pg15", feature = "pg16"))]
pub fn set_failover(_data: &mut pg_sys::ReplicationSlotPersistentData, _is_failover: bool) {}

/// Sets [`is_failover_slot`] in a copy that biha maintains, and that PostgreSQL may have made.
#[cfg(any(feature = "pg17", feature = "pg18", feature = "pg19"))]
pub fn set_failover(data: &mut pg_sys::ReplicationSlotPersistentData, is_failover: bool) {
    data.failover = is_failover;
    data.synced = Default::default();
}

/// Whether a standby can decode. Then somebody may have made a logical slot there, and the replay invalidates each one as soon as it removes
/// rows that the slot needs.
pub const STANDBYS_DECODE: bool = by_version([false, true, true, true, true]);

/// Whether recovery forgets a transaction that was prepared after the checkpoint where recovery starts, if pg_twophase
/// has a file of it. Since version 17 PostgreSQL looks for that file under a wrong name.
pub const FORGETS_PREPARED_TRANSACTIONS: bool = by_version([false, false, true, true, true]);

/// Whether pg_rewind detects that a server was on a timeline on which it has made no checkpoint.
pub const PG_REWIND_FINDS_NEWEST_TIMELINE: bool = by_version([false, true, true, true, true]);

/// Whether the checkpointer has found synchronous standbys in the settings. `status` is what it has stored about
/// that in shared memory: a boolean before 15.13, 16.9 and 17.5, and since then bits (`SYNC_STANDBY_DEFINED`,
/// walsender_private.h).
pub fn has_synchronous_standbys(status: u8) -> bool {
    const DEFINED: u8 = 1 << 1;
    static BITS: OnceCell<bool> = OnceCell::new();
    let bits = *BITS.get_or_init(|| has_standby_bits(server_version()));
    if bits { status & DEFINED != 0 } else { status != 0 }
}

fn has_standby_bits(version: u32) -> bool {
    !matches!(version, 150_000..150_013 | 160_000..160_009 | 170_000..170_005)
}

/// Can a standby keep copies of the leader's logical slots, and logical replication wait for standbys
/// (`synchronized_standby_slots`)?
pub const HAS_FAILOVER_SLOTS: bool = by_version([false, false, true, true, true]);

/// Whether this kind of process copies the failover slots.
#[cfg(any(feature = "pg15", feature = "pg16"))]
pub fn is_slot_sync_worker(_kind: pg_sys::BackendType::Type) -> bool {
    false
}

/// Whether this kind of process copies the failover slots.
#[cfg(any(feature = "pg17", feature = "pg18", feature = "pg19"))]
pub fn is_slot_sync_worker(kind: pg_sys::BackendType::Type) -> bool {
    kind == pg_sys::BackendType::B_SLOTSYNC_WORKER
}

/// The setting that limits the number of replication origins.
pub const ORIGIN_LIMIT: &CStr = {
    let (old, new) = (c"max_replication_slots", c"max_active_replication_origins");
    by_version([old, old, old, new, new])
};

/// Whether the server can summarize WAL for incremental backups.
pub const HAS_WAL_SUMMARIZER: bool = by_version([false, false, true, true, true]);

/// Forgets that `transaction_timeout`, a setting that exists since version 17, has expired, because the
/// transaction that it was for is over.
#[cfg(any(feature = "pg17", feature = "pg18", feature = "pg19"))]
pub fn forget_transaction_timeout() {
    // SAFETY: a variable of this process, which only its main thread and a signal handler write.
    unsafe { (&raw mut pg_sys::TransactionTimeoutPending).write_volatile(0) };
}

/// Versions 15 and 16 have no `transaction_timeout`.
#[cfg(any(feature = "pg15", feature = "pg16"))]
pub fn forget_transaction_timeout() {}

/// The connection option that forbids libpq to send its password in clear text to whatever server answers at a member's
/// address. The libpq of version 15 has no such option.
#[cfg(feature = "pg15")]
pub const PASSWORD_IS_SECRET: &str = "";
/// The connection option that forbids libpq to send its password in clear text to whatever server answers at a member's
/// address.
#[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
pub const PASSWORD_IS_SECRET: &str = " require_auth='!password,!md5'";

/// Lets this session, which is being started, into the connections that are reserved for superusers.
pub fn use_reserved_connections() {
    #[cfg(feature = "pg15")]
    let reserves = [&raw mut pg_sys::ReservedBackends];
    #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
    let reserves = [&raw mut pg_sys::SuperuserReservedConnections, &raw mut pg_sys::ReservedConnections];
    // SAFETY: these are plain variables of this process.
    let configured = reserves.map(|reserve| unsafe { reserve.replace(0) });
    // PostgreSQL has checked the reserves when the login's transaction ends. A value that differed from the files would count as a change
    // that awaits a restart.
    pgrx::register_xact_callback(pgrx::PgXactCallbackEvent::Commit, move || {
        // SAFETY: as above.
        reserves.into_iter().zip(configured).for_each(|(reserve, value)| unsafe { reserve.write(value) });
    });
}

/// The process ID of the checkpointer; 0 if there is none.
pub fn checkpointer() -> i32 {
    // SAFETY: the structures are never unmapped. The checkpointer announces its PGPROC when it starts.
    let latch = unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
        {
            (*pg_sys::ProcGlobal).checkpointerLatch as usize
        }
        #[cfg(any(feature = "pg18", feature = "pg19"))]
        usize::try_from((*pg_sys::ProcGlobal).checkpointerProc)
            .map_or(0, |number| &raw const (*(*pg_sys::ProcGlobal).allProcs.add(number)).procLatch as usize)
    };
    super::process::latch_owner(latch)
}

/// The number of changes that this process has yet to add to a table's `n_mod_since_analyze`.
pub fn pending_changes(table: &mut pg_sys::PgStat_TableStatus) -> &mut i64 {
    #[cfg(feature = "pg15")]
    return &mut table.t_counts.t_changed_tuples;
    #[cfg(not(feature = "pg15"))]
    return &mut table.counts.changed_tuples;
}

/// Whether at least `count` more clients could connect now.
pub fn has_free_connections(count: std::ffi::c_int) -> bool {
    // SAFETY: looks at a list in shared memory under its lock; this process has its place in it by now.
    unsafe {
        #[cfg(feature = "pg15")]
        {
            pg_sys::HaveNFreeProcs(count)
        }
        #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
        {
            let mut free = 0;
            pg_sys::HaveNFreeProcs(count, &mut free)
        }
    }
}

/// How `struct Port` begins (libpq-be.h), which the bindings do not have.
#[cfg(feature = "pg15")]
#[repr(C)]
struct PortBeginning {
    sock: std::ffi::c_int,
    noblock: bool,
    proto: u32,
    laddr: SocketAddress,
    raddr: SocketAddress,
    remote_host: *const c_char,
    remote_hostname: *const c_char,
    remote_hostname_resolv: std::ffi::c_int,
    remote_hostname_errcode: std::ffi::c_int,
    remote_port: *const c_char,
    can_accept_connections: std::ffi::c_uint,
    database_name: *const c_char,
    user_name: *const c_char,
}

/// `SockAddr` (pqcomm.h).
#[cfg(feature = "pg15")]
#[repr(C)]
struct SocketAddress {
    addr: libc::sockaddr_storage,
    salen: libc::socklen_t,
}

/// The name under which the client of this connection has just been authenticated; null if it needed no authentication.
///
/// # Safety
/// The argument must be the connection of this process, or null.
#[cfg(feature = "pg15")]
pub unsafe fn authenticated_name(port: *const pg_sys::Port) -> *const c_char {
    // SAFETY: as the caller promises; every Port begins so.
    if port.is_null() { std::ptr::null() } else { unsafe { (*port.cast::<PortBeginning>()).user_name } }
}

/// The name under which the client of this connection has just been authenticated; null if it needed no authentication.
///
/// # Safety
/// The argument must be the connection of this process, or null.
#[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
pub unsafe fn authenticated_name(_port: *const pg_sys::Port) -> *const c_char {
    // SAFETY: a plain value of this process.
    unsafe { MyClientConnectionInfo.authn_id }
}

/// The user and the database that the client of this session has asked for.
///
/// # Safety
/// This process must have a client.
#[cfg(feature = "pg15")]
pub unsafe fn client_names() -> (CString, CString) {
    // SAFETY: the connection of a process with a client is not null, and every Port begins so. Both texts are null until
    // the client's first message was read, and then live as long as the session.
    unsafe {
        let port = &*pg_sys::MyProcPort.cast::<PortBeginning>();
        let name = |name: *const c_char| {
            if name.is_null() { CString::default() } else { CStr::from_ptr(name).to_owned() }
        };
        (name(port.user_name), name(port.database_name))
    }
}

/// The user and the database that the client of this session has asked for.
///
/// # Safety
/// This process must have a client.
#[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
pub unsafe fn client_names() -> (CString, CString) {
    // The bindings do not have `struct Port`, and it differs between versions. So PostgreSQL itself is asked, with the
    // placeholders of log_line_prefix.
    let name = |placeholder: &CStr| {
        // SAFETY: the buffer is made here and freed here. The last argument is only needed for an error's SQLSTATE.
        unsafe {
            let buffer = pg_sys::makeStringInfo();
            pg_sys::log_status_format(buffer, placeholder.as_ptr(), std::ptr::null_mut());
            let name = CStr::from_ptr((*buffer).data).to_owned();
            pg_sys::pfree((*buffer).data.cast());
            pg_sys::pfree(buffer.cast());
            name
        }
    };
    (name(c"%u"), name(c"%d"))
}

/// How `ClientConnectionInfo` begins (libpq-be.h), which the bindings do not have.
#[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
#[repr(C)]
struct ClientConnectionInfo {
    authn_id: *const c_char,
}

#[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
unsafe extern "C-unwind" {
    static MyClientConnectionInfo: ClientConnectionInfo;
}

unsafe extern "C-unwind" {
    /// Declared in replication/message.h.
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    fn LogLogicalMessage(
        prefix: *const c_char,
        message: *const c_char,
        size: usize,
        transactional: bool,
    ) -> pg_sys::XLogRecPtr;
    /// Since version 17 it can also flush the message.
    #[cfg(any(feature = "pg17", feature = "pg18", feature = "pg19"))]
    fn LogLogicalMessage(
        prefix: *const c_char,
        message: *const c_char,
        size: usize,
        transactional: bool,
        flush: bool,
    ) -> pg_sys::XLogRecPtr;
}

/// Writes an empty message to the WAL that belongs to this transaction, and returns the end of its record. The record bears the
/// number of the transaction or of its subtransaction, which gets one if it has none.
pub fn write_message(prefix: &CStr) -> Lsn {
    // SAFETY: both texts are NUL-terminated. A transaction is open, as this is called in a statement. If the function raises an
    // ERROR, the boundary turns that into a panic.
    Lsn(unsafe {
        pg_guard_ffi_boundary(|| {
            LogLogicalMessage(
                prefix.as_ptr(),
                c"".as_ptr(),
                0,
                true,
                #[cfg(any(feature = "pg17", feature = "pg18", feature = "pg19"))]
                false,
            )
        })
    })
}

/// Creates and acquires a physical slot that is dropped with its release, unless it is made persistent.
///
/// # Safety
/// This process holds no slot. Raises an ERROR if the name is taken or no slot is free.
pub unsafe fn create_physical_slot(name: &CStr) {
    let persistency = pg_sys::ReplicationSlotPersistency::RS_EPHEMERAL;
    // SAFETY: as the caller promises.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        let create = |name| pg_sys::ReplicationSlotCreate(name, false, persistency, false);
        #[cfg(feature = "pg19")]
        let create =
            |name| pg_sys::ReplicationSlotCreate(name, false, persistency, false, false, false, false);
        #[cfg(any(feature = "pg17", feature = "pg18"))]
        let create = |name| pg_sys::ReplicationSlotCreate(name, false, persistency, false, false, false);
        create(name.as_ptr());
    }
}

/// Acquires a slot, without waiting for another process to release it.
///
/// # Safety
/// This process holds no slot. Raises an ERROR if there is no such slot or another process has it.
pub unsafe fn acquire_slot(name: &CStr) {
    // SAFETY: as the caller promises.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
        let acquire = |name| pg_sys::ReplicationSlotAcquire(name, true);
        #[cfg(any(feature = "pg18", feature = "pg19"))]
        let acquire = |name| pg_sys::ReplicationSlotAcquire(name, true, true);
        acquire(name.as_ptr());
    }
}

unsafe extern "C-unwind" {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    fn BackendIdGetProc(backend: std::ffi::c_int) -> *mut pg_sys::PGPROC;
    #[cfg(any(feature = "pg17", feature = "pg18", feature = "pg19"))]
    fn ProcNumberGetProc(number: std::ffi::c_int) -> *mut pg_sys::PGPROC;
}

/// The processes that take part in invalidation now: those with a database, and WAL senders.
pub fn backends() -> impl Iterator<Item = *mut pg_sys::PGPROC> {
    (0..super::process::max_backends() as std::ffi::c_int)
        // SAFETY: the function looks in shared memory under its lock, and returns null for a number that no
        // process has.
        .map(|number| unsafe {
            #[cfg(any(feature = "pg15", feature = "pg16"))]
            let found = pg_guard_ffi_boundary(|| BackendIdGetProc(number + 1));
            #[cfg(any(feature = "pg17", feature = "pg18", feature = "pg19"))]
            let found = pg_guard_ffi_boundary(|| ProcNumberGetProc(number));
            found
        })
        .filter(|process| !process.is_null())
}

/// An entry of this process's copy of `pg_stat_activity`, counted from 1; null if there is no such entry.
pub fn backend_status(index: std::ffi::c_int) -> *const pg_sys::LocalPgBackendStatus {
    #[cfg(feature = "pg15")]
    let fetch = pg_sys::pgstat_fetch_stat_local_beentry;
    #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
    let fetch = pg_sys::pgstat_get_local_beentry_by_index;
    // SAFETY: the function checks the index, and needs no database.
    unsafe { fetch(index) }
}

/// The numbers that PostgreSQL's functions know a relation's files by.
#[cfg(feature = "pg15")]
fn files_of(place: &Place) -> pg_sys::RelFileNode {
    pg_sys::RelFileNode {
        spcNode: place.tablespace.into(),
        dbNode: place.database.into(),
        relNode: place.file.into(),
    }
}

/// The numbers that PostgreSQL's functions know a relation's files by.
#[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
fn files_of(place: &Place) -> pg_sys::RelFileLocator {
    pg_sys::RelFileLocator {
        spcOid: place.tablespace.into(),
        dbOid: place.database.into(),
        relNumber: place.file.into(),
    }
}

#[cfg(feature = "pg15")]
fn numbers_of(files: pg_sys::RelFileNode) -> [u32; 3] {
    [files.spcNode, files.dbNode, files.relNode].map(pg_sys::Oid::to_u32)
}

#[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
fn numbers_of(files: pg_sys::RelFileLocator) -> [u32; 3] {
    [files.spcOid, files.dbOid, files.relNumber].map(pg_sys::Oid::to_u32)
}

/// Tablespace, database and name of the files to which a WAL record refers.
pub fn files_of_block(block: &pg_sys::DecodedBkpBlock) -> [u32; 3] {
    #[cfg(feature = "pg15")]
    let files = block.rnode;
    #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
    let files = block.rlocator;
    numbers_of(files)
}

/// The array of relation files in a parsed commit or abort record.
macro_rules! removed_files {
    ($parsed:expr) => {{
        #[cfg(feature = "pg15")]
        let files = $parsed.xnodes;
        #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
        let files = $parsed.xlocators;
        files
    }};
}
pub(super) use removed_files;

/// Tablespace, database and name of a relation's files.
pub fn files(relation: &pg_sys::RelationData) -> [u32; 3] {
    #[cfg(feature = "pg15")]
    let files = relation.rd_node;
    #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
    let files = relation.rd_locator;
    numbers_of(files)
}

/// Tablespace, database and name of the files that a buffer's page belongs to.
pub fn files_in_tag(tag: &pg_sys::BufferTag) -> [u32; 3] {
    #[cfg(feature = "pg15")]
    let numbers = [tag.rnode.spcNode, tag.rnode.dbNode, tag.rnode.relNode];
    #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
    let numbers = [tag.spcOid, tag.dbOid, tag.relNumber];
    numbers.map(pg_sys::Oid::to_u32)
}

/// Pins the buffer that has this block; `None` if none has it. To be called in a transaction. The file must have the block.
pub fn find_buffer(place: &Place) -> Option<pg_sys::Buffer> {
    /// `InvalidBackendId` and `INVALID_PROC_NUMBER`: the relation is not a temporary one.
    const NOBODY: std::ffi::c_int = -1;
    let (fork, block) = (place.fork.number(), place.block);
    // SAFETY: the functions look in shared memory under its locks. What the first one returns lives until the end of the
    // transaction. If no buffer has the block, the kernel is told to read it.
    unsafe {
        let relation = pg_sys::smgropen(files_of(place), NOBODY);
        let recent = pg_sys::PrefetchSharedBuffer(relation, fork, block).recent_buffer;
        (recent != 0 && pin_if_unchanged(place, recent)).then_some(recent)
    }
}

/// Pins a shared buffer if it still has this block. To be called in a transaction.
pub(super) fn pin_if_unchanged(place: &Place, buffer: pg_sys::Buffer) -> bool {
    // SAFETY: the function checks the buffer's tag under its lock.
    unsafe { pg_sys::ReadRecentBuffer(files_of(place), place.fork.number(), place.block, buffer) }
}

/// The key of a block in the table of shared buffers.
pub(super) fn buffer_tag(place: &Place) -> pg_sys::BufferTag {
    let (files, fork, block) = (files_of(place), place.fork.number(), place.block);
    #[cfg(feature = "pg15")]
    return pg_sys::BufferTag { rnode: files, forkNum: fork, blockNum: block };
    #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18", feature = "pg19"))]
    return pg_sys::BufferTag {
        spcOid: files.spcOid,
        dbOid: files.dbOid,
        relNumber: files.relNumber,
        forkNum: fork,
        blockNum: block,
    };
}

/// Structures in shared memory whose fields biha reads, each with its size in this server and in the bindings.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
pub fn shared_sizes() -> Vec<(&'static str, usize, usize)> {
    // SAFETY: the functions only calculate, from settings of this process.
    unsafe {
        let slots =
            pg_sys::max_replication_slots.unsigned_abs() as usize * size_of::<pg_sys::ReplicationSlot>();
        vec![
            ("WalRcvData", pg_sys::WalRcvShmemSize(), size_of::<pg_sys::WalRcvData>()),
            ("ReplicationSlotCtlData", pg_sys::ReplicationSlotsShmemSize(), slots),
        ]
    }
}

/// The sizes are not compared for this version.
#[cfg(feature = "pg19")]
pub fn shared_sizes() -> Vec<(&'static str, usize, usize)> {
    Vec::new()
}

/// The size with which `ShmemInitStruct` finds the state of the WAL.
pub fn xlog_shared_size() -> usize {
    // SAFETY: the function only calculates, from settings of this process.
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    return unsafe { pg_sys::XLOGShmemSize() };
    // `SHMEM_ATTACH_UNKNOWN_SIZE`
    #[cfg(feature = "pg19")]
    return usize::MAX;
}

/// The oldest transaction that has an entry in pg_xact.
pub fn oldest_xact_entry() -> u32 {
    // SAFETY: the structure is never unmapped. Other processes change this word at any time, so it is read as volatile.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        let variables = pg_sys::ShmemVariableCache;
        #[cfg(any(feature = "pg17", feature = "pg18", feature = "pg19"))]
        let variables = pg_sys::TransamVariables;
        (&raw const (*variables).oldestClogXid).read_volatile().into_inner()
    }
}

/// Pins the buffer of a block, in a transaction.
pub fn read_buffer(place: &Place, mode: pg_sys::ReadBufferMode::Type) -> pg_sys::Buffer {
    // SAFETY: the relation is a permanent one, and needs no strategy. An ERROR becomes a panic.
    unsafe {
        pg_sys::ReadBufferWithoutRelcache(
            files_of(place),
            place.fork.number(),
            place.block,
            mode,
            std::ptr::null_mut(),
            true,
        )
    }
}

/// The version of the running server, as in `server_version_num`. Its minor release may not be the one that biha
/// was built with.
pub fn server_version() -> u32 {
    // SAFETY: the setting always exists. Its text stays valid until the next call.
    let text =
        unsafe { CStr::from_ptr(pg_sys::GetConfigOption(c"server_version_num".as_ptr(), false, false)) };
    text.to_string_lossy().parse().unwrap_or(pg_sys::PG_VERSION_NUM)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(all(feature = "pg15", target_pointer_width = "64"))]
    #[test]
    fn a_ports_beginning_is_as_in_postgresqls_header() {
        // The offsets that a C compiler gives the fields of the struct in libpq-be.h.
        assert_eq!(std::mem::offset_of!(PortBeginning, remote_port), 0x138);
        assert_eq!(std::mem::offset_of!(PortBeginning, user_name), 0x150);
    }

    #[test]
    fn releases_say_differently_that_there_are_synchronous_standbys() {
        for (version, bits) in [(150_012, false), (150_013, true), (160_008, false), (160_009, true)] {
            assert_eq!(has_standby_bits(version), bits, "{version}");
        }
        for (version, bits) in [(170_004, false), (170_005, true), (180_000, true)] {
            assert_eq!(has_standby_bits(version), bits, "{version}");
        }
    }
}
