//! Latches of the processes that biha wakes.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering::SeqCst};

use pgrx::{PGRXSharedMemory, PgAtomic, pg_shmem_init};

use crate::pg::process;

/// Addresses of latches in PostgreSQL's shared memory, the same in every process; 0 if there is none. A latch that
/// belongs to another process by now may be set without harm, so atomics are enough.
#[derive(Default)]
pub struct Latches {
    /// Latch of the controller.
    pub controller: AtomicUsize,
    /// Latch of the agent.
    pub agent: AtomicUsize,
    /// Latch of the web worker.
    pub web: AtomicUsize,
    /// Latch of the worker that runs `biha.event_command`.
    pub events: AtomicUsize,
    /// This leader has made its checkpoint, and hands over in a moment. Until then poolers need not hold back their clients.
    pub handover_is_near: AtomicBool,
    /// `biha.event_command` has been told that this leader begins to hand over.
    pub handover_told: AtomicBool,
    /// Latch of the session whose command was answered last. A restart that would end this session first lets it pass
    /// the answer on to its client.
    pub answered_session: AtomicUsize,
    /// Process ID of that session, because a latch outlives the process that uses it.
    pub answered_pid: AtomicI32,
}

// SAFETY: there are only atomics. The addresses are those of shared memory, which is mapped at the same place
// everywhere.
unsafe impl PGRXSharedMemory for Latches {}

// SAFETY: no other library uses this name.
static LATCHES: PgAtomic<Latches> = unsafe { PgAtomic::new(c"biha latches") };

impl Latches {
    /// Wakes the controller, if there is one.
    pub fn wake_controller(&self) {
        process::set_latch(self.controller.load(SeqCst));
    }

    /// Wakes the agent, if there is one.
    pub fn wake_agent(&self) {
        process::set_latch(self.agent.load(SeqCst));
    }

    /// Tells the web worker, if there is one, that something has changed.
    pub fn wake_web(&self) {
        process::set_latch(self.web.load(SeqCst));
    }

    /// Tells the worker that runs `biha.event_command`, if there is one, that something has changed.
    pub fn wake_events(&self) {
        process::set_latch(self.events.load(SeqCst));
    }
}

/// Latches of the processes that biha wakes.
pub fn latches() -> &'static Latches {
    LATCHES.get()
}

pub(super) fn register() {
    pg_shmem_init!(LATCHES);
}
