//! The crash recovery of a former leader, which must replay all local WAL unless that WAL is trimmed.
//!
//! A minimum recovery point of 0 in the control file records that duty, across any number of restarts. Until replay has reached the end of
//! the WAL, PostgreSQL admits no reader and does not count the data as consistent, and biha repairs nothing.
//!
//! Recovery is delayed until the fork is known, so that the WAL can be trimmed instead of rewound.
//! The startup process waits before the first record, while the controller runs as usual. If the WAL after the fork has not reached the
//! data files, the core is told so. The core orders the repair by its rules for a rewind, and the exiting postmaster trims the WAL.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use biha_core::{Lsn, Position, Replay, Timeline};

use super::messages::log;
use crate::board::{self, Status};
use crate::files::pause_point;
use crate::files::{fault, referee};
use crate::pg::control::{self, ControlFile, State};
use crate::pg::intercept::redo;
use crate::settings::guc;
use crate::wal::tail::{self, Tail};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The longest wait for the leader's history, which is known only after its promotion.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for the core's order, before which the agent reads all WAL since the last checkpoint.
const ORDER_TIMEOUT: Duration = Duration::from_secs(60);

/// What the postmaster, the startup process and the controller know of the crash recovery. All zeros means that there is none.
#[derive(Default)]
#[repr(C)]
pub struct CrashRecovery {
    /// The timeline on which this server was a primary when it crashed.
    timeline: AtomicU32,
    /// No record has been replayed, and the startup process waits.
    is_held: AtomicBool,
    /// The WAL can be trimmed at this LSN for as long as recovery is held.
    trimmable_at: AtomicU64,
}

impl CrashRecovery {
    /// To be called whenever shared memory is made, because the startup process overwrites the state in the control file. The control
    /// file of a directory with `backup_label` is another server's.
    pub fn note_start(&self, backup_label: &Path) {
        let crashed = control::read()
            .filter(|file| file.state == State::Primary && !backup_label.exists() && !referee::is_referee());
        // Until its first checkpoint, a primary keeps the minimum recovery point of its promotion. A standby would trust that point.
        if crashed.is_some() && !fault::is_injected("stale-recovery-point") {
            control::require_crash_recovery();
        }
        self.timeline.store(crashed.map_or(0, |file| file.timeline), SeqCst);
        self.is_held.store(false, SeqCst);
        self.trimmable_at.store(0, SeqCst);
    }

    /// What replay is doing while recovery is held.
    pub fn activity(&self) -> Option<Replay> {
        let is_trimmable = self.trimmable_at().is_some();
        self.is_held.load(SeqCst).then_some(if is_trimmable { Replay::Trimmable } else { Replay::Paused })
    }

    /// The fork at which the WAL can be trimmed, if recovery is still held.
    pub fn trimmable_at(&self) -> Option<Position> {
        let fork =
            Position { timeline: self.timeline.load(SeqCst), lsn: Lsn(self.trimmable_at.load(SeqCst)) };
        (self.is_held.load(SeqCst) && fork.lsn > Lsn(0)).then_some(fork)
    }

    /// The timeline on which this server crashed as a primary just before this start.
    pub fn crashed_timeline(&self) -> Option<Timeline> {
        Some(self.timeline.load(SeqCst)).filter(|timeline| *timeline != 0)
    }

    /// Runs in the startup process before the first record. It does not return if the server restarts to trim the WAL.
    pub fn hold(&self, is_stopping: fn() -> bool) {
        if self.timeline.load(SeqCst) == 0 {
            return;
        }
        let Some(control) = control::read() else { return };
        self.is_held.store(true, SeqCst);
        if let Some(fork) = await_fork(&control) {
            match tail::examine(&control, fork, redo::handle_signals) {
                Ok(Tail::Empty) => {}
                Ok(Tail::Unwritten) => self.await_order(&control, fork, is_stopping),
                Err(reason) => log(&format!("cannot trim the WAL after {fork}: {reason}"), None),
            }
        }
        self.is_held.store(false, SeqCst);
        pause_point::reach("recovery-released");
    }

    fn await_order(&self, control: &ControlFile, fork: Position, is_stopping: fn() -> bool) {
        pause_point::reach("recovery-trimmable");
        self.trimmable_at.store(fork.lsn.0, SeqCst);
        board::latches().wake_controller();
        let since = Instant::now();
        let is_expected = |status: Status| hears_leader(&status) && find_fork(control, &status) == Some(fork);
        while is_stopping() || since.elapsed() < ORDER_TIMEOUT && status_if_wanted().is_some_and(is_expected)
        {
            redo::pause(POLL_INTERVAL);
        }
    }
}

/// Waits for the history of a leader, and returns where that history leaves this server's timeline.
fn await_fork(control: &ControlFile) -> Option<Position> {
    let since = Instant::now();
    loop {
        let status = status_if_wanted()?;
        if !status.leader_history.is_empty() {
            return find_fork(control, &status);
        }
        // Without a leader this node may be needed, so recovery must begin well before an election does.
        let timeout = Duration::from_millis(status.config.settings.election_timeout() / 2);
        if since.elapsed() >= HISTORY_TIMEOUT || since.elapsed() >= timeout && !hears_leader(&status) {
            return None;
        }
        redo::pause(POLL_INTERVAL);
    }
}

/// The status, unless it or a setting rules out that the WAL is trimmed.
fn status_if_wanted() -> Option<Status> {
    board::status().filter(|status| {
        let mut others = status.config.members.iter().filter(|(id, _)| **id != status.node);
        guc::AUTOWALTRIM.get()
            && guc::AUTOREWIND.get()
            && !status.config.settings.service_mode
            && status.error.is_none()
            && others.any(|(_, member)| member.is_electable())
    })
}

fn hears_leader(status: &Status) -> bool {
    status.leader != Some(status.node) && status.is_leader_online()
}

fn find_fork(control: &ControlFile, status: &Status) -> Option<Position> {
    status.fork_before(Position { timeline: control.timeline, lsn: Lsn(u64::MAX) })
}
