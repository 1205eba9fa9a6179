//! The decisions of a scheduled restart.

use biha_core::{JobProgress, JobStep, NodeId};

use super::followers::{Goal, is_well, require_well};
use super::next::{Decision, JobError, Next};
use super::{servers, switchover};
use crate::board::{self, Status};

/// A scheduled restart, as this leader sees it now.
pub struct Restart<'a> {
    pub status: &'a Status,
    /// The only node to restart; `None` in a rolling restart.
    pub node: Option<NodeId>,
}

impl Restart<'_> {
    /// The members to which the restart applies.
    fn scope(&self) -> Vec<NodeId> {
        self.node.map_or_else(|| self.status.config.members.keys().copied().collect(), |id| vec![id])
    }

    /// Chooses the servers, and checks all of them before the first is restarted.
    pub fn begin(&self, if_pending: bool) -> Decision {
        self.require_all_well()?;
        let mut remaining = Vec::new();
        for id in self.scope() {
            if !if_pending || servers::has_pending_settings(id)? {
                remaining.push(id);
            }
        }
        if remaining.is_empty() {
            return Err(JobError::Final("no setting waits for a restart".to_owned()));
        }
        remaining.iter().try_for_each(|id| self.require_writes_without(*id))?;
        remaining.iter().try_for_each(|id| servers::check_start(*id))?;
        Ok(Next::Record { remaining, step: None, event: Some("the scheduled restart begins".to_owned()) })
    }

    /// Continues a restart that has begun. `goal` is kept for as long as the progress stays the same.
    pub fn proceed(&self, progress: &JobProgress, goal: &mut Option<Goal>) -> Decision {
        match progress.step {
            None => self.next_step(&progress.remaining),
            Some(step) => self.pursue(step, &progress.remaining, goal),
        }
    }

    /// The leader comes last, whoever that is by now, because a standby needs at least its leader's `max_connections` and the like.
    fn next_step(&self, remaining: &[NodeId]) -> Decision {
        let status = self.status;
        let members = remaining.iter().copied().filter(|id| status.config.members.contains_key(id));
        let Some(id) = members.min_by_key(|id| (*id == status.node, *id)) else {
            self.node.map_or(Ok(()), |id| require_well(status, id))?;
            return Ok(Next::Done("the servers were restarted".to_owned()));
        };
        self.require_safe(id)?;
        let (step, event) = if id == status.node {
            let target = switchover::ready_soonest(status)?;
            let event = format!("the scheduled restart restarts node {id} by a switchover to node {target}");
            (switchover::step_to(status, target), event)
        } else {
            let step = JobStep { node: id, server_start: servers::start_time(id)?, successor: None };
            (step, format!("the scheduled restart restarts node {id}"))
        };
        Ok(Next::Record { remaining: remaining.to_vec(), step: Some(step), event: Some(event) })
    }

    /// Restarts the step's follower unless that has happened, and waits until its node has caught up.
    fn pursue(&self, step: JobStep, remaining: &[NodeId], goal: &mut Option<Goal>) -> Decision {
        let (status, id) = (self.status, step.node);
        let record = |remaining| Ok(Next::Record { remaining, step: None, event: None });
        require_well(status, id)?;
        if goal.is_none() && servers::start_time(id)? == step.server_start {
            match (id == status.node, step.successor) {
                (true, Some(_)) => return Err(JobError::Final("its switchover was interrupted".to_owned())),
                // The follower was elected before it was restarted.
                (true, None) => return record(remaining.to_vec()),
                // The former leader restarts as part of the switchover.
                (false, Some(_)) => {}
                (false, None) => self.restart_follower(step)?,
            }
            return Err(JobError::Temporary(format!("node {id} has not restarted")));
        }
        if !goal.get_or_insert_with(|| Goal::now(status)).is_reached_by(status, id) {
            return Err(JobError::Temporary(format!("node {id} has not caught up with the leader")));
        }
        servers::check_service(id)?;
        record(remaining.iter().copied().filter(|other| *other != id).collect())
    }

    fn restart_follower(&self, step: JobStep) -> Result<(), JobError> {
        // The last query may have taken long, so the checks use the newest status. A new configuration needs a new decision.
        let is_same = |now: &Status| now.config.version == self.status.config.version;
        let Some(status) = &board::status().filter(is_same) else { return Ok(()) };
        Restart { status, node: self.node }.require_safe(step.node)?;
        // An error may only mean that the shutdown has ended the session. A trial start tells a refusal from that.
        servers::restart(step, self.status.term)
            .or_else(|error| servers::check_start(step.node).and(Err(error)))
    }

    /// May this server be restarted now?
    fn require_safe(&self, id: NodeId) -> Result<(), JobError> {
        if self.status.config.settings.service_mode {
            return Err(JobError::Final("service mode is on".to_owned()));
        }
        self.require_all_well()?;
        self.require_writes_without(id)
    }

    fn require_all_well(&self) -> Result<(), JobError> {
        self.scope().into_iter().try_for_each(|id| require_well(self.status, id))
    }

    /// The leader's restart is a switchover, which interrupts writes in any case.
    fn require_writes_without(&self, id: NodeId) -> Result<(), JobError> {
        let status = self.status;
        let pause = status.config.pause_without(id, status.node, |other| is_well(status, other));
        pause.filter(|_| id != status.node).map_or(Ok(()), |pause| Err(JobError::Temporary(pause)))
    }
}
