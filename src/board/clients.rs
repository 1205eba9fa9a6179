//! The clients' sessions, and whether each is in a transaction. A switchover waits for them.
//!
//! `pg_stat_activity` would not do: it depends on `track_activities`, and the agent has no database in which to look up names.

use std::ffi::CStr;
use std::fmt::{self, Display, Formatter};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicI32, AtomicPtr, AtomicU8, AtomicU64, AtomicUsize};

use biha_core::Millis;
use pgrx::{PgSharedMemoryInitialization, pg_shmem_init, pg_sys};

use crate::pg::processes::postmaster;
use crate::pg::sessions::activity;
use crate::pg::{clock, process};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum TransactionState {
    /// No statement has been executed since the last transaction ended.
    None = 0,
    Open,
    /// The transaction has executed nothing, and waits for the end of a switchover's hold.
    Held,
    /// The transaction has asked for a switchover, which must not wait for it.
    Exempt,
}

/// The name of a role or a database, padded with zero bytes.
struct Name([AtomicU8; pg_sys::NAMEDATALEN as usize]);

impl Name {
    fn set(&self, name: &CStr) {
        let padded = name.to_bytes().iter().chain(std::iter::repeat(&0));
        self.0.iter().zip(padded).for_each(|(stored, byte)| stored.store(*byte, Relaxed));
    }

    fn get(&self) -> String {
        let bytes: Vec<u8> =
            self.0.iter().map(|byte| byte.load(Relaxed)).take_while(|byte| *byte != 0).collect();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// One session. It writes here in every transaction, so no two sessions share a cache line.
#[repr(C, align(64))]
pub struct SessionEntry {
    /// The last session that had this slot. It has ended unless it owns the latch.
    pid: AtomicI32,
    latch: AtomicUsize,
    state: AtomicU8,
    /// When the transaction began, or the procedure call of which it is a part (CLOCK_BOOTTIME ms).
    began: AtomicU64,
    user: Name,
    database: Name,
}

impl SessionEntry {
    #[inline]
    pub fn is(&self, state: TransactionState) -> bool {
        self.state.load(SeqCst) == state as u8
    }

    /// Only the session itself calls this.
    #[inline]
    pub fn set(&self, state: TransactionState) {
        self.state.store(state as u8, SeqCst);
    }

    #[inline]
    pub fn note_begin(&self) {
        self.began.store(clock::boottime(), Relaxed);
    }

    /// Opens a held transaction. Returns false if it is not held, or another process was first.
    pub fn open_if_held(&self) -> bool {
        let (held, open) = (TransactionState::Held as u8, TransactionState::Open as u8);
        self.state.compare_exchange(held, open, SeqCst, SeqCst).is_ok()
    }
}

/// A session as other processes see it. It may end at any time.
#[derive(Clone, Copy)]
pub struct Session {
    slot: &'static SessionEntry,
    pub pid: i32,
}

impl Session {
    pub fn exists(&self) -> bool {
        process::latch_owner(self.slot.latch.load(SeqCst)) == self.pid
    }

    /// When its open transaction began (CLOCK_BOOTTIME ms); `None` if it has none.
    pub fn open_since(&self) -> Option<Millis> {
        (self.slot.is(TransactionState::Open) && self.exists()).then(|| self.slot.began.load(Relaxed))
    }

    /// Whether the end of the server would interrupt it. Between two transactions it may still be in a procedure call, or owe its client
    /// the answer to a COMMIT.
    pub fn is_busy(&self) -> bool {
        let is_between = || self.slot.is(TransactionState::None);
        // The state is read twice, because a session also waits for its client within a transaction.
        let is_idle =
            is_between() && process::is_answered(self.slot.latch.load(SeqCst), self.pid) && is_between();
        self.exists() && !is_idle && !self.is_held() && !self.is_exempt()
    }

    pub fn is_exempt(&self) -> bool {
        self.slot.is(TransactionState::Exempt)
    }

    pub fn is_held(&self) -> bool {
        self.slot.is(TransactionState::Held)
    }

    /// Lets its held transaction proceed although the hold continues. Returns false if it has none.
    pub fn let_through(&self) -> bool {
        let was_held = self.slot.open_if_held();
        self.wake();
        was_held
    }

    pub fn wake(&self) {
        process::set_latch(self.slot.latch.load(SeqCst));
    }
}

/// What an operator needs to recognize a session. The text of its query is left out, because not every operator may see it.
pub struct Description {
    pub pid: i32,
    pub user: String,
    pub database: String,
    pub application: String,
    /// For how long its transaction has been open, in ms; `None` if it has none.
    pub age: Option<Millis>,
}

impl Display for Description {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Description { pid, user, database, application, age } = self;
        write!(f, "pid {pid} (user {user:?}, database {database:?}, application {application:?}")?;
        match age {
            Some(age) => write!(f, ", open for {:.1} s)", *age as f64 / 1000.0),
            None => f.write_str(")"),
        }
    }
}

/// Describes the sessions, the one with the oldest transaction first.
pub fn describe(sessions: &[Session]) -> Vec<Description> {
    if sessions.is_empty() {
        return Vec::new();
    }
    let (mut applications, now) = (activity::application_names(), clock::boottime());
    let describe = |session: &Session| Description {
        pid: session.pid,
        user: session.slot.user.get(),
        database: session.slot.database.get(),
        application: applications.remove(&session.pid).unwrap_or_default(),
        age: session.open_since().map(|since| now.saturating_sub(since)),
    };
    let mut all: Vec<Description> = sessions.iter().map(describe).collect();
    all.sort_by_key(|session| std::cmp::Reverse(session.age));
    all
}

/// All sessions that have a slot.
pub fn sessions() -> impl Iterator<Item = Session> {
    let all = slots().iter().map(|slot| Session { slot, pid: slot.pid.load(SeqCst) });
    all.filter(|session| session.pid != 0 && session.exists())
}

/// Gives this session its slot; `None` if this process is no client backend.
pub fn claim(user: &CStr, database: &CStr) -> Option<&'static SessionEntry> {
    let slot = slots().get(process::my_index()?)?;
    slot.set(TransactionState::None);
    slot.user.set(user);
    slot.database.set(database);
    slot.latch.store(process::my_latch(), SeqCst);
    slot.pid.store(postmaster::my_pid(), SeqCst);
    Some(slot)
}

/// The first of `max_connections` slots. pgrx's own types for shared memory have a fixed size.
struct Slots(AtomicPtr<SessionEntry>);

static SLOTS: Slots = Slots(AtomicPtr::new(std::ptr::null_mut()));

fn slot_count() -> usize {
    // SAFETY: a plain variable, which does not change once shared memory has been requested.
    unsafe { pg_sys::MaxConnections }.unsigned_abs() as usize
}

fn slots() -> &'static [SessionEntry] {
    let first = SLOTS.0.load(Relaxed);
    // SAFETY: there are so many slots, which consist of atomics and live as long as any process that uses them.
    if first.is_null() { &[] } else { unsafe { std::slice::from_raw_parts(first, slot_count()) } }
}

impl PgSharedMemoryInitialization for Slots {
    /// The number of slots.
    type Value = usize;

    unsafe fn on_shmem_request(&'static self) {
        // SAFETY: the caller is PostgreSQL's hook for such requests.
        unsafe { pg_sys::RequestAddinShmemSpace(slot_count() * size_of::<SessionEntry>()) };
    }

    unsafe fn on_shmem_startup(&'static self, count: usize) {
        let (size, mut existed) = (count * size_of::<SessionEntry>(), false);
        // SAFETY: only the postmaster runs now. The space was requested, and begins on a cache line. Zero is valid for each field.
        unsafe {
            let first =
                pg_sys::ShmemInitStruct(c"biha clients".as_ptr(), size, &mut existed).cast::<SessionEntry>();
            first.write_bytes(0, count);
            self.0.store(first, Relaxed);
        }
    }
}

pub(super) fn register() {
    pg_shmem_init!(SLOTS = slot_count());
}
