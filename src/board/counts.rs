//! Shared memory in which the controller and the sessions count things for the web worker. Without `biha.http_listen` it does not
//! exist, and nothing is counted.

use std::array::from_fn;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use biha_core::{EventKind, EventRecord, NodeId};
use pgrx::{PGRXSharedMemory, PgAtomic, PgLwLock, pg_shmem_init};

use crate::board::latches;
use crate::board::shared::{Shared, SharedValue};

/// Largest number of events that are kept.
const EVENTS: usize = 60;
/// Largest number of members whose heartbeats are counted.
const MEMBERS: usize = 64;

/// Upper bounds of the buckets for heartbeats' round trips, in µs.
pub const ROUND_TRIPS: [u64; 12] =
    [250, 500, 1000, 2500, 5000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000, 2_500_000];
/// Upper bounds of the buckets for the steps of a change of leader, in µs.
pub const STEP_TIMES: [u64; 12] = [
    10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000, 10_000_000,
    30_000_000, 60_000_000,
];
/// The steps of a change of leader, as the core names them.
pub const STEPS: [&str; 8] = ["detect", "prevote", "stop", "fetch", "vote", "promote", "writable", "total"];
/// The kinds of events whose steps are measured.
pub const CHANGES: [EventKind; 2] = [EventKind::Failover, EventKind::Switchover];
/// The kinds of events, which are counted one by one.
pub const KINDS: [EventKind; 12] = [
    EventKind::Started,
    EventKind::Failover,
    EventKind::Switchover,
    EventKind::LeaderLost,
    EventKind::Fenced,
    EventKind::Unfenced,
    EventKind::Demoted,
    EventKind::Rewind,
    EventKind::Follow,
    EventKind::NodeError,
    EventKind::Config,
    EventKind::Reclone,
];

/// How many times something took how long.
#[derive(Default)]
pub struct Histogram {
    /// Counts of each bucket alone. The last one counts what is above all bounds.
    buckets: [AtomicU64; 13],
    /// Sum of all times, in µs.
    sum: AtomicU64,
}

/// A [`Histogram`] as it was at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distribution {
    /// Counts of each bucket alone. The last one counts what is above all bounds.
    pub buckets: [u64; 13],
    /// Sum of all times, in µs.
    pub sum: u64,
}

impl Histogram {
    fn observe(&self, bounds: &[u64; 12], time: u64) {
        let bucket = bounds.iter().position(|bound| time <= *bound).unwrap_or(bounds.len());
        self.buckets[bucket].fetch_add(1, Relaxed);
        self.sum.fetch_add(time, Relaxed);
    }

    fn read(&self) -> Distribution {
        Distribution { buckets: from_fn(|i| self.buckets[i].load(Relaxed)), sum: self.sum.load(Relaxed) }
    }
}

/// Heartbeats to one member.
#[derive(Default)]
struct Beats {
    /// The member's number; 0 if this entry is free.
    member: AtomicU32,
    sent: AtomicU64,
    answered: AtomicU64,
}

struct Counters {
    beats: [Beats; MEMBERS],
    round_trips: Histogram,
    events: [AtomicU64; KINDS.len()],
    steps: [[Histogram; STEPS.len()]; CHANGES.len()],
    refusals: AtomicU64,
    unacknowledged: AtomicU64,
    /// When this node's certificate expires, in seconds since 1970; 0 if that is not known.
    certificate_end: AtomicU64,
}

impl Default for Counters {
    fn default() -> Self {
        Counters {
            beats: from_fn(|_| Beats::default()),
            round_trips: Histogram::default(),
            events: from_fn(|_| AtomicU64::new(0)),
            steps: Default::default(),
            refusals: AtomicU64::new(0),
            unacknowledged: AtomicU64::new(0),
            certificate_end: AtomicU64::new(0),
        }
    }
}

// SAFETY: there are only atomics, and no pointers into the memory of one process.
unsafe impl PGRXSharedMemory for Counters {}

// SAFETY: no other library uses this name.
static COUNTERS: PgAtomic<Counters> = unsafe { PgAtomic::new(c"biha web counters") };
// SAFETY: as above.
static NOTED: Shared<Vec<EventRecord>, 32768> = unsafe { PgLwLock::new(c"biha web events") };

/// Set in the postmaster, whose other processes inherit it.
static EXISTS: AtomicBool = AtomicBool::new(false);

/// Asks PostgreSQL for the shared memory. Called in `_PG_init`.
pub fn register() {
    EXISTS.store(true, Relaxed);
    pg_shmem_init!(COUNTERS);
    pg_shmem_init!(NOTED);
}

fn counters() -> Option<&'static Counters> {
    EXISTS.load(Relaxed).then(|| COUNTERS.get())
}

/// Counts a heartbeat that was sent to this member.
pub fn beat_sent(to: NodeId) {
    if let Some(beats) = beats_of(to) {
        beats.sent.fetch_add(1, Relaxed);
    }
}

/// Counts a member's answer to a heartbeat that was sent `after` ago.
pub fn beat_answered(by: NodeId, after: Duration) {
    let (Some(counters), Some(beats)) = (counters(), beats_of(by)) else { return };
    beats.answered.fetch_add(1, Relaxed);
    let time = u64::try_from(after.as_micros()).unwrap_or(u64::MAX);
    counters.round_trips.observe(&ROUND_TRIPS, time);
}

/// The member's entry, which is made if there is none. Only for the controller.
fn beats_of(member: NodeId) -> Option<&'static Beats> {
    let beats = &counters()?.beats;
    let own = beats.iter().find(|beats| beats.member.load(Relaxed) == member.0);
    own.or_else(|| {
        let free = beats.iter().find(|beats| beats.member.load(Relaxed) == 0)?;
        free.member.store(member.0, Relaxed);
        Some(free)
    })
}

/// Counts an event of this node.
pub fn count_event(record: &EventRecord) {
    let Some(counters) = counters() else { return };
    let event = &record.event;
    if let Some(kind) = KINDS.iter().position(|kind| *kind == event.kind) {
        counters.events[kind].fetch_add(1, Relaxed);
    }
    let Some(change) = CHANGES.iter().position(|kind| *kind == event.kind) else { return };
    for step in &event.steps {
        if let Some(index) = STEPS.iter().position(|name| *name == step.name) {
            counters.steps[change][index].observe(&STEP_TIMES, step.ms.saturating_mul(1000));
        }
    }
}

/// Counts a transaction or a statement that was refused because this node may not confirm writes.
pub fn count_refusal() {
    if let Some(counters) = counters() {
        counters.refusals.fetch_add(1, Relaxed);
    }
}

/// Counts a commit that was left without an answer.
pub fn count_unacknowledged() {
    if let Some(counters) = counters() {
        counters.unacknowledged.fetch_add(1, Relaxed);
    }
}

/// Keeps the time at which this node's certificate expires, in seconds since 1970.
pub fn note_certificate(end: u64) {
    if let Some(counters) = counters() {
        counters.certificate_end.store(end, Relaxed);
    }
}

/// Keeps the newest events of all nodes. Only for the controller.
pub fn note_events<'a>(new: impl IntoIterator<Item = &'a EventRecord>) {
    if !EXISTS.load(Relaxed) {
        return;
    }
    let mut records = events();
    records.extend(new.into_iter().cloned());
    records.sort_by_key(|record| record.at);
    let mut count = EVENTS;
    // An event's cause may be long. So as many events are kept as there is space for.
    while !NOTED.try_store(&newest(&records, count)) && count > 0 {
        count /= 2;
    }
    latches().wake_web();
}

/// The last `count` events, and the last change of leader however old it is.
fn newest(records: &[EventRecord], count: usize) -> Vec<EventRecord> {
    let first = records.len().saturating_sub(count);
    let change = records.iter().rposition(|record| record.event.begins_leadership());
    let older_change = change.filter(|index| *index < first).map(|index| &records[index]);
    older_change.into_iter().chain(&records[first..]).cloned().collect()
}

/// The newest events that this node knows of, the oldest first.
pub fn events() -> Vec<EventRecord> {
    NOTED.load().unwrap_or_default()
}

/// The counters as they were at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Members with the heartbeats sent to them and answered by them.
    pub beats: Vec<(NodeId, u64, u64)>,
    /// Round trips of heartbeats.
    pub round_trips: Distribution,
    /// Events, in the order of [`KINDS`].
    pub events: [u64; KINDS.len()],
    /// Times of the steps, in the order of [`CHANGES`] and [`STEPS`].
    pub steps: [[Distribution; STEPS.len()]; CHANGES.len()],
    /// Transactions and statements that were refused.
    pub refusals: u64,
    /// Commits that were left without an answer.
    pub unacknowledged: u64,
    /// When the certificate expires, in seconds since 1970.
    pub certificate_end: Option<u64>,
}

/// Reads all counters.
pub fn counts() -> Counts {
    let Some(counters) = counters() else { return Counts::default() };
    let beats = counters.beats.iter().filter(|beats| beats.member.load(Relaxed) != 0);
    let end = counters.certificate_end.load(Relaxed);
    Counts {
        beats: beats
            .map(|beats| {
                let member = NodeId(beats.member.load(Relaxed));
                (member, beats.sent.load(Relaxed), beats.answered.load(Relaxed))
            })
            .collect(),
        round_trips: counters.round_trips.read(),
        events: from_fn(|i| counters.events[i].load(Relaxed)),
        steps: from_fn(|change| from_fn(|step| counters.steps[change][step].read())),
        refusals: counters.refusals.load(Relaxed),
        unacknowledged: counters.unacknowledged.load(Relaxed),
        certificate_end: (end != 0).then_some(end),
    }
}
