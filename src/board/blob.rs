//! Values of varying size in shared memory, whose parts have a fixed size.

use std::cell::RefCell;

use biha_core::wire;
use pgrx::{PGRXSharedMemory, PgLwLock};
use serde::{Deserialize, Serialize};

/// The bytes that a process has decoded last, and their value.
pub type Decoded<T> = RefCell<Option<(Vec<u8>, T)>>;

/// An encoded value of up to `N` bytes.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Blob<const N: usize> {
    len: u32,
    bytes: [u8; N],
}

// SAFETY: there are only plain bytes.
unsafe impl<const N: usize> PGRXSharedMemory for Blob<N> {}

impl<const N: usize> Default for Blob<N> {
    fn default() -> Self {
        Blob { len: 0, bytes: [0; N] }
    }
}

impl<const N: usize> Blob<N> {
    /// Encodes a value; `None` if it does not fit.
    pub fn encode<T: Serialize>(value: &T) -> Option<Self> {
        let encoded = wire::pack(value).ok()?;
        let mut blob = Blob { len: u32::try_from(encoded.len()).ok()?, bytes: [0; N] };
        blob.bytes.get_mut(..encoded.len())?.copy_from_slice(&encoded);
        Some(blob)
    }

    /// Replaces a shared value, unless the new one does not fit. Only the used bytes are copied, which are usually a small part.
    pub fn store<T: Serialize>(shared: &PgLwLock<Self>, value: &T) {
        Self::try_store(shared, value);
    }

    /// As [`Blob::store`], and returns whether the value fits.
    pub fn try_store<T: Serialize>(shared: &PgLwLock<Self>, value: &T) -> bool {
        let Some(encoded) = wire::pack(value).ok().filter(|encoded| encoded.len() <= N) else { return false };
        let mut blob = shared.exclusive();
        blob.bytes[..encoded.len()].copy_from_slice(&encoded);
        blob.len = encoded.len() as u32;
        true
    }

    /// Decodes a shared value; `None` if there is none. The lock is held only while the used bytes are copied.
    pub fn load<T: for<'a> Deserialize<'a>>(shared: &PgLwLock<Self>) -> Option<T> {
        let encoded = shared.share().used()?.to_vec();
        wire::unpack(&encoded).ok()
    }

    /// As [`Blob::load`], for a value that is read much more often than it changes.
    pub fn load_cached<T: Clone + for<'a> Deserialize<'a>>(
        shared: &PgLwLock<Self>,
        last: &Decoded<T>,
    ) -> Option<T> {
        let encoded = shared.share().used()?.to_vec();
        let mut last = last.borrow_mut();
        if last.as_ref().is_none_or(|(bytes, _)| *bytes != encoded) {
            let value = wire::unpack(&encoded).ok()?;
            *last = Some((encoded, value));
        }
        last.as_ref().map(|(_, value)| value.clone())
    }

    /// Decodes the value; `None` if there is none.
    pub fn decode<T: for<'a> Deserialize<'a>>(&self) -> Option<T> {
        wire::unpack(self.used()?).ok()
    }

    fn used(&self) -> Option<&[u8]> {
        self.bytes.get(..self.len as usize).filter(|used| !used.is_empty())
    }
}
