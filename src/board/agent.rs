//! Single values that the agent, the controller and PostgreSQL's startup process tell each other.

use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering};

use biha_core::{Lsn, Position};
use pgrx::{PGRXSharedMemory, PgAtomic, pg_guard, pg_shmem_init};

use crate::pg::intercept::{receiver_view, server_tls};
use crate::pg::processes::postmaster;
use crate::pg::{compat, process, recovery, settings};

/// What the agent tells others, and what it is told. No two of these values have to agree exactly, so atomics are enough.
/// An assign hook of the startup process, which must not wait for a lock, writes some of them.
#[derive(Default)]
pub struct AgentWords {
    /// Value of `biha.receiver_epoch` that the agent wrote last into `server.conf`, together with the WAL receiver's
    /// settings.
    pub receiver_epoch_written: AtomicI32,
    /// Value of `biha.receiver_epoch` that the startup process, which starts the WAL receiver, has read last.
    pub receiver_epoch_seen: AtomicI32,
    /// Process ID of the startup process; 0 until it has read its settings again.
    pub startup_pid: AtomicI32,
    /// The startup process ignores the WAL receiver. See [`receiver_view`].
    pub is_startup_detached: AtomicBool,
    /// The recovery target timeline of the startup process at its last reload.
    pub recovery_target: AtomicU32,
    /// From its next reload on, the startup process is to ignore `recovery_min_apply_delay`.
    pub suspends_apply_delay: AtomicBool,
    /// Where the oldest WAL in pg_wal begins, while the server is out of recovery; 0 if that is not known.
    pub oldest_wal: AtomicU64,
    /// The next database for `biha.autoanalyze`, which a worker has found; 0 if there is none.
    pub next_database: AtomicU32,
    /// Such a worker has skipped a locked table.
    pub has_skipped_tables: AtomicBool,
    /// The start of the last segment that `restore_command` has delivered ahead of replay, or 0.
    pub restored: AtomicU64,
    /// How many bytes of WAL this node has written or received a second, lately.
    pub wal_rate: AtomicU64,
    /// The newest timeline of which the archive has a history file, as far as this node has asked; 0 if it has none.
    pub archived_timeline: AtomicU32,
    /// A session has left a request in [`crate::files::paths::ARCHIVE_TAKEOVER`].
    pub has_archived_wal: AtomicBool,
    /// On a follower: the consumers of the leader's replication slots could not continue here.
    pub lacks_slots: AtomicBool,
    /// On a leader: such a slot was just created or dropped.
    pub has_new_slot_list: AtomicBool,
    /// On a follower: one more than the oldest full transaction ID whose catalog rows the copies of logical slots need. It is 1 if they
    /// need none, and 0 if that is not known yet.
    pub needed_catalog_rows: AtomicU64,
    /// On a leader: a replication slot of a consumer outside of the cluster is in use.
    pub has_consumers: AtomicBool,
    /// The number of WAL senders whose clients are not members.
    pub consumer_connections: AtomicU32,
    /// This server has refused a member, as pg_hba.conf has no line for it.
    pub refused_by_hba: AtomicBool,
    /// The controller says that no other member could lead if this node ended now.
    pub nobody_else_can_lead: AtomicBool,
    /// Where the WAL in the copy ends that [`crate::wal::repeated_segment::prepare`] has made.
    pub prepared_segment: SharedPosition,
    /// On a referee that receives WAL: where that WAL ends, once it is known.
    pub received: SharedPosition,
    /// On such a referee: is WAL being received?
    pub is_receiving: AtomicBool,
    /// On such a referee: it has removed WAL that no data node but the leader has.
    pub has_removed_only_copy: AtomicBool,
}

/// An optional position. The LSN is stored before the timeline, so a reader never gets a position on a new timeline that was not reached.
#[derive(Default)]
pub struct SharedPosition {
    timeline: AtomicU32,
    lsn: AtomicU64,
}

impl SharedPosition {
    /// Returns the position.
    pub fn get(&self) -> Option<Position> {
        self.on(self.timeline.load(Ordering::SeqCst))
    }

    /// Returns the position, and leaves none.
    pub fn take(&self) -> Option<Position> {
        self.on(self.timeline.swap(0, Ordering::SeqCst))
    }

    /// Replaces the position.
    pub fn set(&self, position: Position) {
        self.lsn.store(position.lsn.0, Ordering::SeqCst);
        self.timeline.store(position.timeline, Ordering::SeqCst);
    }

    fn on(&self, timeline: u32) -> Option<Position> {
        (timeline != 0).then(|| Position { timeline, lsn: Lsn(self.lsn.load(Ordering::SeqCst)) })
    }
}

// SAFETY: there are only atomics.
unsafe impl PGRXSharedMemory for AgentWords {}

// SAFETY: no other library uses this name.
static AGENT: PgAtomic<AgentWords> = unsafe { PgAtomic::new(c"biha agent") };

/// The values that the agent and other processes tell each other.
pub fn agent() -> &'static AgentWords {
    AGENT.get()
}

pub(super) fn register() {
    pg_shmem_init!(AGENT);
}

/// Assign hook of `biha.receiver_epoch`. That the startup process runs it proves that this process has read the WAL
/// receiver's settings that were written with this value, and will not start a receiver with older ones.
#[pg_guard]
pub unsafe extern "C-unwind" fn receiver_epoch_assigned(value: i32, _extra: *mut c_void) {
    // Every reload assigns this parameter, and PostgreSQL has no other hook there.
    server_tls::apply();
    if super::exists() && process::is_startup() {
        // `server.conf` cannot do this, because ALTER SYSTEM takes precedence over that file.
        let delay = agent().suspends_apply_delay.load(Ordering::SeqCst).then_some(c"0");
        settings::set_for_process(c"recovery_min_apply_delay", delay);
        if compat::HAS_WAL_SUMMARIZER {
            // This process reads the setting only to wait for the summarizer at a promotion, and exits if that wait fails.
            settings::set_for_process(c"summarize_wal", Some(c"off"));
        }
        agent().recovery_target.store(recovery::target_timeline(), Ordering::SeqCst);
        agent().is_startup_detached.store(receiver_view::update(), Ordering::SeqCst);
        agent().receiver_epoch_seen.store(value, Ordering::SeqCst);
        agent().startup_pid.store(postmaster::my_pid(), Ordering::SeqCst);
    }
}
