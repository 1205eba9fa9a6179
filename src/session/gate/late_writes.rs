//! Finds the transactions whose first write follows the gate's first check.
//!
//! PostgreSQL calls transaction callbacks in the reverse order of their registration. A library that is loaded before biha can therefore
//! write in its own pre-commit callback when the gate has already found nothing to check. Such a commit can no longer be refused, but it
//! gets the second check like any other, and is not acknowledged without a quorum.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};

use crate::pg::processes::postmaster;
use crate::pg::{settings, xact};

/// Without an earlier library nothing is counted, because PostgreSQL itself may write WAL after the callbacks, for temporary tables.
static ARE_POSSIBLE: AtomicBool = AtomicBool::new(false);
/// The number of WAL records that this process had written at the first check.
static RECORDS: AtomicI64 = AtomicI64::new(0);

/// Called in `_PG_init`.
pub fn init() {
    let libraries = settings::get(c"shared_preload_libraries").unwrap_or_default();
    ARE_POSSIBLE.store(!libraries.split(',').next().is_some_and(postmaster::is_biha), Relaxed);
}

#[inline]
pub fn note_first_check() {
    if ARE_POSSIBLE.load(Relaxed) {
        RECORDS.store(xact::wal_records(), Relaxed);
    }
}

/// Whether the transaction that has just committed has written more than its commit record since the first check.
#[inline]
pub fn have_occurred() -> bool {
    ARE_POSSIBLE.load(Relaxed) && xact::has_id() && xact::wal_records() > RECORDS.load(Relaxed) + 1
}
