//! `biha.set_leader(id, dry_run => true)`: would a switchover succeed now?

use biha_core::{NodeId, REPLAYED_SOON, Requirement};
use pgrx::prelude::*;
use pgrx::spi;

use super::forecast::heard;
use super::{invalid, node_id, published_status, require};
use crate::agent::handover;
use crate::replay::unlogged;

#[pg_extern(name = "set_leader", volatile, parallel_unsafe)]
fn would_set_leader(
    id: Option<i32>,
    dry_run: Option<bool>,
) -> Result<
    TableIterator<
        'static,
        (name!(requirement, String), name!(value, String), name!(fulfilled, Option<bool>)),
    >,
    spi::Error,
> {
    let target = node_id(id);
    if !require("dry_run", dry_run) {
        invalid(
            "this form of set_leader changes nothing",
            "Call biha.set_leader(id) to make the node the leader.",
        );
    }
    let status = published_status();
    let requirements = status.config.switchover_requirements(&heard(&status), target);
    let mut rows: Vec<_> = requirements.into_iter().map(row).collect();
    if status.leader == Some(status.node) && target != status.node {
        rows.push(row(match (status.switchover_obstacles.get(&target), status.wal_sources.get(&target)) {
            (Some(obstacle), _) => Requirement { name: STREAMS, fulfilled: false, value: obstacle.clone() },
            (None, Some(relay)) => {
                Requirement { name: STREAMS, fulfilled: true, value: format!("through node {relay}") }
            }
            (None, None) => streams(target)?,
        }));
        rows.push(row(would_start_again()));
    } else if target != status.node && status.leader.is_some() {
        for name in [STREAMS, STARTS] {
            rows.push((
                name.to_owned(),
                "only the leader can check this: run the check there".to_owned(),
                None,
            ));
        }
    }
    if status.leader.is_some_and(|leader| leader != target) {
        rows.extend(unlogged_tables());
    }
    Ok(TableIterator::new(rows))
}

/// What only the leader knows.
const STREAMS: &str = "the target receives WAL from the leader";
const STARTS: &str = "the leader's server would start again";

fn row(requirement: Requirement) -> (String, String, Option<bool>) {
    (requirement.name.to_owned(), requirement.value, Some(requirement.fulfilled))
}

/// A consequence of the switchover, which does not prevent it.
fn unlogged_tables() -> Option<(String, String, Option<bool>)> {
    let value = match unlogged::exist() {
        Ok(false) => return None,
        Ok(true) => "they will be empty on the new leader, and unlogged sequences will restart".to_owned(),
        Err(error) => format!("any such table will be empty on the new leader ({error})"),
    };
    Some((Requirement::UNLOGGED_TABLES.to_owned(), value, Some(true)))
}

fn streams(target: NodeId) -> Result<Requirement, spi::Error> {
    const QUERY: &str = "SELECT state FROM pg_catalog.pg_stat_replication WHERE application_name = $1";
    let state = Spi::connect(|client| -> Result<Option<String>, spi::Error> {
        let mut rows = client.select(QUERY, Some(1), &[target.server_name().into()])?;
        rows.next().map_or(Ok(None), |row| row.get(1))
    })?;
    // The switchover waits until the target is close.
    let behind = left_to_replay(target).filter(|bytes| *bytes > REPLAYED_SOON);
    let replay = behind.map(|bytes| format!("; it has {} MB to replay first", bytes.div_ceil(1024 * 1024)));
    Ok(Requirement {
        name: STREAMS,
        fulfilled: state.as_deref() == Some("streaming") && behind.is_none(),
        value: state.unwrap_or_else(|| "it is not connected".to_owned()) + &replay.unwrap_or_default(),
    })
}

/// How much of the leader's WAL a standby has not replayed yet, in bytes; `None` if it does not stream from this server.
pub(super) fn left_to_replay(target: NodeId) -> Option<u64> {
    const QUERY: &str = "SELECT pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_current_wal_lsn(), replay_lsn)::pg_catalog.int8 \
                         FROM pg_catalog.pg_stat_replication WHERE application_name = $1 AND NOT pg_catalog.pg_is_in_recovery()";
    let left = Spi::connect(|client| -> Result<Option<i64>, spi::Error> {
        let mut rows = client.select(QUERY, Some(1), &[target.server_name().into()])?;
        rows.next().map_or(Ok(None), |row| row.get(1))
    });
    left.ok().flatten().map(|bytes| u64::try_from(bytes).unwrap_or(0))
}

/// The old leader restarts as a follower. It would stay down if its configuration files had an error.
fn would_start_again() -> Requirement {
    let checked = handover::check_files();
    Requirement {
        name: STARTS,
        fulfilled: checked.is_ok(),
        value: checked.err().unwrap_or_else(|| "a trial start has succeeded".into()).to_string(),
    }
}
