//! Memory that the postmaster shares with its children and that is not part of PostgreSQL's shared memory. It is still
//! there when PostgreSQL's is not: in the postmaster's last moments, and while it restarts after the crash of one
//! process.

use std::sync::atomic::{AtomicBool, AtomicU8};
use std::{io, ptr};

/// Types whose values may lie in such memory.
///
/// # Safety
/// A value whose bytes are all zero must be valid. Several processes use it at the same time, so concurrent accesses must be
/// atomic, and no process may follow a pointer that another process has stored.
pub unsafe trait Shareable: Sync + 'static {}

// SAFETY: it is an atomic, and zero is `false`.
unsafe impl Shareable for AtomicBool {}
// SAFETY: it has atomics only, for which zero is valid.
unsafe impl<const N: usize> Shareable for [AtomicU8; N] {}

/// Maps a value whose bytes are all zero, and shares it with all children that are forked from now on. It is never
/// unmapped. A process loses it with `execv`.
pub fn map<T: Shareable>() -> io::Result<&'static T> {
    // SAFETY: this makes a new anonymous mapping where the kernel finds space, and changes no other one.
    let address = unsafe {
        libc::mmap(
            ptr::null_mut(),
            size_of::<T>(),
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_SHARED | libc::MAP_ANONYMOUS,
            -1,
            0,
        )
    };
    if address == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the mapping is aligned to a page, large enough, and never unmapped. `Shareable` says that zeros are a
    // valid value.
    Ok(unsafe { &*address.cast::<T>() })
}
