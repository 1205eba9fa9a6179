//! `biha.set_leader()` and `biha.switchover()`: the call waits for as long as the switchover needs. If it ends sooner, the switchover is called off.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use biha_core::protocol_texts::DETAIL_SEPARATOR;
use biha_core::{Command, CommandError, CommandResult, Drain, NodeId, OnDrainTimeout, RequestId};
use pgrx::datum::Interval;
use pgrx::pg_sys::panic::CaughtError;
use pgrx::prelude::*;

use super::command::{answer, submit_only, when_free};
use super::dry_run::left_to_replay;
use super::open_transactions::{open_for, row};
use super::{error_with_detail, invalid, node_id, published_status, require};
use crate::board;
use crate::board::clients::Description;
use crate::pg::processes::{interrupts, wait};
use crate::pg::text::Text;
use crate::pg::{recovery, xact};
use crate::session::gate::hold;

/// How often to check whether the client is still there.
const CLIENT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the proof that a switchover was called off. The controller answers sooner.
const CALL_OFF_TIMEOUT: Duration = Duration::from_secs(5);
/// After so long, and then as often, the client is told what is waited for.
const REPORT: Duration = Duration::from_secs(5);

/// Why the wait has ended without an answer.
enum Ended {
    /// The statement or the session was told to end.
    Interrupted,
    /// Nobody waits for the answer any more.
    ClientGone,
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_leader(id: Option<i32>) -> bool {
    for session in change_leader(node_id(id), Drain::default_within(budget())) {
        notice!("the switchover terminates {session}");
    }
    true
}

/// This is not a form of `set_leader`, because a second argument of unknown type would no longer select its dry run.
#[pg_extern(volatile, parallel_unsafe)]
#[allow(clippy::type_complexity, reason = "pgrx reads the columns from the signature")]
fn switchover(
    id: Option<i32>,
    drain: default!(Option<Interval>, "'2 s'"),
    on_drain_timeout: default!(Option<Text>, "'terminate'"),
) -> TableIterator<
    'static,
    (
        name!(pid, i32),
        name!(usename, String),
        name!(datname, String),
        name!(application_name, String),
        name!(age, Interval),
    ),
> {
    let on_drain_timeout = on_drain_timeout.as_deref();
    let target = node_id(id);
    let drain = checked_drain(require("drain", drain), require("on_drain_timeout", on_drain_timeout));
    TableIterator::new(change_leader(target, drain).into_iter().filter_map(row))
}

fn checked_drain(timeout: Interval, on_timeout: &str) -> Drain {
    let micros = u32::try_from(timeout.as_micros()).ok().filter(|us| *us <= Drain::MAX_SECONDS * 1_000_000);
    let Some(timeout) = micros.map(|us| us.div_ceil(1000)) else {
        invalid(format!("drain must be between 0 and {} seconds", Drain::MAX_SECONDS), "")
    };
    let on_timeout = on_timeout.parse().unwrap_or_else(|why| invalid(format!("on_drain_timeout {why}"), ""));
    if timeout == 0 && on_timeout == OnDrainTimeout::Cancel {
        invalid("a switchover without a drain cannot be canceled by its timeout", "Set drain above 0.");
    }
    Drain { timeout, on_timeout, budget: budget() }
}

/// The [`Drain::budget`] of this statement.
fn budget() -> u32 {
    xact::time_until_timeout().and_then(|ms| u32::try_from(ms.max(1)).ok()).unwrap_or(u32::MAX)
}

/// Makes `target` the leader, or raises an ERROR. On the old leader it returns the sessions whose transaction has outlasted the drain.
fn change_leader(target: NodeId, drain: Drain) -> Vec<Description> {
    hold::exempt_transaction();
    let was_primary = !recovery::in_progress();
    let result = when_free(|| switch_over(target, Drain { budget: budget(), ..drain }));
    if let Err(CommandError::Failed(text)) = &result
        && let Some((message, detail)) = text.split_once(DETAIL_SEPARATOR)
    {
        error_with_detail(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            message,
            detail,
            "Nothing was changed. End these transactions, allow a longer drain, or let the switchover terminate them.",
        );
    }
    answer(result);
    if was_primary && target != published_status().node { open_for(drain.timeout.into()) } else { Vec::new() }
}

fn switch_over(target: NodeId, drain: Drain) -> CommandResult {
    let request = submit_only(&Command::set_leader(target, drain));
    // Whatever ends the wait, the switchover is not left to itself.
    let waited = PgTryBuilder::new(|| wait_for_answer(request, target))
        .catch_others(|cause| {
            let _ = call_off(request);
            cause.rethrow()
        })
        .execute();
    waited.unwrap_or_else(|ended| end(&ended, &call_off(request)))
}

fn wait_for_answer(request: RequestId, target: NodeId) -> Result<CommandResult, Ended> {
    let asked = controller();
    let mut report = Instant::now() + REPORT;
    loop {
        // This may reset the latch, so everything that sets it is checked afterwards.
        let client_is_gone = interrupts::client_is_gone();
        let has_ended = controller() != asked;
        if let Some(result) = board::mailbox::take_answer(request) {
            return Ok(result);
        }
        if interrupts::pending() {
            return Err(Ended::Interrupted);
        }
        if client_is_gone {
            return Err(Ended::ClientGone);
        }
        if has_ended {
            board::mailbox::withdraw(request);
            return Ok(Err(CommandError::Unknown));
        }
        if Instant::now() >= report {
            notice!("{}", what_is_waited_for(target));
            report = Instant::now() + REPORT;
        }
        wait::latch(CLIENT_POLL_INTERVAL);
    }
}

/// The incarnation of this server's controller; 0 if it has ended.
fn controller() -> u64 {
    board::gate().incarnation.load(Ordering::SeqCst)
}

/// What holds up the switchover, as far as this server knows.
fn what_is_waited_for(target: NodeId) -> String {
    let status = published_status();
    if board::hold().is_on() {
        return "the leader is holding new transactions until the open ones have finished".to_owned();
    }
    if status.handover_has_begun {
        return "the leader is performing a checkpoint, prewarming the target or waiting for old transactions, and accepts writes meanwhile"
            .to_owned();
    }
    if let Some(obstacle) = status.switchover_obstacles.get(&target) {
        return format!("{obstacle}; the leader accepts writes meanwhile");
    }
    match left_to_replay(target) {
        Some(bytes) => format!(
            "node {target} has {} MB of WAL to replay; the leader accepts writes meanwhile",
            bytes.div_ceil(1024 * 1024)
        ),
        None => "the switchover is being prepared; the leader accepts writes meanwhile".to_owned(),
    }
}

/// Calls the switchover off. `Ok` proves that it will not happen.
fn call_off(request: RequestId) -> CommandResult {
    if board::mailbox::withdraw(request) {
        return Ok(());
    }
    let end = Instant::now() + CALL_OFF_TIMEOUT;
    let caller = loop {
        match board::mailbox::submit(&Command::CallOff(request)) {
            Some(caller) => break caller,
            None if Instant::now() > end => return Err(CommandError::Unknown),
            None => wait::latch(Duration::from_millis(10)),
        }
    };
    // A server that is being stopped does not wait for a controller that has ended.
    while Instant::now() < end && controller() != 0 {
        if let Some(result) = board::mailbox::take_answer(caller) {
            return result;
        }
        wait::latch(Duration::from_millis(100));
    }
    board::mailbox::withdraw(caller);
    Err(CommandError::Unknown)
}

/// Ends the statement, and says what has become of the switchover.
fn end(ended: &Ended, called_off: &CommandResult) -> ! {
    let (code, detail) = match called_off {
        Ok(()) => (None, "The switchover was canceled. Nothing was changed.".to_owned()),
        Err(error) => (
            Some(PgSqlErrorCode::ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN),
            format!("The switchover was not canceled, and may still take effect: {error}."),
        ),
    };
    if let Ended::Interrupted = ended {
        PgTryBuilder::new(|| {
            pgrx::check_for_interrupts();
        })
        .catch_others(|cause| {
            let (CaughtError::PostgresError(report) | CaughtError::ErrorReport(report)) = &cause else {
                cause.rethrow()
            };
            error_with_detail(code.unwrap_or(report.sql_error_code()), report.message(), &detail, "")
        })
        .execute();
    }
    let code = code.unwrap_or(PgSqlErrorCode::ERRCODE_QUERY_CANCELED);
    error_with_detail(code, "the client is no longer waiting for the switchover", &detail, "")
}
