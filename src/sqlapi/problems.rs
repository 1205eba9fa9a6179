//! `biha.problems()`, and the functions that refresh the list and acknowledge lost commits.

use std::time::{Duration, Instant};

use biha_health::checks::Verdict;
use biha_health::{Code, Problem};
use pgrx::prelude::*;
use pgrx::spi;

use super::read::{sql_id, timestamp};
use super::{error_with_hint, non_negative, require_member};
use crate::pg::text::Text;
use crate::pg::wait;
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
        Verdict::Passed(seen) => (name, true, Text(seen), None),
        Verdict::Failed(seen) => (name, false, Text(seen), None),
        Verdict::Unknown(reason) => (name, false, Text::default(), Some(Text(reason))),
    }))
}

/// Ends the reports of lost commits on all nodes, and returns those reports.
#[pg_extern(volatile, parallel_unsafe)]
fn acknowledge_lost_commits() -> spi::Result<TableIterator<'static, (name!(detail, String),)>> {
    require_member();
    let listed = || {
        let observed = board::health::observed().into_iter().flatten();
        let codes = [
            Code::LostCommits,
            Code::LossUnknown,
            Code::ArchiveGap,
            Code::SlotDestroyed,
            Code::RehearsalFailed,
        ];
        observed.filter(move |problem| codes.iter().any(|code| problem.is(*code)))
    };
    let (subjects, details): (Vec<String>, Vec<_>) =
        listed().filter_map(|problem| Some((problem.subject?, (problem.detail,)))).unzip();
    let (user, began) = (
        Spi::connect(|spi| {
            spi.select("SELECT SESSION_USER::pg_catalog.text", None, &[])?.first().get_one::<Text>()
        })?
        .unwrap_or_default(),
        Instant::now(),
    );
    while listed().any(|problem| problem.subject.is_some_and(|subject| subjects.contains(&subject))) {
        if began.elapsed() > ACKNOWLEDGMENT_TIMEOUT {
            let state = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
            error_with_hint(state, "biha's controller does not respond", "Repeat the call on another node.");
        }
        board::health::request_acknowledgment(&user, &subjects);
        wait::latch(POLL_INTERVAL);
        pgrx::check_for_interrupts!();
    }
    Ok(TableIterator::new(details))
}
