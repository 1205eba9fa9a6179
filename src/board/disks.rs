//! Whether the server's disks accept writes.

use std::sync::atomic::{AtomicI32, AtomicU32, AtomicU64};

use pgrx::{PGRXSharedMemory, PgAtomic, pg_shmem_init};

/// What the agent's thread that probes the disks has found. These are atomics because that thread may hang with the
/// disk, and must not hold a lock then. It could not use an LWLock anyway: only the main thread of a process may call
/// PostgreSQL's functions.
#[derive(Default)]
pub struct Disks {
    /// When a write last reached the disks (CLOCK_BOOTTIME ms); 0 if none has yet.
    pub last_write_at: AtomicU64,
    /// The error of the last write (errno); 0 if it succeeded.
    pub error: AtomicI32,
    /// The used share of the fullest file system.
    pub used_permille: AtomicU32,
    /// The disk space of the replaced data on all file systems.
    pub replaced_bytes: AtomicU64,
}

// SAFETY: there are only atomics.
unsafe impl PGRXSharedMemory for Disks {}

// SAFETY: no other library uses this name.
static DISKS: PgAtomic<Disks> = unsafe { PgAtomic::new(c"biha disks") };

/// Whether the server's disks accept writes.
pub fn disks() -> &'static Disks {
    DISKS.get()
}

pub(super) fn register() {
    pg_shmem_init!(DISKS);
}
