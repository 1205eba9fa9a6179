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

/// Failures without a success between them. The times are CLOCK_BOOTTIME ms.
pub struct Series {
    count: AtomicU32,
    first_at: AtomicU64,
    last_at: AtomicU64,
    /// Empty if the error is not known.
    sqlstate: Text<5>,
    message: Text<256>,
}

impl Series {
    pub fn count(&self, sqlstate: &[u8], message: &[u8]) {
        let now = clock::boottime();
        if self.is_empty() || now >= self.last_at.load(Relaxed) + FAILURE_LIFETIME {
            self.count.store(0, Relaxed);
            self.first_at.store(now, Relaxed);
        }
        self.last_at.store(now, Relaxed);
        self.sqlstate.store(sqlstate);
        self.message.store(message);
        self.count.fetch_add(1, Release);
    }

    #[inline]
    fn is_empty(&self) -> bool {
        self.count.load(Relaxed) == 0
    }

    fn read(&self, now: Millis) -> Option<Failures> {
        let count = self.count.load(Acquire);
        (count > 0).then(|| Failures {
            count,
            first_age: now.saturating_sub(self.first_at.load(Relaxed)),
            last_age: now.saturating_sub(self.last_at.load(Relaxed)),
            error: match self.sqlstate.load().as_str() {
                "" => self.message.load(),
                sqlstate => format!("{} (SQLSTATE {sqlstate})", self.message.load()),
            },
        })
    }
}

/// The outcomes of one kind of attempt, as in [`Attempts`].
pub struct Counter {
    /// CLOCK_BOOTTIME ms, or 0.
    succeeded_at: AtomicU64,
    pub failures: Series,
    pub ambiguous: Series,
}

impl Counter {
    #[inline]
    pub fn count_success(&self) {
        let now = clock::boottime();
        let has_failed = !self.failures.is_empty() || !self.ambiguous.is_empty();
        if has_failed || now >= self.succeeded_at.load(Relaxed) + SUCCESS_RESOLUTION {
            self.failures.count.store(0, Relaxed);
            self.ambiguous.count.store(0, Relaxed);
            self.succeeded_at.store(now, Relaxed);
        }
    }

    /// When the last attempt was counted, or 0.
    fn used_at(&self) -> Millis {
        let failed_at = self.failures.last_at.load(Relaxed).max(self.ambiguous.last_at.load(Relaxed));
        self.succeeded_at.load(Relaxed).max(failed_at)
    }

    fn read(&self, now: Millis) -> Attempts {
        let succeeded_at = self.succeeded_at.load(Relaxed);
        Attempts {
            success_age: (succeeded_at != 0).then(|| now.saturating_sub(succeeded_at)),
            failures: self.failures.read(now),
            ambiguous: self.ambiguous.read(now),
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
        let used_at = self.sessions.used_at().max(self.writes.used_at());
        used_at == 0 || now >= used_at + FAILURE_LIFETIME
    }
}

struct Outcomes {
    /// The database of each slot. The keys are apart, so that a reader touches only the slots in use.
    keys: [AtomicU64; DATABASES],
    slots: [Slot; DATABASES],
    /// The keys of clients that have had a session, inverted after a failed authentication.
    clients: [AtomicU64; CLIENTS],
    /// A process has had an error since the probe last looked.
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

/// What has happened to a client since the server's start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientHistory {
    NeverAdmitted,
    Admitted,
    /// The client has had a session, and a later authentication has failed.
    FailedAuthentication,
}

pub fn note_admission(client: Key) {
    if let Some(outcomes) = OUTCOMES.get() {
        outcomes.clients[client.index(CLIENTS)].store(client.0, Relaxed);
    }
}

pub fn note_failed_authentication(client: Key) {
    if let Some(outcomes) = OUTCOMES.get() {
        let entry = &outcomes.clients[client.index(CLIENTS)];
        let _ = entry.compare_exchange(client.0, !client.0, Relaxed, Relaxed);
    }
}

pub fn history(client: Key) -> ClientHistory {
    match OUTCOMES.get().map(|outcomes| outcomes.clients[client.index(CLIENTS)].load(Relaxed)) {
        Some(entry) if entry == client.0 => ClientHistory::Admitted,
        Some(entry) if entry == !client.0 => ClientHistory::FailedAuthentication,
        _ => ClientHistory::NeverAdmitted,
    }
}

pub fn set_error_flag() {
    if let Some(outcomes) = OUTCOMES.get() {
        outcomes.has_error.store(true, Relaxed);
    }
}

/// Whether any process has had an error since the last call. Any thread may call this.
pub fn take_error_flag() -> bool {
    OUTCOMES.get().is_none_or(|outcomes| outcomes.has_error.swap(false, Relaxed))
}
