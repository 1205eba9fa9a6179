//! The way between the controller, which owns this node's copy of the [incidents](biha_health::incidents), and the other processes.
//!
//! A process submits a [`Change`]. The change stays in the queue until the controller has applied it, has sent the result to the other
//! members, and has stored it durably. A controller that restarts therefore loses no change.

use std::time::Duration;

use biha_core::{DoubtChange, WallTime};
use biha_health::backups::BackupRecord;
use biha_health::choices::Choices;
use biha_health::incidents::{Change, Incidents, Rollback};
use pgrx::{PgLwLock, pg_shmem_init};
use serde::{Deserialize, Serialize};

use super::shared::{Shared, SharedValue};
use crate::pg::processes::wait;

/// The most that the codec encodes.
const SIZE: usize = biha_core::wire::MAX_BODY;
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// The parts of the record that other processes read. The status and the list of problems show the other parts.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Published {
    pub rollback: Option<Rollback>,
    pub backups: BackupRecord,
    pub choices: Choices,
}

impl Published {
    pub fn of(incidents: &Incidents) -> Published {
        Published {
            rollback: incidents.rollback,
            backups: incidents.backups.clone(),
            choices: incidents.choices.clone(),
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Queue {
    changes: Vec<Change>,
    /// How many of the first changes the published record includes. Its encoding has a fixed size, so it can grow in a full queue.
    applied: [u8; 4],
}

impl Queue {
    fn applied(&self) -> usize {
        u32::from_le_bytes(self.applied) as usize
    }

    fn set_applied(&mut self, count: usize) {
        self.applied = (count as u32).to_le_bytes();
    }
}

// SAFETY: no other library uses this name.
static PUBLISHED: Shared<Published, SIZE> = unsafe { PgLwLock::new(c"biha incidents") };
// SAFETY: as above.
static QUEUE: Shared<Queue, SIZE> = unsafe { PgLwLock::new(c"biha incident changes") };

/// The record with the changes that still wait, so that a process sees its own change at once.
pub fn current() -> Published {
    // The queue is read first. A change that the controller publishes in between is then applied twice, which does no harm.
    let waiting = unapplied_changes();
    let mut record = PUBLISHED.load().unwrap_or_default();
    for change in waiting {
        match change {
            Change::Rollback(request) => record.rollback = record.rollback.max(Some(request)),
            Change::Backups(change) => record.backups.apply(change),
            // Only the controller can judge these changes.
            Change::Doubts(_) | Change::Acknowledge { .. } => {}
        }
    }
    record
}

/// Passes a change to the controller. If too many changes are waiting, the change is dropped with a warning, and the result is false.
pub fn submit(change: Change) -> bool {
    let is_queued = QUEUE.try_edit(|queue| queue.changes.push(change));
    if !is_queued {
        QUEUE.warn_of_overflow();
    }
    super::latches().wake_controller();
    is_queued
}

/// Submits a change of the doubts from a session, and returns whether it has taken effect and is durable.
pub fn record_doubts(change: DoubtChange) -> bool {
    let change = Change::Doubts(change);
    submit(change.clone()) && wait::until(RECORD_TIMEOUT, || !is_queued(&change))
}

/// Whether this change has been submitted and is not durable yet.
pub fn is_queued(change: &Change) -> bool {
    QUEUE.load().is_some_and(|queue| queue.changes.contains(change))
}

/// Requests a rollback of the cluster parameters that supersedes all known requests.
pub fn request_rollback(replaces: WallTime, version: i32) {
    let number = current().rollback.map_or(0, |last| last.number).saturating_add(1);
    submit(Change::Rollback(Rollback { number, replaces, version }));
    super::parameters::request_update();
}

/// The changes that the controller has yet to apply, the oldest first.
pub fn unapplied_changes() -> Vec<Change> {
    let queue = QUEUE.load().unwrap_or_default();
    let applied = queue.applied();
    queue.changes.into_iter().skip(applied).collect()
}

/// For the controller: publishes the record.
pub fn publish(record: &Published) {
    PUBLISHED.store(record);
}

/// For the controller: the published record includes so many of the queued changes.
pub fn set_applied(count: usize) {
    edit_queue(|queue| queue.set_applied(count));
}

/// For the controller: so many of the oldest changes are durable.
pub fn remove_changes(count: usize) {
    edit_queue(|queue| {
        queue.changes.drain(..count.min(queue.changes.len()));
        queue.set_applied(queue.applied().saturating_sub(count));
    });
}

fn edit_queue(change: impl FnOnce(&mut Queue)) {
    if !QUEUE.try_edit(change) {
        QUEUE.warn_of_overflow();
    }
}

pub(super) fn register() {
    pg_shmem_init!(PUBLISHED);
    pg_shmem_init!(QUEUE);
}
