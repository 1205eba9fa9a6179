//! Open relations.

use pgrx::{PgRelation, pg_sys};

/// Takes an ACCESS SHARE lock. Raises an ERROR if the relation does not exist.
pub fn open(oid: pg_sys::Oid) -> PgRelation {
    // SAFETY: the lock keeps the relation from being dropped while it is open.
    unsafe { PgRelation::with_lock(oid, pg_sys::AccessShareLock as pg_sys::LOCKMODE) }
}

/// `pg_class.relpersistence`.
pub fn persistence(relation: &PgRelation) -> u8 {
    // SAFETY: the row of pg_class belongs to the open relation.
    unsafe { (*relation.rd_rel).relpersistence as u8 }
}
