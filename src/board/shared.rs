//! Values of varying size in shared memory, whose parts have a fixed size.
//!
//! A value that does not fit is never dropped silently. Either a warning is logged, or a function whose name begins with `try` tells the
//! caller.

use std::any::type_name;
use std::borrow::Borrow;
use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::time::{Duration, Instant};

use biha_core::wire;
use pgrx::{PGRXSharedMemory, PgLwLock, warning};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Some values are stored several times a second, so each process warns at most once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A value with its own lock. [`SharedValue`] has its functions.
pub type Shared<T, const N: usize> = PgLwLock<Encoded<T, N>>;

/// The bytes that a process has decoded last, and their value.
pub type Decoded<T> = RefCell<Option<(Vec<u8>, T)>>;

/// Space for a value of up to `N` encoded bytes. It is empty at first.
#[repr(C)]
pub struct Encoded<T, const N: usize> {
    len: u32,
    bytes: [u8; N],
    value: PhantomData<fn() -> T>,
}

// SAFETY: there are only plain bytes.
unsafe impl<T, const N: usize> PGRXSharedMemory for Encoded<T, N> {}

impl<T, const N: usize> Clone for Encoded<T, N> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T, const N: usize> Copy for Encoded<T, N> {}

impl<T, const N: usize> Default for Encoded<T, N> {
    fn default() -> Self {
        Encoded { len: 0, bytes: [0; N], value: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned, const N: usize> Encoded<T, N> {
    /// Encodes a value. If the value does not fit, the result is empty and a warning is logged, so the caller must hold no lock.
    pub fn new(value: &T) -> Self {
        Encoded::try_new(value).unwrap_or_else(|| {
            warn_of_overflow::<T, N>();
            Encoded::default()
        })
    }

    /// Encodes a value; `None` if it does not fit.
    pub fn try_new(value: &T) -> Option<Self> {
        let mut encoded = Encoded::default();
        encoded.fill(&Self::pack(value)?);
        Some(encoded)
    }

    /// `None` if there is no value.
    pub fn decode(&self) -> Option<T> {
        wire::unpack(self.used()?).ok()
    }

    fn pack(value: &(impl Serialize + ?Sized)) -> Option<Vec<u8>> {
        wire::pack(&value).ok().filter(|bytes| bytes.len() <= N)
    }

    /// Copies only the used bytes, which are usually a small part.
    fn fill(&mut self, bytes: &[u8]) {
        self.bytes[..bytes.len()].copy_from_slice(bytes);
        self.len = bytes.len() as u32;
    }

    fn used(&self) -> Option<&[u8]> {
        self.bytes.get(..self.len as usize).filter(|used| !used.is_empty())
    }
}

/// The functions of [`Shared`].
pub trait SharedValue<T> {
    /// Replaces the value. If the new value does not fit, the old value stays and a warning is logged.
    fn store<V: Serialize + ?Sized>(&self, value: &V)
    where
        T: Borrow<V>;

    /// Replaces the value, and returns false if the new value does not fit.
    #[must_use]
    fn try_store<V: Serialize + ?Sized>(&self, value: &V) -> bool
    where
        T: Borrow<V>;

    /// Changes the value under the lock, and returns false if the result does not fit. `change` must not raise an ERROR.
    #[must_use]
    fn try_edit(&self, change: impl FnOnce(&mut T)) -> bool
    where
        T: Default;

    /// `None` if no value has been stored. The lock is held only while the bytes are copied.
    fn load(&self) -> Option<T>;

    /// As [`SharedValue::load`], for a value that is read much more often than it changes.
    fn load_cached(&self, last: &Decoded<T>) -> Option<T>
    where
        T: Clone;

    /// Logs that a value has been shortened or dropped, after a function that begins with `try` has failed.
    fn warn_of_overflow(&self);
}

impl<T: Serialize + DeserializeOwned, const N: usize> SharedValue<T> for Shared<T, N> {
    fn store<V: Serialize + ?Sized>(&self, value: &V)
    where
        T: Borrow<V>,
    {
        if !self.try_store(value) {
            self.warn_of_overflow();
        }
    }

    fn try_store<V: Serialize + ?Sized>(&self, value: &V) -> bool
    where
        T: Borrow<V>,
    {
        let Some(bytes) = Encoded::<T, N>::pack(value) else { return false };
        self.exclusive().fill(&bytes);
        true
    }

    fn try_edit(&self, change: impl FnOnce(&mut T)) -> bool
    where
        T: Default,
    {
        let mut shared = self.exclusive();
        let mut value = shared.decode().unwrap_or_default();
        change(&mut value);
        let Some(bytes) = Encoded::<T, N>::pack(&value) else { return false };
        shared.fill(&bytes);
        true
    }

    fn load(&self) -> Option<T> {
        let bytes = self.share().used()?.to_vec();
        wire::unpack(&bytes).ok()
    }

    fn load_cached(&self, last: &Decoded<T>) -> Option<T>
    where
        T: Clone,
    {
        let bytes = self.share().used()?.to_vec();
        let mut last = last.borrow_mut();
        if last.as_ref().is_none_or(|(known, _)| *known != bytes) {
            let value = wire::unpack(&bytes).ok()?;
            *last = Some((bytes, value));
        }
        last.as_ref().map(|(_, value)| value.clone())
    }

    fn warn_of_overflow(&self) {
        warn_of_overflow::<T, N>();
    }
}

fn warn_of_overflow<T, const N: usize>() {
    thread_local! {
        static LAST_WARNING: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    if LAST_WARNING.get().is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
        LAST_WARNING.set(Some(Instant::now()));
        warning!(
            "a value of type {} does not fit into its {N} bytes of biha's shared memory",
            type_name::<T>()
        );
    }
}
