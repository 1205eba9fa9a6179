//! The requests to the worker "biha checks", and whether that worker makes progress.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering::SeqCst};

use biha_core::Millis;
use pgrx::{PGRXSharedMemory, PgAtomic, pg_shmem_init};

use crate::pg::{clock, process};

/// The worker hangs if it has made no progress for so many ms, and for so many publications of the status. Unlike the time, that number
/// does not grow while the whole machine is suspended.
const MAX_SILENCE: (Millis, u32) = (12_000, 20);

/// The requests for a run of all checks, up to a number. It is one word, so that concurrent requests are combined without a lock.
#[derive(Clone, Copy, Debug)]
pub struct Request(u64);

impl Request {
    fn new(number: u64, databases: u16) -> Request {
        Request(number << u16::BITS | u64::from(databases))
    }

    pub fn number(self) -> u64 {
        self.0 >> u16::BITS
    }

    /// The most databases in which any unanswered request wants a session.
    pub fn databases(self) -> u16 {
        self.0 as u16
    }
}

#[derive(Default)]
pub struct ChecksWorker {
    pub latch: AtomicUsize,
    requested: AtomicU64,
    /// The number of the last request whose run has begun.
    pub begun: AtomicU64,
    /// The number of the last request whose results are published.
    pub answered: AtomicU64,
    /// How many databases have been checked since the server started.
    pub checked_databases: AtomicU64,
    /// The agent has found no free background worker.
    pub lacks_slot: AtomicBool,
    /// `default_transaction_read_only` in the controller, which no role or database influences.
    pub is_read_only_by_default: AtomicBool,
    progress_at: AtomicU64,
    /// How often the controller has published its status since then.
    silence: AtomicU32,
}

impl ChecksWorker {
    /// Requests a run, and returns the number of the request.
    pub fn request(&self, databases: u16) -> u64 {
        let next =
            |last| Some(Request::new(Request(last).number() + 1, Request(last).databases().max(databases)).0);
        let (Ok(last) | Err(last)) = self.requested.try_update(SeqCst, SeqCst, next);
        self.wake();
        Request(last).number() + 1
    }

    pub fn unanswered(&self) -> Option<Request> {
        Some(Request(self.requested.load(SeqCst)))
            .filter(|request| request.number() > self.answered.load(SeqCst))
    }

    pub fn answer(&self, request: Request) {
        // If a further request has arrived, the number of databases is still needed.
        let _ =
            self.requested.compare_exchange(request.0, Request::new(request.number(), 0).0, SeqCst, SeqCst);
        self.answered.store(request.number(), SeqCst);
    }

    pub fn wake(&self) {
        process::set_latch(self.latch.load(SeqCst));
    }

    /// Makes the worker exit after its current run. The agent then starts another worker.
    pub fn dismiss(&self) {
        process::set_latch(self.latch.swap(0, SeqCst));
    }

    pub fn note_progress(&self) {
        self.progress_at.store(clock::boottime(), SeqCst);
        self.silence.store(0, SeqCst);
    }

    pub fn note_publication(&self, now: Millis) {
        let _ = self.progress_at.compare_exchange(0, now, SeqCst, SeqCst);
        self.silence.fetch_add(1, SeqCst);
    }

    /// Since when the worker has been missing or hanging (CLOCK_BOOTTIME ms).
    pub fn failing_since(&self) -> Option<Millis> {
        let since = self.progress_at.load(SeqCst);
        let hangs = self.silence.load(SeqCst) > MAX_SILENCE.1 && clock::boottime() > since + MAX_SILENCE.0;
        (hangs || self.lacks_slot.load(SeqCst)).then_some(since)
    }
}

// SAFETY: there are only atomics. The latch is in shared memory, which is mapped at the same place everywhere.
unsafe impl PGRXSharedMemory for ChecksWorker {}

// SAFETY: no other library uses this name.
static WORKER: PgAtomic<ChecksWorker> = unsafe { PgAtomic::new(c"biha checks worker") };

pub fn shared() -> &'static ChecksWorker {
    WORKER.get()
}

pub(super) fn register() {
    pg_shmem_init!(WORKER);
}
