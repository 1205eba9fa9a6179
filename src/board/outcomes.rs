//! The outcomes of clients' sessions and transactions, by database.
//!
//! A process that reports an error may hold any lock, or may have no place in PostgreSQL's shared memory. So there are only atomics, in a
//! mapping of their own, and counting does not allocate. A race can lose or misplace one attempt, which decides nothing.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64};

use biha_core::Millis;
use biha_health::clients::{Attempt, Cause, Database, FAILURE_LIFETIME, Failures};
use once_cell::sync::OnceCell;

use crate::pg::clock;
use crate::pg::processes::sharedpage::{self, Shareable};

const DATABASES: usize = 2048;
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

/// Failures of one kind. The times are CLOCK_BOOTTIME ms.
struct Series {
    count: AtomicU32,
    first_at: AtomicU64,
    last_at: AtomicU64,
    /// The last failure's [`Cause`] and [`Attempt`].
    cause: AtomicU8,
    attempt: AtomicU8,
    /// Empty if the error is not known.
    sqlstate: Text<5>,
    message: Text<256>,
}

impl Series {
    fn read(&self, now: Millis) -> Option<Failures> {
        let count = Some(self.count.load(Acquire)).filter(|count| *count > 0)?;
        Some(Failures {
            cause: *Cause::ALL.get(usize::from(self.cause.load(Relaxed)))?,
            attempt: *Attempt::ALL.get(usize::from(self.attempt.load(Relaxed)))?,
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

/// The outcomes in one database.
pub struct DatabaseOutcomes {
    name: Text<64>,
    /// The last success of each [`Attempt`], in CLOCK_BOOTTIME ms, or 0.
    succeeded_at: [AtomicU64; 3],
    /// The faults of the server by their [`Cause`]. No success ends them.
    faults: [Series; 3],
    /// The other failures of each [`Attempt`] since its last success.
    refusals: [Series; 3],
}

impl DatabaseOutcomes {
    #[inline]
    pub fn count_success(&self, attempt: Attempt) {
        let (now, succeeded_at) = (clock::boottime(), &self.succeeded_at[attempt as usize]);
        if now >= succeeded_at.load(Relaxed) + SUCCESS_RESOLUTION {
            succeeded_at.store(now, Relaxed);
        }
    }

    pub fn count_failure(&self, cause: Cause, attempt: Attempt, sqlstate: &[u8], message: &[u8]) {
        let series =
            if cause.is_fault() { &self.faults[cause as usize] } else { &self.refusals[attempt as usize] };
        let (now, last_at) = (clock::boottime(), series.last_at.load(Relaxed));
        let has_recovered = !cause.is_fault() && self.succeeded_at[attempt as usize].load(Relaxed) >= last_at;
        if has_recovered || last_at == 0 || now >= last_at + FAILURE_LIFETIME {
            series.count.store(0, Relaxed);
            series.first_at.store(now, Relaxed);
        }
        series.last_at.store(now, Relaxed);
        series.cause.store(cause as u8, Relaxed);
        series.attempt.store(attempt as u8, Relaxed);
        series.sqlstate.store(sqlstate);
        series.message.store(message);
        series.count.fetch_add(1, Release);
    }

    fn series(&self) -> impl Iterator<Item = &Series> {
        self.refusals.iter().chain(&self.faults)
    }

    /// The outcomes in an idle slot no longer matter, so another database can take the slot as it is. A success matters for as long as a
    /// failure that has followed within its lifetime.
    fn is_idle(&self, now: Millis) -> bool {
        let times = self.series().map(|series| &series.last_at).chain(&self.succeeded_at);
        times.map(|time| time.load(Relaxed)).all(|at| at == 0 || now >= at + 2 * FAILURE_LIFETIME)
    }

    fn read(&self, now: Millis) -> Database {
        let age =
            |at: &AtomicU64| Some(at.load(Relaxed)).filter(|at| *at != 0).map(|at| now.saturating_sub(at));
        Database {
            name: self.name.load(),
            success_ages: self.succeeded_at.each_ref().map(age),
            failures: self.series().filter_map(|series| series.read(now)).collect(),
        }
    }
}

struct Outcomes {
    /// The database of each slot. The keys are apart, so that a reader touches only the slots in use.
    keys: [AtomicU64; DATABASES],
    slots: [DatabaseOutcomes; DATABASES],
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
pub fn slot(key: Key, name: &[u8]) -> Option<&'static DatabaseOutcomes> {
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
        .map(|(_, slot)| slot.read(now))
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
