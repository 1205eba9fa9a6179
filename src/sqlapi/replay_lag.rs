//! `biha.set_max_replay_lag()` and `biha.failover_estimate()`: how long a failover may take, and how long it would take now.

use biha_core::{MaxLoss, REPLAY_LAG_BOUNDS, Setting};
use pgrx::prelude::*;

use super::command::change_settings;
use super::read::{bigint, sql_id};
use super::{error_with_detail, published_status, require};
use crate::pg::text::Text;

#[pg_extern(volatile, parallel_unsafe)]
fn set_max_replay_lag(bound: Option<Text>) -> bool {
    let bound = Some(require("bound", bound.as_deref())).filter(|text| !text.eq_ignore_ascii_case("off"));
    let bound = bound.map(|text| match text.parse() {
        Ok(MaxLoss::Time(time)) if REPLAY_LAG_BOUNDS.contains(&time) => time,
        _ => error_with_detail(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "invalid value for max_replay_lag",
            "The bound is an integer with the unit ms, s, min or h, from 1s to 1h.",
            "For example: biha.set_max_replay_lag('2s') or biha.set_max_replay_lag('off').",
        ),
    });
    change_settings(vec![Setting::MaxReplayLag(bound)])
}

#[pg_extern(volatile, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn failover_estimate() -> TableIterator<
    'static,
    (
        name!(id, i32),
        name!(replay_ms, i64),
        name!(after_crash_ms, i64),
        name!(after_timeout_ms, i64),
        name!(write_limit, Option<i64>),
    ),
> {
    let status = published_status();
    let limit = status.replay.write_rate(&status.config.settings).map(|rate| bigint(rate.get()));
    TableIterator::new(status.failover_estimate().map(|estimate| {
        (
            sql_id(estimate.node),
            bigint(estimate.replay),
            bigint(estimate.after_crash),
            bigint(estimate.after_timeout),
            limit,
        )
    }))
}
