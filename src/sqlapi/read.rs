//! Functions that show the cluster: its nodes, its configuration and its history.

use std::path::Path;

use biha_core::{Level, Mode, NodeId, NodeState};
use biha_io::History;
use pgrx::datum::Interval;
use pgrx::prelude::*;

use super::{error_with_hint, published_status};
use crate::board::{MemberStatus, Status};
use crate::files::paths;
use crate::health::durability;
use crate::pg::text::Text;

pub(super) fn sql_id(id: NodeId) -> i32 {
    i32::try_from(id.0).unwrap_or(i32::MAX)
}

/// A number as SQL's bigint.
pub(super) fn bigint(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(super) fn interval(ms: u64) -> Option<Interval> {
    let us = i64::try_from(ms).ok()?.checked_mul(1000)?;
    Interval::new(0, 0, us).ok()
}

/// How long ago a member was heard from, in ms (`None` for this node itself, and for one that never was), and whether it is
/// online.
fn contact(status: &Status, member: &MemberStatus) -> (Option<u64>, bool) {
    let age = crate::pg::clock::boottime().saturating_sub(status.published);
    let timeout = status.config.settings.election_timeout();
    let since = member.since_heard.map(|ms| ms + age);
    (since, member.online && since.is_none_or(|ms| ms < timeout + age.min(timeout)))
}

/// A member's state now; it is unknown if the member has fallen silent.
pub(super) fn state_now(status: &Status, member: &MemberStatus) -> NodeState {
    let (_, online) = contact(status, member);
    if online { member.state } else { NodeState::Unknown }
}

#[pg_extern(stable, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn status() -> TableIterator<
    'static,
    (
        name!(id, i32),
        name!(leader_id, Option<i32>),
        name!(term, i64),
        name!(online, bool),
        name!(state, String),
        name!(last_known_state, String),
        name!(since_last_hb, Option<Interval>),
    ),
> {
    let status = published_status();
    let (term, leader) = (i64::from(status.term.0), status.leader.map(sql_id));
    let rows = status.members.iter().map(|m| {
        let (since, online) = contact(&status, m);
        (
            sql_id(m.id),
            leader,
            term,
            online,
            state_now(&status, m).name().to_owned(),
            m.last_known.name().to_owned(),
            since.and_then(interval),
        )
    });
    TableIterator::new(rows.collect::<Vec<_>>())
}

#[pg_extern(stable, parallel_safe)]
fn nodes() -> TableIterator<
    'static,
    (name!(id, i32), name!(host, String), name!(port, i32), name!(state, Option<String>)),
> {
    let status = published_status();
    let mut rows = Vec::new();
    for (id, member) in &status.config.members {
        let connection = status.members.iter().find(|m| m.id == *id).and_then(|m| m.connection.clone());
        rows.push((sql_id(*id), member.host.clone(), i32::from(member.biha_port), connection));
    }
    TableIterator::new(rows)
}

/// What `biha.config()` had in version 0.1.0. The present function adds to it, in sql/views.sql.
#[pg_extern(name = "config_v1", stable, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn config() -> TableIterator<
    'static,
    (
        name!(id, i32),
        name!(host, String),
        name!(port, i32),
        name!(biha_port, i32),
        name!(mode, String),
        name!(nquorum, i32),
        name!(minnodes, i32),
        name!(heartbeat_send_period, i32),
        name!(heartbeat_max_lost, i32),
        name!(no_wal_on_follower, i32),
        name!(sync_standbys, i32),
        name!(sync_standbys_min, i32),
        name!(priority, i32),
        name!(can_be_leader, bool),
        name!(can_vote, bool),
        name!(joining, bool),
        name!(lossless, bool),
        name!(lossless_why, String),
        name!(lossless_mode, String),
    ),
> {
    let status = published_status();
    let config = status.config.clone();
    let int = |value: u32| i32::try_from(value).unwrap_or(i32::MAX);
    let (nquorum, minnodes) = (config.nquorum() as i32, config.minnodes() as i32);
    let (lossless, why) = lossless(&status);
    let settings = config.settings.clone();
    let rows: Vec<_> = config
        .members
        .into_iter()
        .map(|(id, m)| {
            (
                sql_id(id),
                m.host,
                i32::from(m.port),
                i32::from(m.biha_port),
                mode_name(m.mode).to_owned(),
                nquorum,
                minnodes,
                int(settings.heartbeat_send_period),
                int(settings.heartbeat_max_lost),
                int(settings.no_wal_on_follower),
                int(settings.full_sync_standbys()),
                settings.sync_standbys_min,
                m.priority,
                m.can_be_leader,
                m.can_vote,
                m.joining,
                lossless,
                why.clone(),
                settings.lossless.name().to_owned(),
            )
        })
        .collect();
    TableIterator::new(rows)
}

/// Whether no acknowledged commit can be lost, and the reason.
fn lossless(status: &Status) -> (bool, String) {
    let config = &status.config;
    let (lossless, mut why) = config.lossless();
    if config.settings.is_relaxed() {
        why = format!("{why}; {}", config.settings.commits_wait_for());
    }
    let lowered = durability::lowered_commits(status).filter(|_| lossless && config.enforces_sync_commit());
    let verdict = durability::verdict(status);
    match (verdict.impairment, lowered) {
        (_, lowered) if verdict.level > Level::Async => {
            (verdict.in_force >= verdict.level && lowered.is_none(), verdict.text)
        }
        (Some(impairment), _) => (false, impairment.reason().to_owned()),
        (None, Some(exception)) => (false, format!("{why}; {exception}")),
        (None, None) => (lossless, why),
    }
}

/// The name of a mode in SQL.
pub(super) fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Regular => "regular",
        Mode::Referee => "referee",
        Mode::RefereeWithWal => "referee_with_wal",
    }
}

#[pg_extern(stable, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn history() -> TableIterator<
    'static,
    (
        name!(at, TimestampWithTimeZone),
        name!(node_id, i32),
        name!(term, i64),
        name!(event, String),
        name!(leader_id, Option<i32>),
        name!(position, Option<String>),
        name!(cause, Text),
        name!(total_ms, Option<i64>),
        name!(steps, Option<pgrx::JsonB>),
    ),
> {
    let files =
        [paths::HISTORY, paths::COMMAND_RUNS, paths::REPAIRS].map(|path| History::read(Path::new(path)));
    let mut records = match files.into_iter().collect::<Result<Vec<_>, _>>() {
        Ok(records) => records.concat(),
        Err(error) => error_with_hint(
            PgSqlErrorCode::ERRCODE_IO_ERROR,
            format!("could not read biha's history: {error}"),
            "",
        ),
    };
    records.sort_by_key(|r| r.at);
    let rows: Vec<_> = records
        .into_iter()
        .map(|record| {
            let event = record.event;
            let total = event.steps.iter().find(|s| s.name == "total").map(|s| s.ms as i64);
            let steps: Vec<_> =
                event.steps.iter().map(|s| format!("{{\"step\":\"{}\",\"ms\":{}}}", s.name, s.ms)).collect();
            let steps = (!steps.is_empty())
                .then(|| serde_json::from_str(&format!("[{}]", steps.join(","))).ok())
                .flatten()
                .map(pgrx::JsonB);
            (
                timestamp(record.at),
                sql_id(record.node),
                i64::from(event.term.0),
                event.kind.name().to_owned(),
                event.leader.map(sql_id),
                event.position.map(|p| p.to_string()),
                Text(event.cause),
                total,
                steps,
            )
        })
        .collect();
    TableIterator::new(rows)
}

/// PostgreSQL's timestamps count from 2000, and biha's from 1970.
pub(super) const EPOCH_DIFFERENCE_US: i64 = 946_684_800 * 1_000_000;

/// Converts microseconds since 1970 to PostgreSQL's timestamp.
pub(super) fn timestamp(unix_us: i64) -> TimestampWithTimeZone {
    TimestampWithTimeZone::try_from(unix_us - EPOCH_DIFFERENCE_US)
        .unwrap_or_else(|_| TimestampWithTimeZone::negative_infinity())
}
