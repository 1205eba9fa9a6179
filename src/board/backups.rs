//! This node's copy of the [record about backups](biha_health::backups). Any process may edit it; the controller stores and exchanges it.

use biha_core::{Lsn, WallTime};
use biha_health::backups::{BackupState, Lost, Record};
use biha_health::choices;
use pgrx::{PgLwLock, pg_guard, pg_shmem_init, pg_sys};

use super::blob::Blob;
use crate::pg::clock;

// SAFETY: no other library uses this name.
static RECORD: PgLwLock<Blob<8192>> = unsafe { PgLwLock::new(c"biha backups") };
// SAFETY: as above.
static ARCHIVED: PgLwLock<Blob<32>> = unsafe { PgLwLock::new(c"biha archived") };

pub fn record() -> Record {
    Blob::load(&RECORD).unwrap_or_default()
}

pub fn edit(change: impl FnOnce(&mut Record)) {
    let mut shared = RECORD.exclusive();
    let mut record = shared.decode().unwrap_or_default();
    change(&mut record);
    if let Some(edited) = Blob::encode(&record) {
        *shared = edited;
    }
}

/// Reports a loss that this node has found.
pub fn report(lost: Lost) {
    if let Some(status) = super::status() {
        edit(|record| record.report(lost, status.node, clock::wall()));
    }
}

/// Publishes up to where the archive has all WAL, and when that WAL was written.
pub fn set_archived(end: Option<Lsn>, written_at: Option<WallTime>) {
    Blob::store(&ARCHIVED, &(end, written_at));
}

pub fn state() -> BackupState {
    let (record, (archived, unbroken_until)) = (record(), Blob::load(&ARCHIVED).unwrap_or((None, None)));
    let unbroken_since = record.unbroken_since();
    BackupState {
        unbroken_since,
        unbroken_until: unbroken_until.filter(|until| unbroken_since.is_some_and(|since| since <= *until)),
        archived,
        unconfirmed_files: record.unconfirmed().map_or(0, |(first, last)| last.saturating_sub(first) + 1),
        rehearsal: record.rehearsal().cloned(),
        absence_acknowledged: super::health::choices().contains(&choices::key(&choices::no_backup())),
    }
}

pub(super) fn register() {
    pg_shmem_init!(RECORD);
    pg_shmem_init!(ARCHIVED);
}
