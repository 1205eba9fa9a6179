//! The background worker "biha schedule". It runs on the leader for as long as a job is due.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use biha_core::{
    Command, CommandError, CommandResult, Drain, GRACE_MINUTES, Job, JobProgress, NodeId, RequestId,
    ScheduleEdit, Task,
};
use pgrx::log;

use super::followers::Goal;
use super::next::{Decision, JobError, Next};
use super::restart::Restart;
use super::{may_act, switchover};
use crate::board::{self, Status, mailbox};
use crate::pg::clock;
use crate::pg::processes::{wait, worker};

/// The time in ms after which a switchover that began punctually is canceled.
const SWITCHOVER_BUDGET: u32 = GRACE_MINUTES as u32 * 60_000;
/// How often the worker checks what it waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the controller may take to answer. It answers every command but a switchover sooner.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// The most bytes in the text of an event, which must fit into the mailbox together with the numbers of all members.
const MAX_EVENT_LENGTH: usize = 400;

/// The worker's main function.
pub fn main() {
    worker::handle_signals();
    let mut runs: Vec<Run> = Vec::new();
    while !wait::stop_requested() {
        worker::reload_if_told();
        let Some(status) = board::status().filter(|status| status.leader == Some(status.node)) else {
            return;
        };
        let due = status.config.settings.schedule.jobs().iter().filter(|job| job.is_due(clock::wall()));
        let known = |job: &Job| runs.iter().find(|run| run.job == *job).cloned();
        runs = due.map(|job| known(job).unwrap_or_else(|| Run::new(job.clone()))).collect();
        if runs.is_empty() || may_act(&status) && runs.iter_mut().any(|run| run.advance(&status).is_break()) {
            return;
        }
        if !is_outdated(&status) {
            wait::latch(POLL_INTERVAL);
        }
    }
}

fn is_outdated(status: &Status) -> bool {
    board::status().is_some_and(|now| now.config.version != status.config.version)
}

/// A job, and what the worker has learned since the job last changed.
#[derive(Clone)]
struct Run {
    job: Job,
    /// What it last waited for.
    obstacle: Option<String>,
    /// Why it has ended, until that is recorded.
    failure: Option<String>,
    goal: Option<Goal>,
}

impl Run {
    fn new(job: Job) -> Run {
        Run { job, obstacle: None, failure: None, goal: None }
    }

    /// Takes the next step, if possible. Breaks if this server is being stopped for a switchover, which waits for this process to end.
    fn advance(&mut self, status: &Status) -> ControlFlow<()> {
        let name = self.job.task.operation().name();
        match self.decide(status) {
            // The queries may have taken long, and the clock may have jumped meanwhile.
            Ok(Next::Record { .. }) if self.job.is_overdue(clock::wall()) => {}
            Ok(Next::Record { remaining, step, event }) => {
                let progress = JobProgress { since: clock::wall(), remaining, step };
                if self.record(status, Some(progress.clone()), event) {
                    *self = Run::new(Job { progress: Some(progress), ..self.job.clone() });
                    if let Some(target) = step.and_then(|step| step.successor) {
                        match self.switch_over(status, target) {
                            Ok(()) | Err(CommandError::Unknown) => return ControlFlow::Break(()),
                            Err(error) => self.failure = Some(error.to_string()),
                        }
                    }
                }
            }
            Ok(Next::Done(result)) => {
                self.record(status, None, Some(format!("the scheduled {name} is done: {result}")));
            }
            Err(JobError::Final(reason)) => {
                let outcome = if self.job.progress.is_some() { "has failed" } else { "was skipped" };
                self.record(status, None, Some(format!("the scheduled {name} {outcome}: {reason}")));
                self.failure = Some(reason);
            }
            Err(JobError::Temporary(reason)) => {
                // The wait within a step is the usual course of things.
                if self.obstacle.as_ref() != Some(&reason) && self.job.step().is_none() {
                    log!("biha: the scheduled {name} waits: {reason}");
                }
                self.obstacle = Some(reason);
            }
        }
        ControlFlow::Continue(())
    }

    fn decide(&mut self, status: &Status) -> Decision {
        if let Some(reason) = &self.failure {
            return Err(JobError::Final(reason.clone()));
        }
        let successor = self.job.step().and_then(|step| step.successor);
        match (self.job.task, &self.job.progress, successor) {
            (Task::Switchover { .. }, _, Some(target)) => switchover::conclude(status, target),
            _ if self.job.is_overdue(clock::wall()) => Err(JobError::Final(self.lateness())),
            (Task::Restart { node, .. }, Some(progress), _) => {
                Restart { status, node }.proceed(progress, &mut self.goal)
            }
            (Task::Restart { if_pending, node }, None, _) => {
                may_begin(status).and_then(|()| Restart { status, node }.begin(if_pending))
            }
            (Task::Switchover { to }, _, None) => {
                may_begin(status).and_then(|()| switchover::begin(status, self.job.at, to))
            }
        }
    }

    /// Why a job ends that is overdue.
    fn lateness(&self) -> String {
        let what = match self.job.progress {
            Some(_) => format!("it made no progress for {GRACE_MINUTES} minutes"),
            None => format!(
                "it could not begin within {GRACE_MINUTES} minutes of {}",
                clock::format_utc(self.job.at, ' ')
            ),
        };
        let why = self.obstacle.as_deref().unwrap_or("no leader could attend to it, or the clock has jumped");
        format!("{what}: {why}")
    }

    /// Records the job's progress or its end. Returns whether a quorum has stored that.
    fn record(&self, status: &Status, progress: Option<JobProgress>, mut event: Option<String>) -> bool {
        if let Some(text) = &mut event {
            text.truncate(text.floor_char_boundary(MAX_EVENT_LENGTH));
        }
        let (operation, based_on) = (self.job.task.operation(), status.config.version);
        let edit = ScheduleEdit::Advance { operation, based_on, progress };
        let is_stored = ask(status, &Command::Schedule(Box::new(edit), event)).is_ok();
        if is_stored {
            // The controller answers before it publishes the new configuration.
            wait::until(ANSWER_TIMEOUT, || is_outdated(status) || has_ended(status));
        }
        is_stored
    }

    /// Hands over to the target. Only a busy controller is asked again, because another error may mean that an operator has canceled.
    fn switch_over(&self, status: &Status, target: NodeId) -> CommandResult {
        loop {
            if let Some(reason) = self.reason_to_call_off() {
                return Err(CommandError::Failed(reason));
            }
            let request =
                mailbox::submit(&Command::set_leader(target, Drain::default_within(SWITCHOVER_BUDGET)));
            match request.map_or(Err(CommandError::Busy), |request| self.await_switchover(status, request)) {
                Err(CommandError::Busy) => wait::latch(POLL_INTERVAL),
                result => return result,
            }
        }
    }

    fn await_switchover(&self, status: &Status, request: RequestId) -> CommandResult {
        if let Some(result) = await_answer(status, request, || self.reason_to_call_off().is_some()) {
            return result;
        }
        mailbox::withdraw(request);
        ask(status, &Command::CallOff(request)).or(Err(CommandError::Unknown))?;
        self.reason_to_call_off()
            .map_or(Err(CommandError::Unknown), |reason| Err(CommandError::Failed(reason)))
    }

    fn reason_to_call_off(&self) -> Option<String> {
        if board::status().is_some_and(|status| status.config.settings.service_mode) {
            return Some("service mode is on".to_owned());
        }
        let is_late = self.job.is_overdue(clock::wall());
        is_late.then(|| format!("the switchover was not ready within {GRACE_MINUTES} minutes"))
    }
}

/// May a job begin?
fn may_begin(status: &Status) -> Result<(), JobError> {
    let settings = &status.config.settings;
    if settings.service_mode {
        return Err(JobError::Final("service mode is on".to_owned()));
    }
    match settings.schedule.jobs().iter().find(|job| job.progress.is_some()) {
        Some(other) => Err(JobError::Temporary(format!("{} is in progress", other.task))),
        None => Ok(()),
    }
}

/// Is this worker to end, or has the controller ended that published this status?
fn has_ended(status: &Status) -> bool {
    wait::stop_requested() || board::gate().incarnation.load(SeqCst) != status.incarnation.0
}

fn ask(status: &Status, command: &Command) -> CommandResult {
    let request = mailbox::submit(command).ok_or(CommandError::Busy)?;
    let end = Instant::now() + ANSWER_TIMEOUT;
    await_answer(status, request, || Instant::now() >= end).unwrap_or_else(|| {
        mailbox::withdraw(request);
        Err(CommandError::Unknown)
    })
}

/// The controller's answer; `None` if it has not come before the wait was given up.
fn await_answer(status: &Status, request: RequestId, gives_up: impl Fn() -> bool) -> Option<CommandResult> {
    loop {
        let is_over = has_ended(status) || gives_up();
        let answer = mailbox::take_answer(request);
        if answer.is_some() || is_over {
            return answer;
        }
        wait::latch(POLL_INTERVAL);
    }
}
