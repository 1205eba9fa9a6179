//! Open relations.

use pgrx::{PgRelation, pg_sys};

/// Takes an ACCESS SHARE lock. Raises an ERROR if the relation does not exist.
pub fn open(oid: pg_sys::Oid) -> PgRelation {
    // SAFETY: the lock keeps the relation from being dropped while it is open.
    unsafe { PgRelation::with_lock(oid, pg_sys::AccessShareLock as pg_sys::LOCKMODE) }
}

/// Tablespace, database and name of the relation's files.
pub fn files(relation: &PgRelation) -> [u32; 3] {
    // SAFETY: the relation is open, and nothing calls PostgreSQL while the reference exists.
    crate::pg::compat::files(unsafe { &*relation.as_ptr() })
}

/// `pg_class.relpersistence`.
pub fn persistence(relation: &PgRelation) -> u8 {
    // SAFETY: the row of pg_class belongs to the open relation.
    unsafe { (*(*relation.as_ptr()).rd_rel).relpersistence as u8 }
}
