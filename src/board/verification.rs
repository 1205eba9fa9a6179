//! The verification of this node's last repair, on its way to the core, and the last comparison of all nodes' data.

pub use biha_core::RepairCheck;
use biha_core::Standing;
use biha_health::verification::Summary;
use pgrx::{PgLwLock, pg_shmem_init};

use super::Status;
use super::shared::{Shared, SharedValue};

/// The most bytes of a state's text.
const MAX_TEXT: usize = 400;

// SAFETY: no other library uses this name.
static STATE: Shared<RepairCheck, 512> = unsafe { PgLwLock::new(c"biha repair check") };
// SAFETY: as above.
static LAST_COMPARISON: Shared<Summary, 128> = unsafe { PgLwLock::new(c"biha last comparison") };

/// The last comparison in which this node has taken part, without its detail. Unlike the file, this is available while the disk hangs.
pub fn last_comparison() -> Option<Summary> {
    LAST_COMPARISON.load()
}

pub fn set_last_comparison(summary: &Summary) {
    LAST_COMPARISON.store(&Summary { detail: String::new(), ..*summary });
}

/// This node's standing. A repair counts from the start of the server, even if the controller has not published it yet.
pub fn own_standing(status: Option<&Status>) -> Standing {
    let published = status.map(|status| status.standing(status.node)).unwrap_or_default();
    published.max(if repair_check().is_unverified() { Standing::Pending } else { Standing::Trusted })
}

/// The current state. The postmaster sets it before any other process starts.
pub fn repair_check() -> RepairCheck {
    STATE.load().unwrap_or_default()
}

/// Publishes a new state. The caller wakes the controller.
pub fn set_repair_check(mut state: RepairCheck) {
    if let RepairCheck::Postponed(text)
    | RepairCheck::Passed(text)
    | RepairCheck::Failed(text)
    | RepairCheck::Undecided(text) = &mut state
    {
        text.truncate(text.floor_char_boundary(MAX_TEXT));
    }
    STATE.store(&state);
}

pub(super) fn register() {
    pg_shmem_init!(STATE);
    pg_shmem_init!(LAST_COMPARISON);
}
