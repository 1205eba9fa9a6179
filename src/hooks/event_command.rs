//! The background worker "biha events", which runs `biha.event_command` whenever this node's state or its leader changes.
//!
//! The agent starts it while the setting has a value, so that nobody else gives up one of `max_worker_processes`. It is a
//! worker of its own because the agent may be busy with the very change that a command is to be told of.
//!
//! **Architecture invariant:** nothing waits for a command, except that a leader continues for a moment before it hands over, and a
//! server for a moment before it ends.

use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use biha_core::{NodeId, NodeState, Term, failure};
use biha_health::{Code, Problem, Severity};
use biha_io::secret_text::SecretText;
use pgrx::{PgLogLevel, PgSqlErrorCode, log, pg_guard, pg_sys};

use crate::board::health::Reporter;
use crate::board::{self, Status};
use crate::hooks::runs;
use crate::hooks::shell::{self, End, expand, word};
use crate::pg::process;
use crate::pg::processes::{wait, worker};
use crate::pg::report::ToPostgres;
use crate::pg::task::{Launcher, Urgency};
use crate::settings::guc;

/// How long a command may run. One that hangs would otherwise keep the next change from being reported.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a command may hold up the end of the server.
const TIMEOUT_AT_STOP: Duration = Duration::from_secs(2);
/// Longest wait for a change. The worker is woken at each one.
const IDLE: Duration = Duration::from_secs(60);
/// Pauses before a command that has failed is run again: the first one, and the longest. Each is twice as long as the one before.
const RETRY_INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(300)];

/// Starts the worker if there is a command and no worker. To be called by the agent, again and again.
pub fn maintain(launcher: &mut Launcher) {
    // A worker that the postmaster has not started yet has no latch, but occupies a slot.
    let exists = board::latches().events.load(SeqCst) != 0 || launcher.is_running();
    if guc::event_command().is_some() && !exists {
        launcher.start(Urgency::Necessary, "");
    }
}

/// The worker's main function.
pub fn main() {
    worker::handle_signals();
    let latches = board::latches();
    let latch = &latches.events;
    // An agent that was restarted may have started a second worker.
    if latch.compare_exchange(0, process::my_latch(), SeqCst, SeqCst).is_err() {
        return;
    }
    worker::before_shmem_exit(forget_latch);
    let mut told: Option<Situation> = None;
    let mut failure: Option<Failure> = None;
    while !worker::told_to_stop() {
        worker::reload_if_told();
        let Some(setting) = guc::event_command() else { return report_problem(None) };
        let Some(now) = board::status().as_ref().and_then(Situation::of) else {
            wait::latch(IDLE);
            continue;
        };
        let (event, pause) = match (now.event_after(told.as_ref()), &failure) {
            (Some(event), _) => (event, RETRY_INTERVALS[0]),
            (None, Some(failure)) if failure.is_due(&setting) => {
                (failure.event, RETRY_INTERVALS[1].min(2 * failure.pause))
            }
            (None, failure) => {
                wait::latch(failure.as_ref().map_or(IDLE, Failure::rest));
                continue;
            }
        };
        failure = match expand(setting.expose(), |letter| value(letter, event, &now)) {
            Ok(command) => {
                let started = Instant::now();
                let end = shell::run(&command, COMMAND_TIMEOUT);
                if let Ok(End::Stopped) = end {
                    break;
                }
                let hint = format!("It is run again in {} s, or at the next change.", pause.as_secs());
                let failed = report(&command, event, &now, &end, started.elapsed(), &hint);
                failed.then(|| Failure { event, setting, pause, again: Some(Instant::now() + pause) })
            }
            Err(placeholder) => {
                complain_of(&placeholder);
                Some(Failure { event, setting, pause, again: None })
            }
        };
        report_problem(failure.as_ref());
        latches.handover_told.store(now.hands_over, SeqCst);
        // There may have been another change meanwhile.
        told = Some(now);
    }
    if wait::stop_requested() {
        tell_stop(told);
    }
}

/// Tells the command that this server ends. The postmaster waits for this worker before it writes the last checkpoint, for which the
/// followers wait in turn: so a leader's command has ended before another node leads.
///
/// A leader that hands over has said so already, and is back as a follower in a moment. Clients wait for that.
fn tell_stop(told: Option<Situation>) {
    let now = board::status().as_ref().and_then(Situation::of).or_else(|| told.clone());
    let hands_over = [&now, &told].into_iter().flatten().any(|situation| situation.hands_over);
    let (Some(setting), Some(now), false) = (guc::event_command(), now, hands_over) else { return };
    let now = Situation { state: NodeState::Unknown, ..now };
    if let Ok(command) = expand(setting.expose(), |letter| value(letter, "stop", &now)) {
        let started = Instant::now();
        let end = shell::run_while_stopping(&command, TIMEOUT_AT_STOP);
        report(
            &command,
            "stop",
            &now,
            &end,
            started.elapsed(),
            "The server is shutting down and will not run the command again.",
        );
    }
}

/// A command that has not succeeded. It is run again, or an address could stay at a node that does not lead.
struct Failure {
    event: &'static str,
    /// `biha.event_command` as it was.
    setting: SecretText,
    /// The pause before the next run.
    pause: Duration,
    /// When it is run again; `None` if it cannot succeed before the setting has changed.
    again: Option<Instant>,
}

impl Failure {
    fn is_due(&self, setting: &SecretText) -> bool {
        self.setting != *setting || self.again.is_some_and(|again| again <= Instant::now())
    }

    /// How long to wait for it, or for something else to happen.
    fn rest(&self) -> Duration {
        self.again.map_or(IDLE, |again| again.saturating_duration_since(Instant::now()))
    }
}

/// A pooler or an address may still lead to the wrong node. The command is not quoted, because the status page needs no login.
fn report_problem(failure: Option<&Failure>) {
    let problem = failure.map(|failure| {
        let detail = format!("biha.event_command has failed for the event \"{}\"", failure.event);
        let remedy = "Clients may still be directed to the wrong node. This node's log shows the error. Correct the command or its cause; \
                      biha repeats the command.";
        Problem::new(Code::EventCommandFailing, Severity::Error, detail, remedy)
    });
    board::health::report(Reporter::EventCommand, problem);
}

/// From now on the agent may start another worker.
#[pg_guard]
extern "C-unwind" fn forget_latch(_code: i32, _argument: pg_sys::Datum) {
    board::latches().events.store(0, SeqCst);
}

/// What a command is told. It always describes the present. The callbacks' `View` remembers the last role and leader instead, because
/// their events are differences between two views.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Situation {
    node: NodeId,
    state: NodeState,
    term: Term,
    /// The leader, with its server's host and port.
    leader: Option<(NodeId, String, u16)>,
    /// This node leads, and hands over in a moment.
    hands_over: bool,
}

impl Situation {
    /// This node's situation; `None` until its controller knows its state.
    fn of(status: &Status) -> Option<Situation> {
        let state = status.members.iter().find(|member| member.id == status.node)?.state;
        let leader = status.leader.and_then(|id| {
            let member = status.config.members.get(&id)?;
            Some((id, member.host.clone(), member.port))
        });
        let near = &board::latches().handover_is_near;
        if !status.handover_has_begun {
            near.store(false, SeqCst);
        }
        let hands_over = status.handover_has_begun && near.load(SeqCst);
        Some(Situation { node: status.node, state, term: status.term, leader, hands_over })
    }

    /// The event that has happened since `told`; `None` if none has for which the command is run.
    fn event_after(&self, told: Option<&Situation>) -> Option<&'static str> {
        match told {
            None => Some("start"),
            Some(told) if told.state != self.state => Some("state"),
            Some(told) if told.leader != self.leader => Some("leader"),
            Some(told) if !told.hands_over && self.hands_over => Some("handover"),
            // The switchover was cancelled.
            Some(told) if told.hands_over != self.hands_over => Some("state"),
            Some(_) => None,
        }
    }
}

/// The value of a placeholder, if there is such a one.
fn value(letter: char, event: &str, now: &Situation) -> Option<String> {
    let leader =
        |part: fn(&(NodeId, String, u16)) -> String| now.leader.as_ref().map(part).unwrap_or_default();
    Some(match letter {
        'e' => event.to_owned(),
        'n' => now.node.to_string(),
        's' => now.state.name().to_owned(),
        't' => now.term.0.to_string(),
        'l' => leader(|leader| leader.0.to_string()),
        'h' => leader(|leader| word(&leader.1)),
        'p' => leader(|leader| leader.2.to_string()),
        _ => return None,
    })
}

fn complain_of(placeholder: &str) {
    failure!("biha.event_command is not run: there is no placeholder {placeholder}")
        .detail("Valid placeholders are %e, %n, %s, %t, %l, %h and %p.")
        .hint("Write %% for a percent sign.")
        .report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE);
}

/// Logs how a command has ended, and adds that to the history. Returns whether it has failed; `hint` says what happens then.
fn report(
    command: &str,
    event: &str,
    now: &Situation,
    end: &io::Result<End>,
    time: Duration,
    hint: &str,
) -> bool {
    let problem = shell::problem(end);
    let result = problem.as_deref().unwrap_or("succeeded");
    runs::record(format!("biha.event_command for the event {event} {result}"), time);
    if let Some(problem) = &problem {
        failure!("biha.event_command {problem}")
            .detail(format!("The command was: {command}"))
            .hint(hint)
            .report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_EXTERNAL_ROUTINE_EXCEPTION);
    } else {
        let (state, ms) = (now.state.name(), time.as_millis());
        log!("biha.event_command took {ms} ms for the event \"{event}\" in state {state}");
    }
    problem.is_some()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn situation(leader: Option<(NodeId, String, u16)>) -> Situation {
        Situation { node: NodeId(2), state: NodeState::Follower, term: Term(7), leader, hands_over: false }
    }

    #[test]
    fn placeholders_tell_the_event_the_state_and_the_leader() {
        let led = situation(Some((NodeId(1), "db1".into(), 5432)));
        let expanded = |now, command| expand(command, |letter| value(letter, "leader", now)).unwrap();
        assert_eq!(expanded(&led, "a %e %n %s %t %l %h:%p"), "a leader 2 FOLLOWER 7 1 db1:5432");
        assert_eq!(expanded(&situation(None), "[%l%h%p]"), "[]");
    }

    #[test]
    fn events_are_changes_of_the_state_or_the_leader() {
        let alone = situation(None);
        let led = situation(Some((NodeId(1), "db1".into(), 5432)));
        let candidate = Situation { state: NodeState::Candidate, ..alone.clone() };
        assert_eq!(alone.event_after(None), Some("start"));
        assert_eq!(led.event_after(Some(&alone)), Some("leader"));
        assert_eq!(candidate.event_after(Some(&led)), Some("state"));
        let leaving = Situation { hands_over: true, ..led.clone() };
        assert_eq!(leaving.event_after(Some(&led)), Some("handover"));
        assert_eq!(led.event_after(Some(&leaving)), Some("state"));
        assert_eq!(Situation { term: Term(8), ..led.clone() }.event_after(Some(&led)), None);
    }
}
