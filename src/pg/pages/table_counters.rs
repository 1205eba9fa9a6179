//! The counter by which autovacuum decides to analyze a table.

use std::ptr;

use pgrx::pg_sys;

use crate::pg::compat;

/// A smaller table has no backlog that matters.
const MIN_BLOCKS: u32 = 16;
/// An estimate for a table whose number of rows is unknown or outdated.
const ROWS_PER_BLOCK: i64 = 10;

/// Counts all rows of a table as modified, unless the table is small, or has statistics and has not changed since its last vacuum.
/// Returns whether it has, or `None` if the table is locked exclusively. The count takes effect when this process exits. To be called in a
/// transaction.
pub fn mark_as_modified(table: pg_sys::Oid, has_statistics: bool) -> Option<bool> {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: the relation is locked while it is open, and its pending counters belong to this process.
    unsafe {
        if !pg_sys::ConditionalLockRelationOid(table, lock) {
            return None;
        }
        let relation = pg_sys::try_relation_open(table, pg_sys::NoLock as i32);
        if relation.is_null() {
            return Some(false);
        }
        let (blocks, mut unchanged) =
            (pg_sys::RelationGetNumberOfBlocksInFork(relation, pg_sys::ForkNumber::MAIN_FORKNUM), 0);
        pg_sys::visibilitymap_count(relation, &raw mut unchanged, ptr::null_mut());
        let is_due =
            (*relation).pgstat_enabled && blocks >= MIN_BLOCKS && (unchanged < blocks || !has_statistics);
        if is_due {
            if (*relation).pgstat_info.is_null() {
                pg_sys::pgstat_assoc_relation(relation);
            }
            let rows = ((*(*relation).rd_rel).reltuples as i64).max(i64::from(blocks) * ROWS_PER_BLOCK);
            *compat::pending_changes(&mut *(*relation).pgstat_info) += rows;
        }
        pg_sys::relation_close(relation, lock);
        Some(is_due)
    }
}
