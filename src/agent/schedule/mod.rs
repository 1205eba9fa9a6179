//! Carries out the [schedule](biha_core::Schedule). While a job is due, the leader's agent keeps a [`worker`] running.
//!
//! The worker acts as an operator does: it gives commands to the controller, which checks them as usual, and calls `biha.restart()` on
//! the followers. It records each step in the configuration first, so the next leader continues the job and repeats no step.

mod followers;
mod next;
mod restart;
mod servers;
mod switchover;
mod worker;

use std::mem;

use pgrx::bgworkers::DynamicBackgroundWorker;
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::{PgLogLevel, PgSqlErrorCode};

use crate::board::{self, Status};
use crate::pg::worker::is_active;
use crate::pg::{self, clock};

/// Starts the worker when a job is due, one at a time.
#[derive(Default)]
pub struct Launcher {
    worker: Option<DynamicBackgroundWorker>,
    /// The last attempt has found no free worker, and has warned of that.
    has_warned: bool,
}

impl Launcher {
    /// To be called by the agent, again and again.
    pub fn maintain(&mut self, status: &Status) {
        let is_due = status.config.settings.schedule.jobs().iter().any(|job| job.is_due(clock::wall()));
        if !is_due || !may_act(status) || self.worker.as_ref().is_some_and(is_active) {
            return;
        }
        self.worker = pg::worker::start_watched("biha schedule", "biha_schedule_main");
        if !mem::replace(&mut self.has_warned, self.worker.is_none()) && self.worker.is_none() {
            ErrorReport::new(
                PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
                "a scheduled operation is waiting: there is no free background worker",
                "biha",
            )
            .set_hint("Raise max_worker_processes, and restart this node.")
            .report(PgLogLevel::WARNING);
        }
    }
}

/// Does this node lead and accept writes, with no switchover under way?
fn may_act(status: &Status) -> bool {
    status.leader == Some(status.node) && !status.handover_has_begun && board::gate().is_open()
}
