//! Changes a role's password without a transaction and without WAL, for a server that is permanently in recovery.

use std::ffi::CString;
use std::slice;

use pgrx::pg_sys;

/// Replaces the verifier `old` in the role's row of pg_authid. Returns false unless the row has it and both have the same length.
///
/// Only for a server whose catalog no WAL changes. Each new session reads the row from the buffer, so no cache has to be invalidated.
pub fn overwrite(role: &str, old: &str, new: &str) -> bool {
    let Ok(role) = CString::new(role) else { return false };
    if old.len() != new.len() || old.is_empty() {
        return false;
    }
    let lock = pg_sys::AccessShareLock as pg_sys::LOCKMODE;
    // SAFETY: this runs in a transaction, whose end releases everything after an ERROR. The row's bytes lie within the page, which is pinned
    // and locked exclusively, and they keep their length.
    unsafe {
        let cache = pg_sys::SysCacheIdentifier::AUTHNAME as i32;
        let cached = pg_sys::SearchSysCache1(cache, role.as_ptr().into());
        if cached.is_null() {
            return false;
        }
        let (block, offset) = pgrx::itemptr::item_pointer_get_both((*cached).t_self);
        pg_sys::ReleaseSysCache(cached);
        let table = pg_sys::table_open(pg_sys::AuthIdRelationId, lock);
        let buffer = pg_sys::ReadBuffer(table, block);
        crate::pg::compat::lock_buffer(buffer, crate::pg::compat::BufferLock::Exclusive);
        let page = pg_sys::BufferGetPage!(buffer).get().cast::<std::ffi::c_void>();
        let item = pg_sys::PageGetItemId!(page, offset).get();
        let row = slice::from_raw_parts_mut(
            pg_sys::PageGetItem!(page, item).get().cast::<u8>(),
            (*item).lp_len() as usize,
        );
        let found = row.windows(old.len()).position(|bytes| bytes == old.as_bytes());
        if let Some(at) = found {
            row[at..at + new.len()].copy_from_slice(new.as_bytes());
            pg_sys::MarkBufferDirty(buffer);
            // Such a server makes no restartpoint that would write the page.
            pg_sys::FlushOneBuffer(buffer);
        }
        pg_sys::UnlockReleaseBuffer(buffer);
        pg_sys::table_close(table, lock);
        found.is_some()
    }
}
