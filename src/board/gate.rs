//! Whether this node may confirm commits.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering::SeqCst};

use biha_core::Millis;
use pgrx::{PGRXSharedMemory, PgAtomic, pg_shmem_init};

use crate::pg::clock;
use crate::pg::processes::mutex::RobustMutex;
use crate::pg::processes::postmaster;

/// What a session must know to confirm a commit. The controller writes it and every session reads it at each commit:
/// these are atomics because a lock would make all commits of the server wait for each other.
#[derive(Default)]
pub struct CommitGate {
    /// Commits may be confirmed until this CLOCK_BOOTTIME millisecond: the end of the lease. 0 if there is no lease.
    pub open_until: AtomicU64,
    /// The controller's incarnation; 0 while no controller runs.
    pub incarnation: AtomicU64,
    /// This node's term, for messages.
    pub term: AtomicU32,
    /// The leader that this node knows, for messages; 0 if it knows none.
    pub leader: AtomicU32,
    /// This node leads its term and its lease is valid or may still be renewed: a commit that finds the lease expired
    /// waits for the renewal.
    pub lease_renewable: AtomicBool,
    /// The election timeout in ms, which is also the longest time that such a commit waits.
    pub election_timeout: AtomicU32,
    /// Standbys that must have flushed a commit before it is acknowledged; 0 if commits are asynchronous, or if
    /// PostgreSQL alone sees to that.
    pub sync_standbys: AtomicU32,
    /// Commits wait for copies at other sites. [`super::site_rule()`] says for which.
    pub awaits_sites: AtomicBool,
    /// Commits must be within `max_loss` of the standbys. [`super::max_loss::rule()`] says of which.
    pub bounds_loss: AtomicBool,
    /// See [`biha_core::Allowance::end`].
    pub allowed_end: AtomicU64,
    /// See [`biha_core::Allowance::until`].
    pub allowed_until: AtomicU64,
    /// The bytes of WAL per second to which `max_replay_lag` limits all writers together; 0 if they are not limited.
    pub write_rate: AtomicU64,
    /// While writers are limited: the position up to which a follower that could lead has replayed the WAL.
    pub replayed: AtomicU64,
    /// See [`biha_core::Node::leads_until`].
    pub leads_until: AtomicU64,
    /// See [`biha_core::Node::has_doubtful_rows`].
    pub has_doubtful_rows: AtomicBool,
    /// Until when logins wait for the next leader (CLOCK_BOOTTIME ms).
    pub logins_wait_until: AtomicU64,
    /// Until when the processes of ended sessions delay their exit (CLOCK_BOOTTIME ms); 0 before a seal or the postmaster's death.
    pub exits_delayed_until: AtomicU64,
    /// Every commit must be synchronous, whatever the session's `synchronous_commit` says.
    pub lossless_required: AtomicBool,
    /// Process ID of the controller, which may end a session's wait for standbys; 0 if there is none.
    pub controller_pid: AtomicI32,
    /// Process ID of the agent, which may disconnect the client of a session that waits for standbys; 0 before its first start.
    pub agent_pid: AtomicI32,
    /// Locked by the controller for as long as it lives. If it is killed it cannot close the gate itself, but the
    /// kernel marks the mutex.
    pub controller_alive: RobustMutex,
}

impl CommitGate {
    /// Whether the lease is valid for another `reserve` ms.
    #[inline]
    pub fn has_lease(&self, reserve: Millis) -> bool {
        self.open_until.load(SeqCst) > clock::boottime() + reserve
    }

    /// Whether this node's rows are current, because no other node can acknowledge a commit now.
    #[inline]
    pub fn leads(&self) -> bool {
        self.leads_until.load(SeqCst) > clock::boottime() && self.controller_alive.is_held()
    }

    /// Whether the gate is open, unless the controller has died. This is enough before a statement: its commit also checks
    /// whether the controller lives, which is the expensive part.
    #[inline]
    pub fn seems_open(&self) -> bool {
        self.incarnation.load(SeqCst) != 0 && self.has_lease(0)
    }

    /// Whether a commit would be confirmed at this moment. May be called in any thread of a child of the postmaster, because
    /// it calls no function of PostgreSQL.
    pub fn is_open(&self) -> bool {
        let parent = i32::try_from(std::os::unix::process::parent_id());
        self.seems_open() && self.controller_alive.is_held() && parent == Ok(postmaster::pid())
    }

    /// How long commits would still be confirmed if no more heartbeats were acknowledged, in ms; 0 if the gate is
    /// shut. May be called wherever [`CommitGate::is_open`] may be.
    pub fn lease_remaining(&self) -> Millis {
        // The clock is read last: with an older reading the result would reach beyond the end of the lease.
        let end = self.open_until.load(SeqCst);
        if self.is_open() { end.saturating_sub(clock::boottime()) } else { 0 }
    }
}

// SAFETY: there are only atomics and a process-shared mutex, and no pointer into one process's memory.
unsafe impl PGRXSharedMemory for CommitGate {}

// SAFETY: no other library uses this name.
static GATE: PgAtomic<CommitGate> = unsafe { PgAtomic::new(c"biha gate") };

/// Whether this node may confirm commits.
pub fn gate() -> &'static CommitGate {
    GATE.get()
}

pub(super) fn register() {
    pg_shmem_init!(GATE);
}
