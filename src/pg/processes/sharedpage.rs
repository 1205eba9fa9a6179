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
    let address = map_zeros(size_of::<T>())?;
    // SAFETY: the mapping is aligned to a page, large enough, and never unmapped. `Shareable` says that zeros are a
    // valid value.
    Ok(unsafe { &*address.cast::<T>() })
}

/// As [`map`], for a size that depends on the settings. The kernel provides only the pages that are used.
pub fn map_bytes(size: usize) -> io::Result<&'static [AtomicU8]> {
    let address = map_zeros(size)?;
    // SAFETY: the mapping has this size and is never unmapped, and any byte is a valid atomic.
    Ok(unsafe { std::slice::from_raw_parts(address.cast(), size) })
}

fn map_zeros(size: usize) -> io::Result<*mut libc::c_void> {
    // SAFETY: this makes a new anonymous mapping where the kernel finds space, and changes no other one.
    let address = unsafe {
        libc::mmap(
            ptr::null_mut(),
            size,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_SHARED | libc::MAP_ANONYMOUS,
            -1,
            0,
        )
    };
    if address == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(address) }
}
