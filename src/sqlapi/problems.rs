//! `biha.problems()`, and the functions that refresh the list and acknowledge its problems.

use std::time::{Duration, Instant};

use biha_health::checks::CheckVerdict;
use biha_health::incidents::Change;
use biha_health::{Code, Problem, Severity, choices};
use pgrx::prelude::*;
use pgrx::spi;

use super::read::{sql_id, timestamp};
use super::{error_with_hint, non_negative, require_member};
use crate::pg::processes::wait;
use crate::pg::text::Text;
use crate::{board, health};

/// The controller executes an acknowledgment when it next publishes its status.
const ACKNOWLEDGMENT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[pg_extern(volatile, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn problems() -> TableIterator<
    'static,
    (
        name!(code, String),
        name!(severity, &'static str),
        name!(node, Option<i32>),
        name!(subject, Option<Text>),
        name!(since, Option<TimestampWithTimeZone>),
        name!(detail, Text),
        name!(remedy, Text),
        name!(command, Option<String>),
        name!(reported_by, i32),
    ),
> {
    require_member();
    TableIterator::new(health::problems().into_iter().map(|problem| {
        let Problem { code, severity, node, subject, since, detail, remedy, command, reported_by } = problem;
        (
            code,
            severity.name(),
            node.map(sql_id),
            subject.map(Text),
            since.map(timestamp),
            Text(detail),
            Text(remedy),
            command,
            sql_id(reported_by),
        )
    }))
}

/// Runs this node's checks now. There are no rows if they could not run.
#[pg_extern(volatile, parallel_unsafe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn run_checks(
    databases: default!(Option<i32>, 8),
) -> TableIterator<
    'static,
    (name!(name, String), name!(passed, bool), name!(seen, Text), name!(skipped, Option<Text>)),
> {
    require_member();
    let databases = u16::try_from(non_negative("databases", databases)).unwrap_or(u16::MAX);
    let results = health::worker::run_now(databases).unwrap_or_default();
    TableIterator::new(results.outcomes.into_iter().map(|(name, outcome)| match outcome.verdict {
        CheckVerdict::Passed(seen) => (name, true, Text(seen), None),
        CheckVerdict::Failed(seen) => (name, false, Text(seen), None),
        CheckVerdict::Unknown(reason) => (name, false, Text::default(), Some(Text(reason))),
    }))
}

/// Ends the reports of incidents on all nodes, and returns those reports.
#[pg_extern(volatile, parallel_unsafe)]
fn acknowledge_lost_commits() -> spi::Result<TableIterator<'static, (name!(detail, String),)>> {
    require_member();
    let problems = acknowledge_listed(incidents)?;
    Ok(TableIterator::new(problems.into_iter().map(|problem| (problem.detail,))))
}

/// Ends the reports of incidents, and accepts the warnings about policy, with this subject or with any subject. Returns those problems.
#[pg_extern(volatile, parallel_unsafe)]
fn acknowledge(
    subject: default!(Option<Text>, "NULL"),
) -> spi::Result<TableIterator<'static, (name!(code, String), name!(detail, Text))>> {
    require_member();
    let subject = subject.map(|subject| subject.0);
    let problems = acknowledge_listed(|| {
        let mut warnings = health::problems();
        warnings.retain(|problem| problem.severity == Severity::Warning && choices::can_be_chosen(problem));
        // Only doctor reports this warning, so the caller may not have seen it unless it is named.
        if subject.is_some() {
            warnings.push(choices::no_backup());
        }
        let chosen = board::incidents::current().choices;
        warnings.retain(|problem| !chosen.contains(&choices::key(problem)));
        let mut problems = [incidents(), warnings].concat();
        problems.retain(|problem| subject.is_none() || problem.subject == subject);
        problems
    })?;
    Ok(TableIterator::new(problems.into_iter().map(|problem| (problem.code, Text(problem.detail)))))
}

/// The problems that last until they are acknowledged.
fn incidents() -> Vec<Problem> {
    let codes = [
        Code::LostCommits,
        Code::LossUnknown,
        Code::ArchiveGap,
        Code::SlotDestroyed,
        Code::BackupNeeded,
        Code::ForeignTimeline,
        Code::RehearsalFailed,
    ];
    let mut problems = board::health::observed().unwrap_or_default();
    problems.retain(|problem| problem.subject.is_some() && codes.iter().any(|code| problem.is(*code)));
    problems
}

/// Has the controller acknowledge the problems that `list` returns now, and waits until `list` no longer returns them.
fn acknowledge_listed(list: impl Fn() -> Vec<Problem>) -> spi::Result<Vec<Problem>> {
    let query = "SELECT SESSION_USER::pg_catalog.text";
    let user =
        Spi::connect(|spi| spi.select(query, None, &[])?.first().get_one::<Text>())?.unwrap_or_default();
    let (named, began) = (list(), Instant::now());
    loop {
        let mut remaining = list();
        remaining.retain(|problem| named.iter().any(|named| named.key() == problem.key()));
        if remaining.is_empty() {
            return Ok(named);
        }
        if began.elapsed() > ACKNOWLEDGMENT_TIMEOUT {
            let state = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
            error_with_hint(state, "biha's controller does not respond", "Repeat the call on another node.");
        }
        for problem in remaining {
            let change = Change::Acknowledge { user: user.0.clone(), problem };
            // What does not fit into the queue is submitted in a later round.
            if !board::incidents::is_queued(&change) && !board::incidents::submit(change) {
                break;
            }
        }
        wait::latch(POLL_INTERVAL);
        pgrx::check_for_interrupts();
    }
}
