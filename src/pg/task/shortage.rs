//! The necessary tasks of this process that wait for a free background worker (`max_worker_processes`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use biha_core::Diagnostic;
use pgrx::{PgLogLevel, PgSqlErrorCode};

use super::Task;
use crate::pg::report::ToPostgres;

pub const REMEDY: &str = "Raise max_worker_processes, and restart this node.";
/// Short tasks can occupy the last worker for this long.
const USUAL_WAIT: Duration = Duration::from_millis(1500);
/// A task that has waited for this long is reported. The checks have given up their worker by then.
const REPORT_DELAY: Duration = Duration::from_secs(10);
/// A task that waits is tried again every second. So the task no longer waits if no attempt has failed for this long.
const END_DELAY: Duration = Duration::from_millis(2500);

/// When the first and the last attempt of a series have failed.
#[derive(Clone, Copy)]
struct Failures {
    first: Instant,
    last: Instant,
}

impl Failures {
    fn is_current(&self) -> bool {
        self.last.elapsed() < END_DELAY
    }

    fn has_lasted(&self, time: Duration) -> bool {
        self.is_current() && self.last - self.first >= time
    }

    /// The series after another attempt has failed.
    fn extended(series: Option<Failures>) -> Failures {
        let last = Instant::now();
        match series {
            Some(series) if series.is_current() => Failures { last, ..series },
            _ => Failures { first: last, last },
        }
    }
}

#[derive(Default)]
struct Shortage {
    /// The failures of all tasks. A start does not end this series, because the next task may need the same worker.
    overall: Option<Failures>,
    by_task: BTreeMap<Task, Failures>,
}

thread_local! {
    static SHORTAGE: RefCell<Shortage> = RefCell::default();
}

pub(super) fn note_start(task: Task) {
    SHORTAGE.with_borrow_mut(|shortage| shortage.by_task.remove(&task));
}

pub(super) fn note_failure(task: Task) {
    let before = SHORTAGE.with_borrow(|shortage| shortage.by_task.get(&task).copied());
    let failures = Failures::extended(before);
    SHORTAGE.with_borrow_mut(|shortage| {
        shortage.overall = Some(Failures::extended(shortage.overall));
        shortage.by_task.insert(task, failures);
    });
    let was_reported = before.is_some_and(|before| before.has_lasted(REPORT_DELAY));
    if failures.has_lasted(REPORT_DELAY)
        && !was_reported
        && let Some(text) = describe(task)
    {
        Diagnostic::new(text)
            .hint(REMEDY)
            .report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED);
    }
}

/// Whether necessary work has waited for longer than [`USUAL_WAIT`].
pub fn is_lasting() -> bool {
    SHORTAGE.with_borrow(|shortage| shortage.overall.is_some_and(|failures| failures.has_lasted(USUAL_WAIT)))
}

/// The tasks that have waited for longer than [`REPORT_DELAY`], each with a message about the consequence.
pub fn waiting_tasks() -> Vec<(Task, String)> {
    let mut waiting = Vec::new();
    for (task, failures) in SHORTAGE.with_borrow(|shortage| shortage.by_task.clone()) {
        if failures.has_lasted(REPORT_DELAY)
            && let Some(text) = describe(task)
        {
            waiting.push((task, text));
        }
    }
    waiting
}

fn describe(task: Task) -> Option<String> {
    Some(format!("{}: there is no free background worker", task.definition().when_waiting?))
}
