//! The outcomes of clients' sessions and writes, by database.
//!
//! A process that reports an error may hold any lock, or may have no place in PostgreSQL's shared memory. So there are only atomics, in a
//! mapping of their own, and counting does not allocate. A race can lose or misplace one attempt, which decides nothing.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64};

use biha_core::Millis;
use biha_health::clients::{Attempts, Database, FAILURE_LIFETIME, Failures};
use once_cell::sync::OnceCell;

use crate::pg::clock;
use crate::pg::sharedpage::{self, Shareable};

const DATABASES: usize = 512;
/// In how many consecutive slots a database can be.
const CANDIDATES: usize = 8;
const CLIENTS: usize = 4096;
/// A success is recorded only once in so many ms, so that commits do not compete for its cache line.
const SUCCESS_RESOLUTION: Millis = 250;

/// The hash of a database's name or of a client's identity. It is never 0.
#[derive(Clone, Copy, Debug)]
pub struct Key(u64);

impl Key {
    pub fn of(value: impl Hash) -> Key {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        Key(hasher.finish().max(1))
    }

    fn index(self, slots: usize) -> usize {
        self.0 as usize % slots
    }
}

/// A text that ends at its first NUL, and is cut after `N` bytes.
struct Text<const N: usize>([AtomicU8; N]);

impl<const N: usize> Text<N> {
    fn store(&self, text: &[u8]) {
        self.0.iter().zip(text.iter().chain(&[0])).for_each(|(to, from)| to.store(*from, Relaxed));
    }

    fn load(&self) -> String {
        let bytes: Vec<u8> =
            self.0.iter().map(|byte| byte.load(Relaxed)).take_while(|byte| *byte != 0).collect();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// The outcomes of one kind of attempt. The times are CLOCK_BOOTTIME ms, or 0.
pub struct Counter {
    succeeded_at: AtomicU64,
    /// The failures since then.
    failures: AtomicU32,
    first_failed_at: AtomicU64,
    last_failed_at: AtomicU64,
    sqlstate: Text<5>,
    message: Text<256>,
}

impl Counter {
    #[inline]
    pub fn count_success(&self) {
        let now = clock::boottime();
        if self.failures.load(Relaxed) != 0 || now >= self.succeeded_at.load(Relaxed) + SUCCESS_RESOLUTION {
            self.failures.store(0, Relaxed);
            self.succeeded_at.store(now, Relaxed);
        }
    }

    pub fn count_failure(&self, sqlstate: [u8; 5], message: &[u8]) {
        let now = clock::boottime();
        if self.failures.load(Relaxed) == 0 || now >= self.last_failed_at.load(Relaxed) + FAILURE_LIFETIME {
            self.failures.store(0, Relaxed);
            self.first_failed_at.store(now, Relaxed);
        }
        self.last_failed_at.store(now, Relaxed);
        self.sqlstate.store(&sqlstate);
        self.message.store(message);
        self.failures.fetch_add(1, Release);
    }

    fn read(&self, now: Millis) -> Attempts {
        let (count, age) =
            (self.failures.load(Acquire), |time: &AtomicU64| now.saturating_sub(time.load(Relaxed)));
        Attempts {
            success_age: (self.succeeded_at.load(Relaxed) != 0).then(|| age(&self.succeeded_at)),
            failures: (count > 0).then(|| Failures {
                count,
                first_age: age(&self.first_failed_at),
                last_age: age(&self.last_failed_at),
                error: format!("{} (SQLSTATE {})", self.message.load(), self.sqlstate.load()),
            }),
        }
    }
}

pub struct Slot {
    name: Text<64>,
    pub sessions: Counter,
    pub writes: Counter,
}

impl Slot {
    /// The outcomes in an idle slot no longer matter, so another database can take the slot as it is.
    fn is_idle(&self, now: Millis) -> bool {
        let times = [&self.sessions, &self.writes]
            .map(|counter| counter.succeeded_at.load(Relaxed).max(counter.last_failed_at.load(Relaxed)));
        times.iter().all(|time| *time == 0 || now >= time + FAILURE_LIFETIME)
    }
}

struct Outcomes {
    /// The database of each slot. The keys are apart, so that a reader touches only the slots in use.
    keys: [AtomicU64; DATABASES],
    slots: [Slot; DATABASES],
    /// Clients that have had a session.
    clients: [AtomicU64; CLIENTS],
    /// A process has logged an error since the probe last looked.
    has_error: AtomicBool,
}
// SAFETY: there are only atomics, and zero means that nothing was counted.
unsafe impl Shareable for Outcomes {}

static OUTCOMES: OnceCell<&'static Outcomes> = OnceCell::new();

pub(super) fn register() {
    match sharedpage::map::<Outcomes>() {
        Ok(page) => drop(OUTCOMES.set(page)),
        Err(error) => pgrx::error!("could not map shared memory for the outcomes of clients: {error}"),
    }
}

/// The slot of a database; `None` if other databases are using all its candidates.
#[inline]
pub fn slot(key: Key, name: &[u8]) -> Option<&'static Slot> {
    let Outcomes { keys, slots, .. } = *OUTCOMES.get()?;
    let candidates = || (0..CANDIDATES).map(|offset| (key.index(DATABASES) + offset) % DATABASES);
    let take = || {
        let now = clock::boottime();
        let index = candidates().find(|index| slots[*index].is_idle(now))?;
        let former = keys[index].load(Acquire);
        keys[index].compare_exchange(former, key.0, Release, Relaxed).ok()?;
        slots[index].name.store(name);
        Some(index)
    };
    candidates().find(|index| keys[*index].load(Relaxed) == key.0).or_else(take).map(|index| &slots[index])
}

/// The databases whose clients have been active recently.
pub fn databases() -> Vec<Database> {
    let now = clock::boottime();
    let slots = OUTCOMES.get().into_iter().flat_map(|outcomes| outcomes.keys.iter().zip(&outcomes.slots));
    slots
        .filter(|(key, slot)| key.load(Acquire) != 0 && !slot.is_idle(now))
        .map(|(_, slot)| Database {
            name: slot.name.load(),
            sessions: slot.sessions.read(now),
            writes: slot.writes.read(now),
        })
        .collect()
}

pub fn remember_client(client: Key) {
    if let Some(outcomes) = OUTCOMES.get() {
        outcomes.clients[client.index(CLIENTS)].store(client.0, Relaxed);
    }
}

pub fn forget_client(client: Key) {
    if let Some(outcomes) = OUTCOMES.get() {
        let _ = outcomes.clients[client.index(CLIENTS)].compare_exchange(client.0, 0, Relaxed, Relaxed);
    }
}

pub fn is_known_client(client: Key) -> bool {
    OUTCOMES.get().is_some_and(|outcomes| outcomes.clients[client.index(CLIENTS)].load(Relaxed) == client.0)
}

pub fn set_error_flag() {
    if let Some(outcomes) = OUTCOMES.get() {
        outcomes.has_error.store(true, Relaxed);
    }
}

/// Whether any process has logged an error since the last call. Any thread may call this.
pub fn take_error_flag() -> bool {
    OUTCOMES.get().is_none_or(|outcomes| outcomes.has_error.swap(false, Relaxed))
}
