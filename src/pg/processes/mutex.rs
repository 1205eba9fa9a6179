//! A mutex in shared memory that tells whether the process that has locked it lives.
//!
//! It is a robust one: the kernel marks it when its owner dies, before it closes the owner's sockets
//! (pthread_mutexattr_setrobust(3), `exit_robust_list` in Linux).

use std::cell::UnsafeCell;
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use rustix::io::Errno;
use rustix::thread::futex;

use super::sharedpage::Shareable;

/// Which word of the mutex the kernel marks (get_robust_list(2)): glibc's `__lock`, musl's `_m_lock`. It holds the
/// owner's thread ID and, if the owner has died, `FUTEX_OWNER_DIED`.
const LOCK_WORD: usize = if cfg!(target_env = "musl") { 1 } else { 0 };

/// A mutex that one process locks for as long as it lives, and that all others only read. It has a cache line to
/// itself, so that writes to its neighbours do not slow the readers down.
#[repr(align(64))]
pub struct RobustMutex(UnsafeCell<MaybeUninit<libc::pthread_mutex_t>>);

// SAFETY: the mutex is process-shared, and is used only through pthread's functions and an atomic.
unsafe impl Sync for RobustMutex {}

// SAFETY: zeros are the default value. Only the owner follows the pointers in the mutex, and other processes use one word atomically.
unsafe impl Shareable for RobustMutex {}

impl Default for RobustMutex {
    /// An uninitialised mutex; [`RobustMutex::init`] makes it one, in its final place in shared memory.
    fn default() -> Self {
        RobustMutex(UnsafeCell::new(MaybeUninit::zeroed()))
    }
}

impl RobustMutex {
    fn raw(&self) -> *mut libc::pthread_mutex_t {
        self.0.get().cast()
    }

    /// Initialises the mutex, unlocked. Called in the postmaster, before any other process uses the mutex.
    pub fn init(&self) {
        let mut attr = MaybeUninit::<libc::pthread_mutexattr_t>::uninit();
        // SAFETY: the first call initialises `attr`. The mutex is in its final place, and nobody uses it yet.
        unsafe {
            libc::pthread_mutexattr_init(attr.as_mut_ptr());
            libc::pthread_mutexattr_setpshared(attr.as_mut_ptr(), libc::PTHREAD_PROCESS_SHARED);
            libc::pthread_mutexattr_setrobust(attr.as_mut_ptr(), libc::PTHREAD_MUTEX_ROBUST);
            libc::pthread_mutex_init(self.raw(), attr.as_ptr());
            libc::pthread_mutexattr_destroy(attr.as_mut_ptr());
        }
    }

    /// Locks the mutex for the rest of this process's life. False if another process has locked it.
    pub fn hold(&self) -> bool {
        // SAFETY: the postmaster has called `init`.
        match unsafe { libc::pthread_mutex_trylock(self.raw()) } {
            0 => true,
            libc::EOWNERDEAD => {
                // The former owner has died, and the postmaster has started a new one without making shared memory
                // again. SAFETY: EOWNERDEAD means that this process owns the mutex now.
                unsafe { libc::pthread_mutex_consistent(self.raw()) == 0 }
            }
            _ => false,
        }
    }

    /// Whether a living process has locked the mutex.
    ///
    /// This reads the word that the kernel marks. It does not try to lock the mutex, because it would look locked to
    /// others for that moment. Also, glibc's trylock leaves a mutex locked that it reports as unrecoverable.
    pub fn is_held(&self) -> bool {
        has_living_owner(self.word().load(SeqCst))
    }

    /// Blocks until the owner has died, without locking the mutex. The kernel wakes only one waiter.
    pub fn await_owners_death(&self) -> rustix::io::Result<()> {
        loop {
            let word = self.word().fetch_or(libc::FUTEX_WAITERS, SeqCst) | libc::FUTEX_WAITERS;
            if !has_living_owner(word) {
                return Ok(());
            }
            match futex::wait(self.word(), futex::Flags::empty(), word, None) {
                Ok(()) | Err(Errno::AGAIN | Errno::INTR) => {}
                Err(error) => return Err(error),
            }
        }
    }

    #[inline]
    fn word(&self) -> &AtomicU32 {
        // SAFETY: the word lies inside the mutex and is aligned like it. Every process reads and writes it atomically.
        unsafe { AtomicU32::from_ptr(self.raw().cast::<u32>().add(LOCK_WORD)) }
    }
}

fn has_living_owner(word: u32) -> bool {
    word & libc::FUTEX_TID_MASK != 0 && word & libc::FUTEX_OWNER_DIED == 0
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::thread;

    use super::*;

    /// Locks the mutex in a thread that ends: to the kernel a thread is an owner like a process.
    fn hold_and_die(mutex: &RobustMutex) {
        thread::scope(|scope| assert!(scope.spawn(|| mutex.hold()).join().unwrap()));
    }

    #[test]
    fn only_a_living_holder_counts() {
        let mutex = RobustMutex::default();
        mutex.init();
        assert!(!mutex.is_held());
        hold_and_die(&mutex);
        for _ in 0..3 {
            assert!(!mutex.is_held());
        }
        // The calls of `is_held` have not changed the mutex.
        assert!(mutex.hold());
        thread::scope(|scope| assert!(scope.spawn(|| mutex.is_held() && !mutex.hold()).join().unwrap()));
    }

    #[test]
    fn the_owners_death_ends_a_wait() {
        let mutex = RobustMutex::default();
        mutex.init();
        thread::scope(|scope| {
            scope.spawn(|| {
                assert!(mutex.hold());
                scope.spawn(|| {
                    mutex.await_owners_death().unwrap();
                    assert!(!mutex.is_held());
                });
                while mutex.word().load(SeqCst) & libc::FUTEX_WAITERS == 0 {
                    thread::yield_now();
                }
                assert!(mutex.is_held());
            });
        });
    }

    #[test]
    fn the_next_holder_needs_nobody_to_have_looked() {
        let mutex = RobustMutex::default();
        mutex.init();
        hold_and_die(&mutex);
        assert!(mutex.hold());
    }
}
