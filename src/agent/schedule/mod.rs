//! Carries out the [schedule](biha_core::Schedule). While a job is due, the leader's agent keeps a [`worker`] running.
//!
//! The worker acts as an operator does: it gives commands to the controller, which checks them as usual, and calls `biha.restart()` on
//! the followers. It records each step in the configuration first, so the next leader continues the job and repeats no step.

mod followers;
mod next;
mod restart;
mod servers;
mod switchover;
pub mod worker;

use crate::board::{self, Status};
use crate::pg::clock;
use crate::pg::task::{Launcher, Urgency};

/// Starts the worker when a job is due. To be called by the agent, again and again.
pub fn maintain(launcher: &mut Launcher, status: &Status) {
    let is_due = status.config.settings.schedule.jobs().iter().any(|job| job.is_due(clock::wall()));
    if is_due && may_act(status) && !launcher.is_running() {
        launcher.start(Urgency::Necessary, "");
    }
}

/// Does this node lead and accept writes, with no switchover under way?
fn may_act(status: &Status) -> bool {
    status.leader == Some(status.node) && !status.handover_has_begun && board::gate().is_open()
}
