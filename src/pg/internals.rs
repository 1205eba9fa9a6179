//! Compares what biha assumes of PostgreSQL's internals with the running program, because a minor release can change them.

use std::ffi::{CStr, c_void};
use std::ptr::NonNull;

use once_cell::sync::OnceCell;
use pgrx::pg_sys;

use super::{compat, log_hook};
use crate::pg::processes::mappings;

/// A lock in `MainLWLockArray` (lwlocknames.h). The indexes are the same in all supported versions.
#[derive(Clone, Copy)]
pub struct Lock {
    index: u32,
    name: &'static CStr,
}

pub const WAL_WRITE: Lock = Lock { index: 8, name: c"WALWrite" };
pub const SLOT_CONTROL: Lock = Lock { index: 37, name: c"ReplicationSlotControl" };
pub const XACT_TRUNCATION: Lock = Lock { index: 44, name: c"XactTruncation" };
/// The first name after those of the individual locks. If it moves, so do the locks of the buffer mapping.
const FIRST_TRANCHE: Lock = Lock { index: pg_sys::NUM_INDIVIDUAL_LWLOCKS, name: c"XactBuffer" };

impl Lock {
    /// Only for a process that is attached to shared memory.
    pub fn address(self) -> *mut pg_sys::LWLock {
        // SAFETY: the array has several hundred locks.
        unsafe { &raw mut (*pg_sys::MainLWLockArray.add(self.index as usize)).lock }
    }

    fn name_in_server(self) -> &'static CStr {
        // SAFETY: the names of built-in locks are static texts, or null for an unused index.
        unsafe {
            let name = pg_sys::GetLWLockIdentifier(pg_sys::PG_WAIT_LWLOCK, self.index as u16);
            if name.is_null() { c"" } else { CStr::from_ptr(name) }
        }
    }

    fn mismatch(self) -> Option<String> {
        let found = self.name_in_server();
        (!self.is_called(found))
            .then(|| format!("lock {} is {found:?} instead of {:?}", self.index, self.name))
    }

    /// The releases 17.0 to 17.2 append "Lock" to the names of the individual locks.
    fn is_called(self, name: &CStr) -> bool {
        matches!(name.to_bytes().strip_prefix(self.name.to_bytes()), Some(b"" | b"Lock"))
    }
}

/// A symbol of the server that the bindings lack.
pub fn symbol(name: &CStr) -> Option<NonNull<c_void>> {
    // SAFETY: the name is NUL-terminated.
    NonNull::new(unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) })
}

/// Says how the server differs from the release for which this library was built, if it does.
pub fn mismatch() -> Option<&'static str> {
    static FOUND: OnceCell<Option<String>> = OnceCell::new();
    let examine = || {
        let locks =
            [WAL_WRITE, SLOT_CONTROL, XACT_TRUNCATION, FIRST_TRANCHE].into_iter().filter_map(Lock::mismatch);
        let sizes = compat::shared_sizes().into_iter().filter(|(_, found, expected)| found != expected);
        let sizes =
            sizes.map(|(name, found, expected)| format!("{name} has {found} bytes instead of {expected}"));
        let missing = symbol(compat::STARTUP_INTERRUPTS)
            .is_none()
            .then(|| format!("{:?} is missing", compat::STARTUP_INTERRUPTS));
        // The log hook recognizes corrupt pages by these names.
        let files = mappings::missing_constants(WAL_WRITE.name_in_server(), &log_hook::STORAGE_FILES);
        let files = files.into_iter().map(|name| format!("no message comes from {name:?}"));
        let all: Vec<String> = locks.chain(sizes).chain(missing).chain(files).collect();
        (!all.is_empty()).then(|| {
            format!("this PostgreSQL differs from the release for which biha was built: {}", all.join("; "))
        })
    };
    FOUND.get_or_init(examine).as_deref()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_recognized_with_and_without_its_suffix() {
        assert!(WAL_WRITE.is_called(c"WALWrite"));
        assert!(WAL_WRITE.is_called(c"WALWriteLock"));
        assert!(!WAL_WRITE.is_called(c"WALWriter"));
        assert!(!WAL_WRITE.is_called(c"ControlFileLock"));
    }
}
