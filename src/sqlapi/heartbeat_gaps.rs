//! `biha.heartbeat_gaps()`: the longest gap between heartbeats that this node has seen.

use pgrx::prelude::*;

use super::published_status;
use super::read::bigint;

#[pg_extern(volatile, parallel_safe)]
fn heartbeat_gaps()
-> TableIterator<'static, (name!(longest_ms, i64), name!(observed_ms, i64), name!(outages, i64))> {
    let gaps = published_status().heartbeat_gaps;
    TableIterator::new(
        gaps.map(|gaps| (bigint(gaps.longest_ms), bigint(gaps.observed_ms), gaps.outages.into())),
    )
}
