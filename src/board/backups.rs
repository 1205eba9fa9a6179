//! What this node knows about backups: the [record](biha_health::backups) that all nodes share, and how far the archive is complete.

use biha_core::{Lsn, WallTime};
use biha_health::backups::{BackupChange, BackupRecord, BackupState, Lost};
use biha_health::choices;
use biha_health::incidents::Change;
use pgrx::{PgLwLock, pg_shmem_init};

use super::incidents;
use super::shared::{Shared, SharedValue};
use crate::pg::clock;

// SAFETY: no other library uses this name.
static ARCHIVED: Shared<(Option<Lsn>, Option<WallTime>), 32> = unsafe { PgLwLock::new(c"biha archived") };

pub fn record() -> BackupRecord {
    incidents::current().backups
}

/// Has the controller record a change, unless the change has no effect.
pub fn change(change: BackupChange) {
    let before = record();
    let mut after = before.clone();
    after.apply(change.clone());
    if after != before {
        incidents::submit(Change::Backups(change));
    }
}

/// Reports a loss that this node has found.
pub fn report(lost: Lost) {
    if let Some(status) = super::status() {
        change(BackupChange::Report { lost, node: status.node, at: clock::wall() });
    }
}

/// Publishes up to where the archive has all WAL, and when that WAL was written.
pub fn set_archived(end: Option<Lsn>, written_at: Option<WallTime>) {
    ARCHIVED.store(&(end, written_at));
}

pub fn state() -> BackupState {
    let incidents = incidents::current();
    let (archived, unbroken_until) = ARCHIVED.load().unwrap_or_default();
    let unbroken_since = incidents.backups.unbroken_since();
    BackupState {
        unbroken_since,
        unbroken_until: unbroken_until.filter(|until| unbroken_since.is_some_and(|since| since <= *until)),
        archived,
        unconfirmed_files: incidents
            .backups
            .unconfirmed()
            .map_or(0, |(first, last)| last.saturating_sub(first) + 1),
        rehearsal: incidents.backups.rehearsal().cloned(),
        absence_acknowledged: incidents.choices.contains(&choices::key(&choices::no_backup())),
    }
}

pub(super) fn register() {
    pg_shmem_init!(ARCHIVED);
}
