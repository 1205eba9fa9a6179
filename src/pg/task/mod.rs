//! The work that biha does in background workers which start and end while the server runs.
//!
//! [`Task`] is the table of that work, a [`Launcher`] starts the workers of one task, and `biha_task_main` in `lib.rs` is the entry point
//! of all of them. The policy is the same for every task:
//!
//! - **Timeout.** A worker's statements are canceled after the task's [`timeout`](Task::timeout).
//! - **Retries.** A task that has found no free worker is tried again in its caller's next round. A task that must be repeated waits
//!   for a pause that doubles within the task's bounds ([`Launcher::back_off`]).
//! - **No free worker.** [Necessary](Urgency::Necessary) work first gets the worker of the checks. If it still waits, that is logged once
//!   and reported as a problem ([`shortage`]).

pub mod shortage;
mod table;

use std::time::{Duration, Instant};

use pgrx::bgworkers::{BackgroundWorkerStatus, BgWorkerStartTime, DynamicBackgroundWorker};
use pgrx::pg_sys;

pub use self::table::Task;
use crate::pg::processes::worker;

const ENTRY_POINT: &str = "biha_task_main";

/// What happens if no worker is free (`max_worker_processes`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// The failure counts as a [`shortage`].
    Necessary,
    /// The work can wait until parallel queries have ended, or its caller reports the failure.
    Optional,
}

/// Runs the workers of one task, one at a time.
pub struct Launcher {
    task: Task,
    worker: Option<DynamicBackgroundWorker>,
    /// The last pause, and when it ends.
    pause: Option<(Duration, Instant)>,
}

impl Launcher {
    pub const fn new(task: Task) -> Launcher {
        Launcher { task, worker: None, pause: None }
    }

    /// Starts a worker, and returns false if none is free. `argument` has at most 127 bytes, and is passed to the task's main function.
    pub fn start(&mut self, urgency: Urgency, argument: &str) -> bool {
        let definition = self.task.definition();
        let mut builder = worker::builder(definition.process_name, ENTRY_POINT)
            .set_argument(Some(pg_sys::Datum::from(self.task as usize)))
            .set_extra(argument)
            .set_restart_time(None);
        if definition.needs_session {
            builder = builder.enable_spi_access().set_start_time(BgWorkerStartTime::ConsistentState);
        }
        self.worker = builder.load_dynamic().ok();
        if self.worker.is_some() {
            shortage::note_start(self.task);
        } else if urgency == Urgency::Necessary {
            shortage::note_failure(self.task);
        }
        self.worker.is_some()
    }

    /// Whether the last attempt has started a worker, which may have ended since.
    pub fn has_worker(&self) -> bool {
        self.worker.is_some()
    }

    /// Whether the worker is running or waits to be started by the postmaster.
    pub fn is_running(&self) -> bool {
        let state = self.worker.as_ref().map(DynamicBackgroundWorker::pid);
        matches!(state, Some(Ok(_) | Err(BackgroundWorkerStatus::NotYetStarted)))
    }

    /// The process ID of the running worker.
    pub fn pid(&self) -> Option<i32> {
        self.worker.as_ref()?.pid().ok()
    }

    /// Returns true once for each worker that has ended.
    pub fn take_ended(&mut self) -> bool {
        !self.is_running() && self.worker.take().is_some()
    }

    /// Stops watching a worker that has delivered its result.
    pub fn forget_worker(&mut self) {
        self.worker = None;
    }

    /// Begins a pause that is twice as long as the last pause, within the task's bounds.
    pub fn back_off(&mut self) {
        let bounds = self.task.definition().pause;
        let last = self.pause.map_or(Duration::ZERO, |(length, _)| length);
        let length = (2 * last).clamp(*bounds.start(), *bounds.end());
        self.pause = Some((length, Instant::now() + length));
    }

    /// Ends the pause. The next pause is the shortest again.
    pub fn reset_pause(&mut self) {
        self.pause = None;
    }

    pub fn is_paused(&self) -> bool {
        self.pause.is_some_and(|(_, end)| Instant::now() < end)
    }
}
