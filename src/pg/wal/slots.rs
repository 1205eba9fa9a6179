//! Replication slots, managed by a background worker that has no database connection.

use std::ffi::{CStr, CString};
use std::panic::UnwindSafe;

use biha_core::{Diagnostic, LogicalSlot, Lsn, SlotCopy};
use pgrx::pg_sys;

use crate::pg::processes::wait;
use crate::pg::{compat, internals, recovery};

/// A replication slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotState {
    pub name: String,
    /// Process ID of the WAL sender or session that uses it.
    pub user: Option<i32>,
    /// The slot keeps WAL from here on; `None` if it keeps none.
    pub restart: Option<Lsn>,
    /// WAL that the slot should have kept was removed (`max_slot_wal_keep_size`).
    pub lost: bool,
}

impl SlotState {
    /// As a copy of a slot of the leader.
    pub fn as_copy(&self) -> SlotCopy {
        SlotCopy { restart: self.restart, lost: self.lost }
    }
}

/// All physical slots.
pub fn list() -> Vec<SlotState> {
    all(|data| data.database == pg_sys::InvalidOid)
}

/// The physical slots that stay until somebody drops them. Those of a base backup, for example, go with its session.
pub fn persistent() -> Vec<SlotState> {
    let stays = pg_sys::ReplicationSlotPersistency::RS_PERSISTENT;
    all(|data| data.database == pg_sys::InvalidOid && data.persistency == stays)
}

/// The physical slots that keep the cluster from removing dead rows, because a standby has asked for them
/// (`hot_standby_feedback`).
pub fn keeping_rows() -> Vec<SlotState> {
    let keeps = |xmin| xmin != pg_sys::InvalidTransactionId;
    all(|data| data.database == pg_sys::InvalidOid && (keeps(data.xmin) || keeps(data.catalog_xmin)))
}

/// Whether `wal_level` permits logical slots.
pub fn can_decode() -> bool {
    compat::DECODES_ON_DEMAND || crate::pg::settings::get(c"wal_level").as_deref() == Some("logical")
}

pub fn logical() -> Vec<SlotState> {
    all(|data| data.database != pg_sys::InvalidOid)
}

/// Whether this process holds any slot.
pub fn holds_any() -> bool {
    // SAFETY: this is a plain variable of this process.
    !unsafe { pg_sys::MyReplicationSlot }.is_null()
}

/// Whether this process holds a slot that ends with its session.
pub fn holds_temporary() -> bool {
    // SAFETY: the pointer is null or the slot that this process holds, whose persistency no other process changes.
    let slot = unsafe { pg_sys::MyReplicationSlot.as_ref() };
    slot.is_some_and(|slot| slot.data.persistency == pg_sys::ReplicationSlotPersistency::RS_TEMPORARY)
}

/// The name of the slot that this process holds.
pub fn held_name() -> Option<String> {
    // SAFETY: the pointer is null or the slot that this process holds, whose name never changes.
    let slot = unsafe { pg_sys::MyReplicationSlot.as_ref() }?;
    Some(pgrx::name_data_to_str(&slot.data.name).to_owned())
}

/// A logical slot that stays until somebody drops it.
#[derive(Clone, Debug)]
pub struct Logical {
    /// What all slots have.
    pub slot: SlotState,
    /// What decoding needs. Whether it needs a saved state is not known here.
    pub decoding: LogicalSlot,
}

/// All of them. One is complete from the moment on when it stays.
pub fn persistent_logical() -> Vec<Logical> {
    persistent_logical_where(|_| true)
}

/// The finished copies that PostgreSQL has made of a primary's failover slots. There are none before version 17.
pub fn synchronized() -> Vec<Logical> {
    persistent_logical_where(is_synchronized)
}

fn persistent_logical_where(
    is_wanted: impl Fn(&pg_sys::ReplicationSlotPersistentData) -> bool,
) -> Vec<Logical> {
    let stays = pg_sys::ReplicationSlotPersistency::RS_PERSISTENT;
    each(|data, user| {
        (data.database != pg_sys::InvalidOid && data.persistency == stays && is_wanted(data)).then(|| {
            Logical {
                slot: describe(data, user),
                decoding: LogicalSlot {
                    name: text(&data.name),
                    database: data.database.to_u32(),
                    plugin: text(&data.plugin),
                    two_phase: data.two_phase,
                    two_phase_at: Lsn(data.two_phase_at),
                    restart_lsn: Lsn(data.restart_lsn),
                    catalog_xmin: data.catalog_xmin.into_inner(),
                    confirmed_flush: Lsn(data.confirmed_flush),
                    has_state: false,
                    failover: Some(compat::is_failover_slot(data)),
                },
            }
        })
    })
}

/// The names of the physical slots for whose standbys dead rows of the catalog are kept, and the oldest transaction that they are kept
/// for. All this is in force when the function returns.
pub fn keeping_catalog_rows() -> Vec<(String, u32)> {
    let kept = each(|data, _| {
        let keeps = data.database == pg_sys::InvalidOid
            && data.catalog_xmin != pg_sys::InvalidTransactionId
            && !compat::slot_is_lost(data);
        keeps.then(|| (text(&data.name), data.catalog_xmin.into_inner()))
    });
    // A WAL sender changes its slot first, and then does this.
    // SAFETY: the function only computes a value in shared memory from the slots, under its locks.
    unsafe { pg_sys::ReplicationSlotsComputeRequiredXmin(false) };
    kept
}

/// The logical slots that this server, now a standby, can only have from the time when it was a primary.
pub fn of_a_primary() -> Vec<SlotState> {
    all(|data| data.database != pg_sys::InvalidOid && compat::slot_is_of_a_primary(data))
}

/// What the state file of a persistent slot says.
pub struct Stored {
    pub restart: Lsn,
    pub is_logical: bool,
    /// PostgreSQL has copied the slot from a primary.
    pub is_synchronized: bool,
}

impl Stored {
    /// `None` for a temporary slot, and for a file of another layout. The header has a magic number, a checksum, a version and the length
    /// of the data (`ReplicationSlotOnDisk` in slot.c).
    pub fn parse(file: &[u8]) -> Option<Stored> {
        let (header, data) = file.split_first_chunk::<16>()?;
        let checksum = u32::from_ne_bytes(header.as_chunks().0[1]);
        if data.len() != size_of::<pg_sys::ReplicationSlotPersistentData>()
            || crc32c::crc32c(&file[8..]) != checksum
        {
            return None;
        }
        // SAFETY: the length and the checksum show that PostgreSQL has written this structure.
        let data = unsafe { data.as_ptr().cast::<pg_sys::ReplicationSlotPersistentData>().read_unaligned() };
        (data.persistency == pg_sys::ReplicationSlotPersistency::RS_PERSISTENT).then(|| Stored {
            restart: Lsn(data.restart_lsn),
            is_logical: data.database != pg_sys::InvalidOid,
            is_synchronized: is_synchronized(&data),
        })
    }
}

/// Whether PostgreSQL has copied the slot from a primary.
fn is_synchronized(data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    compat::is_failover_slot(data) && !compat::slot_is_of_a_primary(data)
}

fn all(is_wanted: impl Fn(&pg_sys::ReplicationSlotPersistentData) -> bool) -> Vec<SlotState> {
    each(|data, user| is_wanted(data).then(|| describe(data, user)))
}

fn describe(data: &pg_sys::ReplicationSlotPersistentData, user: i32) -> SlotState {
    SlotState {
        name: text(&data.name),
        user: (user != 0).then_some(user),
        restart: (data.restart_lsn != 0).then_some(Lsn(data.restart_lsn)),
        lost: compat::slot_is_lost(data),
    }
}

/// What `look` makes of each slot that is in use, and of the process ID of its user.
fn each<T>(look: impl Fn(&pg_sys::ReplicationSlotPersistentData, i32) -> Option<T>) -> Vec<T> {
    let mut found = Vec::new();
    // SAFETY: the array has max_replication_slots entries and lives as long as shared memory. `in_use` and the name
    // change only under the LWLock that is held here, and the rest is read under the slot's spinlock. Nothing raises an
    // ERROR while one of the locks is held.
    unsafe {
        let lock = internals::SLOT_CONTROL.address();
        let all =
            (&raw mut (*pg_sys::ReplicationSlotCtl).replication_slots).cast::<pg_sys::ReplicationSlot>();
        pg_sys::LWLockAcquire(lock, pg_sys::LWLockMode::LW_SHARED);
        for i in 0..usize::try_from(pg_sys::max_replication_slots).unwrap_or(0) {
            let slot = all.add(i);
            if !(*slot).in_use || compat::RESERVED_SLOT.is_some_and(|name| name == text(&(*slot).data.name)) {
                continue;
            }
            pg_sys::SpinLockAcquire(&raw mut (*slot).mutex);
            let (data, user) = ((*slot).data, compat::slot_user(slot));
            pg_sys::SpinLockRelease(&raw mut (*slot).mutex);
            found.extend(look(&data, user));
        }
        pg_sys::LWLockRelease(lock);
    }
    found
}

fn text(name: &pg_sys::NameData) -> String {
    // SAFETY: a name ends with a NUL within its array.
    unsafe { CStr::from_ptr(name.data.as_ptr()) }.to_string_lossy().into_owned()
}

/// Creates a physical slot that keeps WAL from the redo point of the last checkpoint on.
pub fn create(name: &str) -> Result<(), Diagnostic> {
    hold(name, compat::create_physical_slot, |_| {
        // SAFETY: this process holds the slot.
        unsafe {
            pg_sys::ReplicationSlotReserveWal();
            pg_sys::ReplicationSlotPersist();
        }
    })
}

/// Creates a physical slot that keeps WAL from `from` on, or none. Whether that WAL is still there is for the caller to see.
pub fn create_from(name: &str, from: Option<Lsn>) -> Result<(), Diagnostic> {
    hold(name, compat::create_physical_slot, |slot| {
        if let Some(from) = from {
            slot.change(|slot| slot.data.restart_lsn = from.0);
        }
        // SAFETY: this process holds the slot.
        unsafe { pg_sys::ReplicationSlotPersist() };
    })
}

/// Makes a slot that nobody uses keep WAL from `to` on, also if that is further back than before.
pub fn move_to(name: &str, to: Lsn) -> Result<(), Diagnostic> {
    hold(name, compat::acquire_slot, |slot| slot.change(|slot| slot.data.restart_lsn = to.0))
}

/// Makes a slot that nobody uses keep WAL only from `to` on. A slot never moves backwards. Its new position
/// becomes durable with the next checkpoint, as after `pg_replication_slot_advance()`.
pub fn advance(name: &str, to: Lsn) -> Result<(), Diagnostic> {
    hold(name, compat::acquire_slot, |slot| {
        slot.change(|slot| {
            if slot.data.restart_lsn != 0 {
                slot.data.restart_lsn = slot.data.restart_lsn.max(to.0);
            }
        });
    })
}

/// Makes a slot that nobody uses keep no dead rows any more.
pub fn release_rows(name: &str) -> Result<(), Diagnostic> {
    hold(name, compat::acquire_slot, |slot| {
        slot.change(|slot| {
            for xmin in [
                &mut slot.data.xmin,
                &mut slot.data.catalog_xmin,
                &mut slot.effective_xmin,
                &mut slot.effective_catalog_xmin,
            ] {
                *xmin = pg_sys::InvalidTransactionId;
            }
        });
    })
}

/// On a standby: makes a logical slot as its leader's is, or changes one that nobody uses so.
pub fn copy_logical(leaders: &LogicalSlot, is_new: bool) -> Result<(), Diagnostic> {
    let _database = DatabaseLock::take(leaders.database)?;
    let plugin = CString::new(leaders.plugin.as_str()).map_err(Diagnostic::of)?;
    // It becomes a logical one with its database, before it can outlast this process.
    let acquire = if is_new { compat::create_physical_slot } else { compat::acquire_slot };
    hold(&leaders.name, acquire, |slot| {
        slot.write(|slot| {
            let data = &mut slot.data;
            data.database = leaders.database.into();
            data.plugin = pg_sys::NameData::default();
            for (to, from) in data.plugin.data.iter_mut().zip(plugin.as_bytes()) {
                *to = std::ffi::c_char::from_ne_bytes(from.to_ne_bytes());
            }
            compat::set_failover(data, leaders.failover == Some(true));
            data.two_phase = leaders.two_phase;
            data.two_phase_at = leaders.two_phase_at.0;
            data.restart_lsn = leaders.restart_lsn.0;
            data.catalog_xmin = leaders.catalog_xmin.into();
            data.confirmed_flush = leaders.confirmed_flush.0;
            slot.candidate_catalog_xmin = pg_sys::InvalidTransactionId;
            slot.candidate_xmin_lsn = 0;
            slot.candidate_restart_valid = 0;
            slot.candidate_restart_lsn = 0;
        });
        // The rows and the WAL are let go only once the slot on disk needs them no more, as in `LogicalConfirmReceivedLocation`.
        // SAFETY: this process holds the slot.
        unsafe {
            if is_new {
                pg_sys::ReplicationSlotPersist();
            } else {
                pg_sys::ReplicationSlotSave();
            }
        }
        slot.change(|slot| slot.effective_catalog_xmin = slot.data.catalog_xmin);
    })
}

/// Keeps the replay from dropping a database. If a process held a slot of that database at that moment, the replay would end with an
/// ERROR, and the server with it (`dbase_redo` in dbcommands.c).
struct DatabaseLock(pg_sys::LOCKTAG);

impl DatabaseLock {
    fn take(database: u32) -> Result<DatabaseLock, Diagnostic> {
        let tag = pg_sys::LOCKTAG {
            locktag_field1: 0,
            locktag_field2: pg_sys::DatabaseRelationId.to_u32(),
            locktag_field3: database,
            locktag_field4: 0,
            locktag_type: pg_sys::LockTagType::LOCKTAG_OBJECT as u8,
            locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
        };
        wait::caught(move || {
            // SAFETY: a lock of the session needs no transaction. It is not waited for.
            let result = unsafe { pg_sys::LockAcquire(&tag, pg_sys::AccessShareLock as i32, true, true) };
            match result {
                pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL => {
                    Err("its database is being dropped".into())
                }
                _ => Ok(DatabaseLock(tag)),
            }
        })
    }
}

impl Drop for DatabaseLock {
    fn drop(&mut self) {
        // SAFETY: this process has the lock. Releasing it raises no ERROR.
        unsafe { pg_sys::LockRelease(&self.0, pg_sys::AccessShareLock as i32, true) };
    }
}

/// Drops a slot that nobody uses.
pub fn drop(name: &str) -> Result<(), Diagnostic> {
    let data = each(|data, _| (text(&data.name) == name).then_some(*data)).pop();
    let database = data.map(|data| data.database.to_u32()).filter(|database| *database != 0);
    let _database = database.map(DatabaseLock::take).transpose()?;
    if recovery::in_progress() && data.as_ref().is_some_and(is_synchronized) {
        // `ReplicationSlotDrop` refuses such a copy, but PostgreSQL drops any ephemeral slot when that slot is released.
        let ephemeral = pg_sys::ReplicationSlotPersistency::RS_EPHEMERAL;
        return hold(name, compat::acquire_slot, |slot| slot.write(|slot| slot.data.persistency = ephemeral));
    }
    let name = CString::new(name).map_err(Diagnostic::of)?;
    wait::caught(move || {
        // SAFETY: this process has acquired no slot. The call raises an ERROR if another process uses this one.
        unsafe { pg_sys::ReplicationSlotDrop(name.as_ptr(), true) };
        Ok(())
    })
}

/// The slot that this process holds.
struct Held(*mut pg_sys::ReplicationSlot);

impl Held {
    /// Changes the slot, but not yet what the server keeps for it. `change` may only write to it.
    fn write(&self, change: impl FnOnce(&mut pg_sys::ReplicationSlot)) {
        // SAFETY: nobody else changes a slot that this process holds. Others read it under its spinlock.
        unsafe {
            pg_sys::SpinLockAcquire(&raw mut (*self.0).mutex);
            change(&mut *self.0);
            pg_sys::SpinLockRelease(&raw mut (*self.0).mutex);
            pg_sys::ReplicationSlotMarkDirty();
        }
    }

    /// Changes the slot, and what the server keeps for it.
    fn change(&self, change: impl FnOnce(&mut pg_sys::ReplicationSlot)) {
        self.write(change);
        // SAFETY: both compute a value in shared memory from all slots, under its locks.
        unsafe {
            pg_sys::ReplicationSlotsComputeRequiredXmin(false);
            pg_sys::ReplicationSlotsComputeRequiredLSN();
        }
    }
}

/// Lets this process hold a slot, which `acquire` acquires or creates, for as long as `work` takes.
fn hold(
    name: &str,
    acquire: unsafe fn(&CStr),
    work: impl FnOnce(&Held) + UnwindSafe,
) -> Result<(), Diagnostic> {
    let name = CString::new(name).map_err(Diagnostic::of)?;
    wait::caught(move || {
        // SAFETY: this process holds no slot. After an ERROR `caught` releases the one that is acquired here.
        unsafe {
            acquire(&name);
            work(&Held(pg_sys::MyReplicationSlot));
            pg_sys::ReplicationSlotRelease();
        }
        Ok(())
    })
}
