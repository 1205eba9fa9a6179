//! Functions that schedule a switchover or a restart, cancel it, and show what is scheduled.

use std::time::Duration;

use biha_core::{Command, CommandError, CommandResult, Job, NodeId, Operation, ScheduleEdit, Task, WallTime};
use pgrx::prelude::*;

use super::command::{answer, ask, when_free};
use super::read::{EPOCH_DIFFERENCE_US, sql_id, timestamp};
use super::{error_with_detail, invalid, node_id, published_status, require};
use crate::pg::clock;
use crate::pg::processes::wait;
use crate::pg::text::Text;

/// The beginning of the year 10000, which RFC 3339 cannot represent.
const END_OF_TIME: WallTime = 253_402_300_800 * 1_000_000;
/// How long to wait until this node shows a change that the leader has confirmed.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(1);

#[pg_extern(volatile, parallel_unsafe)]
fn schedule_switchover(at: Option<TimestampWithTimeZone>, to_node: default!(Option<i32>, "NULL")) -> bool {
    add(at, Task::Switchover { to: to_node.map(|id| node_id(Some(id))) }, None)
}

#[pg_extern(volatile, parallel_unsafe)]
fn schedule_restart(
    at: Option<TimestampWithTimeZone>,
    if_pending: default!(Option<bool>, false),
    node: default!(Option<i32>, "NULL"),
) -> bool {
    let if_pending = require("if_pending", if_pending);
    add(at, Task::Restart { if_pending, node: node.map(|id| node_id(Some(id))) }, None)
}

#[pg_extern(volatile, parallel_unsafe)]
fn cancel_scheduled(operation: Option<Text>) -> bool {
    let operation = operation.as_deref();
    let Some(operation) = Operation::named(require("operation", operation)) else {
        invalid("operation must be \"switchover\" or \"restart\"", "")
    };
    let event = format!("the scheduled {} was canceled", operation.name());
    match submit(ScheduleEdit::Cancel(operation), event) {
        Err(CommandError::Failed(_)) => return false,
        result => answer(result),
    };
    wait::until(PUBLISH_TIMEOUT, || local_job(operation).is_none());
    true
}

#[pg_extern(stable, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn scheduled() -> TableIterator<
    'static,
    (
        name!(operation, &'static str),
        name!(at, TimestampWithTimeZone),
        name!(node, Option<i32>),
        name!(if_pending, bool),
        name!(running, bool),
        name!(current_node, Option<i32>),
    ),
> {
    let status = published_status();
    let rows = status.config.settings.schedule.jobs().iter().map(|job| {
        (
            job.task.operation().name(),
            timestamp(job.at),
            job.task.node().map(sql_id),
            matches!(job.task, Task::Restart { if_pending: true, .. }),
            job.progress.is_some(),
            job.step().map(|step| sql_id(step.node)),
        )
    });
    TableIterator::new(rows.collect::<Vec<_>>())
}

fn add(at: Option<TimestampWithTimeZone>, task: Task, leader: Option<NodeId>) -> bool {
    let (at, operation) = (future_time(require("at", at)), task.operation());
    let event = format!("{task} is scheduled for {}", clock::format_utc(at, ' '));
    match submit(
        leader
            .map_or(ScheduleEdit::Add(at, task), |leader| ScheduleEdit::AddSwitchoverFrom(at, task, leader)),
        event,
    ) {
        Err(CommandError::Failed(text)) => {
            let detail =
                local_job(operation).map(|job| format!("Its time is {}.", clock::format_utc(job.at, ' ')));
            let name = operation.name();
            error_with_detail(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                text,
                &detail.unwrap_or_default(),
                &format!(
                    "Cancel it first, with biha.cancel_scheduled('{name}') or \"bihactl {name} --cancel\"."
                ),
            )
        }
        result => answer(result),
    };
    wait::until(PUBLISH_TIMEOUT, || local_job(operation).is_some());
    if published_status().config.settings.service_mode {
        notice!("the {} will be skipped if service mode is still on at that time", operation.name());
    }
    true
}

fn future_time(at: TimestampWithTimeZone) -> WallTime {
    let (at, now) = (pg_sys::TimestampTz::from(at).saturating_add(EPOCH_DIFFERENCE_US), clock::wall());
    if at <= now {
        let hint = format!("The time on this node is {}.", clock::format_utc(now, ' '));
        invalid("the scheduled time is in the past", &hint);
    }
    if at >= END_OF_TIME {
        invalid("the scheduled time must be before the year 10000", "");
    }
    at
}

fn submit(edit: ScheduleEdit, event: String) -> CommandResult {
    let command = Command::Schedule(Box::new(edit), Some(event));
    when_free(|| ask(&command))
}

fn local_job(operation: Operation) -> Option<Job> {
    published_status().config.settings.schedule.job(operation).cloned()
}

/// Schedules a switchover that is skipped unless this node still leads.
#[pg_extern(volatile, parallel_unsafe)]
fn schedule_switchover_from(
    leader: Option<i32>,
    at: Option<TimestampWithTimeZone>,
    to_node: default!(Option<i32>, "NULL"),
) -> bool {
    add(at, Task::Switchover { to: to_node.map(|id| node_id(Some(id))) }, Some(node_id(leader)))
}
