//! Whether this node's last repair has been verified. The agent compares the data, and the controller tells the core.

pub use biha_core::RepairCheck;
use pgrx::{PgLwLock, pg_guard, pg_shmem_init, pg_sys};

use super::blob::Blob;

/// The most bytes of a state's text.
const MAX_TEXT: usize = 400;

// SAFETY: no other library uses this name.
static STATE: PgLwLock<Blob<512>> = unsafe { PgLwLock::new(c"biha repair check") };

/// The current state. The postmaster sets it before any other process starts.
pub fn repair_check() -> RepairCheck {
    Blob::load(&STATE).unwrap_or_default()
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
    Blob::store(&STATE, &state);
}

pub(super) fn register() {
    pg_shmem_init!(STATE);
}
