//! `biha.kept_slots()`: whether consumers of WAL, such as a backup server, could continue at this node.

use pgrx::prelude::*;

use super::published_status;
use super::read::{bigint, sql_id};
use crate::pg::wal::overview;
use crate::wal::{kept_slots, rate};

#[pg_extern(volatile, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn kept_slots() -> TableIterator<
    'static,
    (
        name!(name, String),
        name!(node_id, i32),
        name!(ready, bool),
        name!(restart_lsn, Option<String>),
        name!(kept_bytes, Option<i64>),
        name!(active, bool),
        name!(budget_bytes, Option<i64>),
        name!(seconds_left, Option<i64>),
    ),
> {
    let status = published_status();
    let server = overview::read();
    let end = server.written.map_or(0, |position| position.lsn.0);
    let rows = kept_slots::all(&status).into_iter().map(|slot| {
        let kept = slot.restart.map(|restart| end.saturating_sub(restart.0));
        let left = kept.and_then(|kept| rate::seconds_left(kept, server.slot_budget, rate::bytes_a_second()));
        let [kept, budget, left] = [kept, server.slot_budget, left].map(|number| number.map(bigint));
        let restart = slot.restart.map(|restart| restart.to_string());
        (slot.name, sql_id(status.node), slot.ready, restart, kept, slot.active, budget, left)
    });
    TableIterator::new(rows.collect::<Vec<_>>())
}
