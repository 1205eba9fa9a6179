//! Whether a background worker is free. The server cannot check that, because its checks need a worker themselves.

use biha_core::{OWN_WORKERS, failure};

use super::{Code, Judged, Subject};
use crate::hint::bihactl;
use crate::sql::{Answer, Settings};

/// The controller and the agent. They have no database connection, so `pg_stat_activity` does not show them.
const PERMANENT_WORKERS: i32 = 2;
/// Each of these settings starts one more such worker.
const OPTIONAL_WORKERS: [&str; 2] = ["biha.http_listen", "biha.event_command"];

pub(super) fn number(settings: &Settings, name: &str) -> Answer<i32> {
    settings
        .values
        .get(name)
        .and_then(|value| value.parse().ok())
        .ok_or_else(|| failure!("{name} is not known"))
}

pub(super) fn worker_processes(subject: &Subject<'_>) -> Answer<Judged> {
    judge_workers(subject.facts.visible_workers.clone()?, subject.facts.settings.as_ref()?)
}

fn judge_workers(visible: i32, settings: &Settings) -> Answer<Judged> {
    let is_set = |name: &str| settings.values.get(name).is_some_and(|value| !value.is_empty());
    let used = visible
        + PERMANENT_WORKERS
        + OPTIONAL_WORKERS.map(|name| i32::from(is_set(name))).iter().sum::<i32>();
    let limit = number(settings, "max_worker_processes")?;
    let mut judged = Judged::seen(format!("{used} of {limit} are in use"));
    if used >= limit {
        judged.warn(
            Code::WorkersExhausted,
            format!("all {limit} worker processes are in use"),
            format!(
                "Callbacks, page repairs, subscriptions and parallel queries find no worker. As superuser on each node: ALTER SYSTEM SET \
                 max_worker_processes = {}; then: {}",
                 limit + 8,
                 bihactl("restart --rolling")
            ),
        );
        return Ok(judged);
    }
    // A value above the limit only means that parallel queries may use all workers.
    let parallel = number(settings, "max_parallel_workers")?;
    let needed = parallel + OWN_WORKERS.cast_signed();
    if parallel <= limit && limit < needed {
        judged.warn(
            Code::WorkersLow,
            format!("biha uses up to {OWN_WORKERS} of the {limit} worker processes, so max_parallel_workers cannot be reached"),
            format!(
                "Parallel queries, extensions and biha's checks can take each other's workers. First raise the value on any standby \
                 that is no member. Then run: {} && {}",
                bihactl("settings set").args([format!("max_worker_processes={}", needed)]),
                bihactl("restart --rolling")
            ),
        );
    }
    Ok(judged)
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn workers_without_a_connection_are_counted() {
        let problems = |http: &str| {
            let values =
                [("max_worker_processes", "8"), ("max_parallel_workers", "2"), ("biha.http_listen", http)];
            let values = values.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            judge_workers(5, &Settings { values, waiting: Vec::new() }).expect("judged").problems.len()
        };
        assert_eq!((problems(""), problems("*:8008")), (0, 1));
    }

    #[test]
    fn the_limit_must_leave_the_parallel_workers_to_queries() {
        let codes = |limit: &str| {
            let values = [("max_worker_processes", limit), ("max_parallel_workers", "8")];
            let values = values.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            let judged = judge_workers(2, &Settings { values, waiting: Vec::new() }).expect("judged");
            Vec::from_iter(judged.problems.into_iter().filter_map(|problem| problem.known_code()))
        };
        assert_eq!(["8", "13", "14"].map(codes), [vec![Code::WorkersLow], vec![Code::WorkersLow], vec![]]);
    }
}
