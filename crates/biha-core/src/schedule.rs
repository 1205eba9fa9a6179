//! Switchovers and restarts that are scheduled for a later time, and how far they have come.
//!
//! The schedule is part of the replicated configuration, so each leader knows what its predecessor has begun. The core has no wall clock.
//! It only stores the schedule, which a worker on the leader carries out.

use std::fmt::{self, Display, Formatter};

use serde::{Deserialize, Serialize};

use crate::{ConfigVersion, NodeId};

/// A time by a wall clock, in microseconds since 1970-01-01 UTC.
pub type WallTime = i64;

/// A job ends if it cannot begin within this many minutes of its time, or makes no progress for as long. Otherwise a cluster that was
/// down, or a clock that has jumped, would interrupt the clients when nobody expects it.
pub const GRACE_MINUTES: u64 = 5;

/// The kind of a job. At most one of each kind is scheduled. Of two jobs with the same time the restart comes first, so that the
/// switchover determines the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Operation {
    /// See [`Task::Restart`].
    Restart,
    /// See [`Task::Switchover`].
    Switchover,
}

impl Operation {
    /// The name users write.
    pub fn name(self) -> &'static str {
        match self {
            Operation::Restart => "restart",
            Operation::Switchover => "switchover",
        }
    }

    /// The operation of this name.
    pub fn named(name: &str) -> Option<Operation> {
        [Operation::Restart, Operation::Switchover].into_iter().find(|operation| operation.name() == name)
    }
}

/// What a job is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Task {
    /// Restart servers one at a time, the leader last and by a switchover.
    Restart {
        /// Only those on which a setting waits for a restart.
        if_pending: bool,
        /// Only this one.
        node: Option<NodeId>,
    },
    /// Make another node the leader.
    Switchover {
        /// The new leader; `None` is the follower that is ready soonest.
        to: Option<NodeId>,
    },
}

impl Task {
    /// Its kind.
    pub fn operation(self) -> Operation {
        match self {
            Task::Restart { .. } => Operation::Restart,
            Task::Switchover { .. } => Operation::Switchover,
        }
    }

    /// The node that the operator has named.
    pub fn node(self) -> Option<NodeId> {
        match self {
            Task::Restart { node, .. } | Task::Switchover { to: node } => node,
        }
    }
}

impl Display for Task {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Task::Switchover { to: None } => write!(f, "a switchover"),
            Task::Switchover { to: Some(id) } => write!(f, "a switchover to node {id}"),
            Task::Restart { if_pending, node } => {
                let condition = if *if_pending { " for pending settings" } else { "" };
                match node {
                    None => write!(f, "a rolling restart{condition}"),
                    Some(id) => write!(f, "a restart of node {id}{condition}"),
                }
            }
        }
    }
}

/// The restart of one server. It is recorded before it is attempted, so that it happens at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct JobStep {
    /// The node that restarts.
    pub node: NodeId,
    /// When its server was started before this step. Any other start time proves the restart.
    pub server_start: WallTime,
    /// The target of the switchover by which a leader restarts.
    pub successor: Option<NodeId>,
}

/// How far a job has come.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct JobProgress {
    /// When a leader recorded this.
    pub since: WallTime,
    /// The nodes that a restart has not finished with.
    pub remaining: Vec<NodeId>,
    /// The step in progress.
    pub step: Option<JobStep>,
}

/// A task with its time.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Job {
    /// When it is to begin, by the leader's clock.
    pub at: WallTime,
    /// What it is to do.
    pub task: Task,
    /// `None` until it has begun.
    pub progress: Option<JobProgress>,
}

impl Job {
    /// Must the leader attend to it?
    pub fn is_due(&self, now: WallTime) -> bool {
        self.progress.is_some() || now >= self.at
    }

    /// Is it too late to begin or to continue?
    pub fn is_overdue(&self, now: WallTime) -> bool {
        const GRACE: u64 = GRACE_MINUTES * 60 * 1_000_000;
        match &self.progress {
            // A clock that is set back must not prolong the wait.
            Some(progress) => now.abs_diff(progress.since) > GRACE,
            None => now > self.at && now.abs_diff(self.at) > GRACE,
        }
    }

    /// The step in progress.
    pub fn step(&self) -> Option<JobStep> {
        self.progress.as_ref()?.step
    }
}

/// The jobs that have not ended. An ended job leaves no trace here, so that a cluster can return to a release without schedules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Schedule(Vec<Job>);

impl Schedule {
    /// The jobs in the order of their times.
    pub fn jobs(&self) -> &[Job] {
        &self.0
    }

    /// The job of this kind.
    pub fn job(&self, operation: Operation) -> Option<&Job> {
        self.0.iter().find(|job| job.task.operation() == operation)
    }

    /// Replaces the job of this kind, or removes it.
    pub(crate) fn put(&mut self, operation: Operation, job: Option<Job>) {
        self.0.retain(|known| known.task.operation() != operation);
        self.0.extend(job);
        self.0.sort_by_key(|job| (job.at, job.task.operation()));
    }
}

/// One change of the [`Schedule`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ScheduleEdit {
    /// Adds a job. The result is [`Failed`](crate::CommandError::Failed) if a different one of its kind is scheduled.
    Add(WallTime, Task),
    /// Removes a job. The result is [`Failed`](crate::CommandError::Failed) if there is none.
    Cancel(Operation),
    /// Records a job's progress, or its end.
    Advance {
        /// The job.
        operation: Operation,
        /// The configuration on which the worker's decision rests. If there is a newer one, the result is
        /// [`Busy`](crate::CommandError::Busy): the job may have been canceled, or service mode may be on.
        based_on: ConfigVersion,
        /// `None` ends the job.
        progress: Option<JobProgress>,
    },
    /// As [`ScheduleEdit::Add`], for a switchover that is skipped unless this node leads at that time.
    AddSwitchoverFrom(WallTime, Task, NodeId),
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: WallTime = 60_000_000;

    #[test]
    fn a_job_runs_only_within_the_grace_period() {
        let mut job = Job { at: 100 * MINUTE, task: Task::Switchover { to: None }, progress: None };
        let state = |job: &Job, minute| (job.is_due(minute * MINUTE), job.is_overdue(minute * MINUTE));
        let waiting = [0, 99, 100, 105, 106].map(|minute| state(&job, minute));
        assert_eq!(waiting, [(false, false), (false, false), (true, false), (true, false), (true, true)]);
        job.progress = Some(JobProgress { since: 200 * MINUTE, remaining: Vec::new(), step: None });
        let running = [0, 199, 205, 206].map(|minute| state(&job, minute));
        assert_eq!(running, [(true, true), (true, false), (true, false), (true, true)]);
    }
}
