//! Keeps this node's copy of the cluster parameters equal to the table `biha.parameter_versions`.
//!
//! The agent has no database connection, so it starts a [`worker`]: once after each start of the server, which covers rewinds,
//! re-clones and upgrades, and after each change. A change is announced by a logical decoding message, which followers see during
//! replay. A cluster without parameters therefore needs no polling.

pub mod proposal;
pub mod refusal;
mod restart_trial;
pub mod rule_trial;
pub mod table;
mod trial_lock;
pub mod value_trial;
mod withdrawal;
pub mod worker;

use std::ffi::CStr;
use std::path::Path;
use std::time::{Duration, Instant};

use biha_core::Diagnostic;
use pgrx::{PgXactCallbackEvent, register_xact_callback, warning};

use super::trial_start;
use crate::board::parameters::{self as board, ParameterWorkerEnd};
use crate::files::cluster_rules::{self, Update};
use crate::files::{cluster_conf, paths};
use crate::pg::intercept::redo::Message;
use crate::pg::recovery;
use crate::pg::task::{Launcher, Task, Urgency};
use crate::settings::parameters::{Parameters, Role};

/// The prefix of the message that announces a change. Its content is the ID of the top-level transaction.
const MESSAGE_PREFIX: &CStr = c"biha.parameters";
/// How much later a subtransaction's ID may be than that of its transaction. IDs that are 2^31 apart compare the other way round.
const MAX_SUBTRANSACTION_DISTANCE: u32 = 1 << 28;
/// How often a node compares its file with the table although no change was announced. Somebody may have edited either.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// How often a node repeats the trial start with parameters that it has refused.
const TRIAL_INTERVAL: Duration = Duration::from_secs(60);
/// How often a worker checks whether the transaction that changes the parameters has ended.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// To be called in the startup process for each message.
pub fn note_message(message: Message<'_>) {
    announced_by(message).into_iter().for_each(board::announce);
}

/// The transaction that a message announces. Anybody can write one, and an ID from the future would never end.
fn announced_by(message: Message<'_>) -> Option<u32> {
    if message.prefix != MESSAGE_PREFIX || message.transaction == 0 {
        return None;
    }
    let top: u32 = str::from_utf8(message.content).ok()?.parse().ok()?;
    (message.transaction.wrapping_sub(top) <= MAX_SUBTRANSACTION_DISTANCE).then_some(top)
}

/// Calls `action` when the current transaction ends, in whatever way. It must not raise an ERROR.
fn at_transaction_end(action: fn()) {
    for event in [PgXactCallbackEvent::Commit, PgXactCallbackEvent::Abort, PgXactCallbackEvent::Prepare] {
        register_xact_callback(event, action);
    }
}

fn own_role() -> Role {
    if recovery::in_progress() { Role::Follower } else { Role::Leader }
}

/// Fails with the reason if this server would not start with these parameters, in either role.
pub fn try_start(parameters: &Parameters) -> Result<(), Diagnostic> {
    let mut texts = Role::BOTH.map(|role| cluster_conf::text(0, &parameters.of(role))).to_vec();
    texts.dedup();
    let updates = cluster_rules::updates(parameters)?;
    let candidates = updates.iter().map(Update::candidate).collect::<Result<Vec<_>, _>>()?;
    let rules: Vec<_> =
        updates.iter().zip(&candidates).map(|(update, file)| (update.file, file.path())).collect();
    texts
        .iter()
        .try_for_each(|text| trial_start::check_with(&cluster_conf::whole_configuration(text)?, &rules))
}

/// Starts the worker when it is due, one at a time.
pub struct Scheduler {
    launcher: Launcher,
    /// When the next worker is to start; `None` if only an announcement starts one.
    due: Option<Instant>,
    /// The next worker only repeats a check, so it can wait until parallel queries have ended.
    is_periodic: bool,
    /// This node's role when the last worker was started.
    role: Role,
    /// Whether the cluster has parameters, as far as this node knows.
    is_used: bool,
    /// Whether a reload starts the next worker. Not if the last one has caused a reload without effect, which would repeat for ever.
    checks_at_reload: bool,
    /// The configuration files were reloaded after the last worker was started.
    is_reloaded: bool,
    /// The last attempt to undo a trial has failed, which was logged.
    is_trial_stuck: bool,
}

impl Scheduler {
    pub fn new() -> Self {
        Scheduler {
            launcher: Launcher::new(Task::Parameters),
            due: Some(Instant::now()),
            is_periodic: false,
            role: Role::Follower,
            is_used: Path::new(paths::CLUSTER_CONF).exists(),
            checks_at_reload: false,
            is_reloaded: false,
            is_trial_stuck: false,
        }
    }

    /// To be called after each reload, before which the operator may have replaced pg_hba.conf, or removed the reason for a refusal.
    pub fn note_reload(&mut self) {
        self.is_reloaded = true;
    }

    /// To be called by the agent of a node with data, again and again.
    pub fn maintain(&mut self) {
        let failure = trial_lock::recover().err();
        if let Some(error) = failure.as_ref().filter(|_| !self.is_trial_stuck) {
            warning!("{error}");
        }
        self.is_trial_stuck = failure.is_some();
        if self.launcher.take_ended() {
            self.schedule(board::take_outcome());
        } else if self.launcher.has_worker() {
            return;
        }
        let is_announced = board::take_announcement();
        self.is_used |= is_announced;
        if is_announced
            || self.is_used && self.role != own_role()
            || self.checks_at_reload && self.is_reloaded
        {
            self.due = Some(Instant::now());
            self.is_periodic = false;
        }
        if self.due.is_none_or(|due| Instant::now() < due) || !recovery::accepts_sessions() {
            return;
        }
        self.role = own_role();
        self.is_reloaded = false;
        let urgency = if self.is_periodic { Urgency::Optional } else { Urgency::Necessary };
        if self.launcher.start(urgency, "") {
            self.due = None;
        }
    }

    /// A worker that has raised an ERROR leaves no outcome.
    fn schedule(&mut self, outcome: Option<ParameterWorkerEnd>) {
        self.is_used = outcome.map_or(self.is_used, |outcome| outcome != ParameterWorkerEnd::Unused);
        self.checks_at_reload =
            matches!(outcome, Some(ParameterWorkerEnd::Applied | ParameterWorkerEnd::Refused));
        let pause = match outcome {
            Some(ParameterWorkerEnd::Applied | ParameterWorkerEnd::Unloaded | ParameterWorkerEnd::Unused) => {
                CHECK_INTERVAL
            }
            Some(ParameterWorkerEnd::Refused) => TRIAL_INTERVAL,
            Some(ParameterWorkerEnd::Uncommitted) => COMMIT_POLL_INTERVAL,
            Some(ParameterWorkerEnd::Behind) | None => Task::Parameters.shortest_pause(),
        };
        self.is_periodic =
            !matches!(outcome, Some(ParameterWorkerEnd::Uncommitted | ParameterWorkerEnd::Behind) | None);
        self.due = self.is_used.then(|| Instant::now() + pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_transaction_that_has_begun_is_announced() {
        let of = |content: &str, transaction| {
            announced_by(Message {
                prefix: MESSAGE_PREFIX,
                content: content.as_bytes(),
                transaction,
                is_internal: false,
            })
        };
        assert_eq!(
            [of("700", 700), of("700", 705), of("4294967290", 5)],
            [Some(700), Some(700), Some(4_294_967_290)]
        );
        assert_eq!([of("701", 700), of("", 700), of("0", 0)], [None; 3]);
        assert_eq!(
            announced_by(Message { prefix: c"other", content: b"700", transaction: 700, is_internal: false }),
            None
        );
    }
}
