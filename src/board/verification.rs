//! The state of the verification of this node's last repair, on its way to the core.

pub use biha_core::RepairCheck;
use biha_core::Standing;
use pgrx::{PgLwLock, pg_shmem_init};

use super::Status;
use super::shared::{Shared, SharedValue};

/// The most bytes of a state's text.
const MAX_TEXT: usize = 400;

// SAFETY: no other library uses this name.
static STATE: Shared<RepairCheck, 512> = unsafe { PgLwLock::new(c"biha repair check") };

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
}
