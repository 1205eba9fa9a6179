//! The pages of a [`LeaderWal`] in shared memory. Their number depends on `max_replication_slots`, so they are in a separate mapping.

use std::io;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use biha_core::LeaderWal;
use biha_core::wire::{self, MAX_BODY};
use once_cell::sync::OnceCell;
use pgrx::{PGRXSharedMemory, PgLwLock};

use crate::pg::processes::sharedpage;

/// Each page follows its length.
const LENGTH: usize = size_of::<u32>();

/// What is stored with the pages. Its lock protects the mapping, too.
#[derive(Clone, Copy, Default)]
pub struct Header<T> {
    /// The number of used bytes.
    length: usize,
    /// Changes with the content.
    serial: u32,
    label: T,
}

// SAFETY: the labels are plain numbers.
unsafe impl<T: Copy> PGRXSharedMemory for Header<T> {}

/// A list of pages with a label.
pub struct PageList<T: Copy + 'static> {
    header: &'static PgLwLock<Header<T>>,
    bytes: OnceCell<&'static [AtomicU8]>,
}

impl<T: Copy> PageList<T> {
    pub const fn new(header: &'static PgLwLock<Header<T>>) -> Self {
        PageList { header, bytes: OnceCell::new() }
    }

    /// Maps the memory for so many pages. To be called in the postmaster.
    pub fn map(&self, pages: usize) -> io::Result<()> {
        self.bytes.get_or_try_init(|| sharedpage::map_bytes(pages * (LENGTH + MAX_BODY))).map(drop)
    }

    fn bytes(&self) -> &[AtomicU8] {
        self.bytes.get().copied().unwrap_or_default()
    }

    /// Stores as many pages as fit. `label` is told whether all do.
    pub fn store(&self, pages: &[LeaderWal], label: impl FnOnce(bool) -> T) {
        let mut encoded = Vec::new();
        let is_complete = pages.iter().all(|page| {
            let fits = |packed: &Vec<u8>| encoded.len() + LENGTH + packed.len() <= self.bytes().len();
            let packed = wire::pack(page);
            let Some(packed) = packed.ok().filter(fits) else { return false };
            encoded.extend((packed.len() as u32).to_ne_bytes());
            encoded.extend(packed);
            true
        });
        let label = label(is_complete);
        let mut header = self.header.exclusive();
        let mut has_changed = header.length != encoded.len();
        for (shared, byte) in self.bytes().iter().zip(&encoded) {
            has_changed |= shared.load(Relaxed) != *byte;
            shared.store(*byte, Relaxed);
        }
        let serial = header.serial.wrapping_add(has_changed.into());
        *header = Header { length: encoded.len(), serial, label };
    }

    /// A number that changes with the pages.
    pub fn serial(&self) -> u32 {
        self.header.share().serial
    }

    /// The pages, their serial number and their label.
    pub fn load(&self) -> (Vec<LeaderWal>, u32, T) {
        let (encoded, header) = {
            let header = self.header.share();
            let encoded: Vec<u8> =
                self.bytes().iter().take(header.length).map(|byte| byte.load(Relaxed)).collect();
            (encoded, *header)
        };
        let mut rest = encoded.as_slice();
        let next_page = || {
            let length = u32::from_ne_bytes(rest.split_off(..LENGTH)?.try_into().ok()?);
            wire::unpack(rest.split_off(..length as usize)?).ok()
        };
        (std::iter::from_fn(next_page).collect(), header.serial, header.label)
    }
}
