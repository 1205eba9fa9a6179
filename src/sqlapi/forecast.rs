//! Functions that tell what would happen if a member were lost now.

use std::path::Path;

use biha_core::{EventKind, Heard, Level, Millis, NodeId};
use biha_io::History;
use pgrx::prelude::*;

use super::published_status;
use super::read::{bigint, sql_id, state_now};
use crate::board::Status;
use crate::files::paths;
use crate::health::durability;

/// How long a promotion is assumed to take, in ms, as long as this cluster has had none.
const PROMOTION: Millis = 300;

/// The members as they are known now.
pub(super) fn heard(status: &Status) -> Vec<Heard> {
    let member = |member| Heard { state: state_now(status, member), ..status.heard(member) };
    status.members.iter().map(member).collect()
}

/// How long the last promotion took.
fn promotion() -> Millis {
    let records = History::read(Path::new(paths::HISTORY)).unwrap_or_default();
    let mut changes = records
        .iter()
        .rev()
        .filter(|record| matches!(record.event.kind, EventKind::Failover | EventKind::Switchover));
    let steps = changes.next().map(|record| record.event.steps.iter());
    let took = steps.and_then(|mut steps| steps.find(|step| step.name == "promote")).map(|step| step.ms);
    took.unwrap_or(PROMOTION)
}

#[pg_extern(stable, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn explain_failover() -> TableIterator<
    'static,
    (
        name!(id, i32),
        name!(place, Option<i32>),
        name!(behind_bytes, Option<i64>),
        name!(forecast_ms, Option<i64>),
        name!(why, String),
    ),
> {
    let status = published_status();
    let promotion = promotion();
    let rows = status.config.successors(&heard(&status)).into_iter().map(|chance| {
        let replay = status.replay.0.get(&chance.id).map_or(0, |report| report.time());
        let forecast = chance.place.map(|place| status.config.failover_time(place, promotion).max(replay));
        (
            sql_id(chance.id),
            chance.place.and_then(|place| i32::try_from(place).ok()),
            chance.behind.map(bigint),
            forecast.map(bigint),
            chance.why,
        )
    });
    TableIterator::new(rows.collect::<Vec<_>>())
}

#[pg_extern(stable, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn resilience() -> TableIterator<
    'static,
    (
        name!(lost_id, i32),
        name!(takes_writes, bool),
        name!(leader_id, Option<i32>),
        name!(may_lose_bytes, i64),
        name!(result, String),
    ),
> {
    let status = published_status();
    let (heard, verdict) = (heard(&status), durability::verdict(&status));
    let sites = status.config.site_losses(&heard, status.impairment);
    let rows = status.config.losses(&heard, status.impairment).into_iter().map(|(lost, mut loss)| {
        if let Some((site, whole)) = sites.iter().find(|(site, _)| site == status.config.site_of(lost)) {
            loss.text = format!("{}. Without all of site {site}, {}", loss.text, whole.text);
        }
        if verdict.level > Level::Async && status.leader == Some(lost) {
            loss.text = format!("{} ({})", loss.text, verdict.text);
        }
        let leader: Option<NodeId> = loss.leader;
        (sql_id(lost), loss.writes, leader.map(sql_id), bigint(loss.bytes), loss.text)
    });
    TableIterator::new(rows.collect::<Vec<_>>())
}

#[pg_extern(stable, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn site_resilience() -> TableIterator<
    'static,
    (
        name!(lost_site, String),
        name!(takes_writes, bool),
        name!(leader_id, Option<i32>),
        name!(may_lose_bytes, i64),
        name!(result, String),
    ),
> {
    let status = published_status();
    let rows =
        status.config.site_losses(&heard(&status), status.impairment).into_iter().map(|(site, loss)| {
            let leader: Option<NodeId> = loss.leader;
            (site, loss.writes, leader.map(sql_id), bigint(loss.bytes), loss.text)
        });
    TableIterator::new(rows.collect::<Vec<_>>())
}
