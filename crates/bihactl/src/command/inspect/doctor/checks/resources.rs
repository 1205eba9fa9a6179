//! Resources that run out: connection slots, worker processes, and transaction IDs.

use biha_core::NodeId;

use super::{Judged, Subject};
use crate::sql::{Answer, Settings, Slot};

/// The controller and the agent. They have no database connection, so `pg_stat_activity` does not show them.
const PERMANENT_WORKERS: i32 = 2;
/// Each of these settings starts one more such worker.
const OPTIONAL_WORKERS: [&str; 2] = ["biha.http_listen", "biha.event_command"];
/// A slot that is in use, or that only affects the catalogs, is reported when it is this many transactions behind.
const OLD_XMIN: i32 = 10_000_000;
/// Autovacuum starts at `autovacuum_freeze_max_age`, and should have finished this many transactions later.
const VACUUM_MARGIN: i32 = 500_000_000;
/// The default of `vacuum_failsafe_age`. PostgreSQL stops assigning transaction IDs at about 2.1 billion.
const FAILSAFE_AGE: i32 = 1_600_000_000;

pub(super) fn number(settings: &Settings, name: &str) -> Answer<i32> {
    settings
        .values
        .get(name)
        .and_then(|value| value.parse().ok())
        .ok_or_else(|| format!("{name} is not known"))
}

pub(super) fn connections(subject: &Subject<'_>) -> Answer<Judged> {
    let connections = subject.facts.connections.clone()?;
    let mut judged = Judged::seen(format!("{} of {} are in use", connections.used, connections.limit));
    if let Some(shortage) = connections.shortage() {
        judged.warn(
            shortage,
            "New clients are refused at the limit, which follows from max_connections. To see who holds them: SELECT usename, \
             application_name, state, count(*) FROM pg_stat_activity GROUP BY 1, 2, 3 ORDER BY 4 DESC",
        );
    }
    Ok(judged)
}

pub(super) fn worker_processes(subject: &Subject<'_>) -> Answer<Judged> {
    judge_workers(
        subject.facts.visible_workers.clone()?,
        subject.facts.settings.as_ref()?,
        &subject.cluster.options,
    )
}

fn judge_workers(visible: i32, settings: &Settings, options: &str) -> Answer<Judged> {
    let is_set = |name: &str| settings.values.get(name).is_some_and(|value| !value.is_empty());
    let used = visible
        + PERMANENT_WORKERS
        + OPTIONAL_WORKERS.map(|name| i32::from(is_set(name))).iter().sum::<i32>();
    let limit = number(settings, "max_worker_processes")?;
    let mut judged = Judged::seen(format!("{used} of {limit} are in use"));
    if used >= limit {
        judged.warn(
            format!("all {limit} worker processes are in use"),
            format!(
                "Callbacks, page repairs, subscriptions and parallel queries find no worker. As superuser on each node: ALTER SYSTEM SET \
                 max_worker_processes = {}; then: bihactl restart --rolling{options}",
                limit + 8
            ),
        );
    }
    Ok(judged)
}

pub(super) fn vacuum(subject: &Subject<'_>) -> Answer<Judged> {
    Ok(judge_vacuum(subject.facts.slots.as_ref()?))
}

fn judge_vacuum(slots: &[Slot]) -> Judged {
    let mut judged = Judged::seen("no slot holds back vacuum");
    for slot in slots {
        // The xmin of an inactive slot never advances, so any age is only the beginning.
        let of_tables = slot.xmin_age.filter(|age| *age >= if slot.active { OLD_XMIN } else { 1 });
        let Some(age) = of_tables.max(slot.catalog_xmin_age.filter(|age| *age >= OLD_XMIN)) else { continue };
        let remedy = match (NodeId::from_server_name(&slot.name), slot.active) {
            (Some(node), false) => format!(
                "Start node {node}, or make it stream again. If it is permanently lost, remove it from \
                 the cluster."
            ),
            (Some(node), true) => format!("Look for a long transaction in pg_stat_activity on node {node}."),
            (None, false) => "Start the standby or subscriber that the slot belongs to.".to_owned(),
            (None, true) => {
                "Look for a long transaction or a backlog on the standby or subscriber that uses the slot."
                    .to_owned()
            }
        };
        judged.warn(
            format!("slot \"{}\" holds back vacuum by {age} transactions", slot.name),
            format!("Dead rows are not removed, so tables grow. {remedy}"),
        );
    }
    judged
}

pub(super) fn wraparound(subject: &Subject<'_>) -> Answer<Judged> {
    let (database, age) = subject.facts.oldest_database.as_ref()?;
    let settings = subject.facts.settings.as_ref()?;
    let limit = number(settings, "autovacuum_freeze_max_age")?
        .max(number(settings, "autovacuum_multixact_freeze_max_age")?);
    Ok(judge_age(database, *age, limit))
}

fn judge_age(database: &str, age: i32, freeze_max_age: i32) -> Judged {
    let text = format!("database \"{database}\" has an age of {age} transactions");
    let advice = "At about 2.1 billion the leader refuses writes to prevent wraparound, and a failover \
                  does not help. End old transactions (pg_stat_activity, pg_prepared_xacts), and see the \
                  \"vacuum\" check. Then, as superuser in that database: VACUUM";
    let mut judged = Judged::seen(&text);
    if age >= FAILSAFE_AGE.max(freeze_max_age) {
        judged.fail(text, advice);
    } else if age >= freeze_max_age.saturating_add(VACUUM_MARGIN) {
        judged.warn(text, advice);
    }
    judged
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    #[test]
    fn workers_without_a_connection_are_counted() {
        let problems = |http: &str| {
            let values = [("max_worker_processes", "8"), ("biha.http_listen", http)];
            let values = values.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            judge_workers(5, &Settings { values, waiting: Vec::new() }, "").expect("judged").problems.len()
        };
        assert_eq!((problems(""), problems("*:8008")), (0, 1));
    }

    #[test]
    fn an_inactive_slot_holds_back_vacuum_at_any_age() {
        let problems = |active, xmin_age, catalog_xmin_age| {
            judge_vacuum(&[Slot { active, xmin_age, catalog_xmin_age, ..Slot::default() }]).problems.len()
        };
        assert_eq!((problems(false, Some(3), None), problems(true, Some(3), None)), (1, 0));
        assert_eq!((problems(false, None, Some(3)), problems(true, None, Some(OLD_XMIN))), (0, 1));
    }

    #[test]
    fn an_age_beyond_the_reach_of_autovacuum_is_reported() {
        let verdict =
            |age| judge_age("shop", age, 400_000_000).problems.first().map(|problem| problem.verdict);
        assert_eq!(verdict(899_999_999), None);
        assert_eq!(verdict(900_000_000), Some(Verdict::Warning));
        assert_eq!(verdict(FAILSAFE_AGE), Some(Verdict::Error));
    }
}
