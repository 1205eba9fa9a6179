//! `biha.error_details()`: why this node is in NODE_ERROR, and where its WAL is.

use biha_core::{Lsn, NodeErrorKind, Position};
use pgrx::prelude::*;

use super::published_status;
use super::read::sql_id;
use crate::board::Status;
use crate::files::referee;
use crate::pg::recovery;
use crate::wal::history;

// The SQL is written out, because pgrx could not name a column "type", which is a keyword of Rust.
#[pg_extern(sql = r#"
CREATE FUNCTION biha."error_details"() RETURNS TABLE (
    "type" TEXT, "message" TEXT, "end_lsn" TEXT, "timeline" BIGINT, "leader_id" INT, "what_to_do" TEXT,
    "begin_lsn" TEXT, "replay_lsn" TEXT, "leader_timeline" BIGINT
) STABLE STRICT PARALLEL SAFE LANGUAGE c AS 'MODULE_PATHNAME', '@FUNCTION_NAME@';
"#)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn node_error() -> TableIterator<
    'static,
    (
        name!(kind, String),
        name!(message, Option<String>),
        name!(end_lsn, Option<String>),
        name!(timeline, Option<i64>),
        name!(leader_id, Option<i32>),
        name!(what_to_do, Option<String>),
        name!(begin_lsn, Option<String>),
        name!(replay_lsn, Option<String>),
        name!(leader_timeline, Option<i64>),
    ),
> {
    let status = published_status();
    let Some(error) = &status.error else {
        return TableIterator::once(("NO_ERROR".to_owned(), None, None, None, None, None, None, None, None));
    };
    // An error from the time before the server was started has no position. The WAL has not changed since then.
    let own = status.members.iter().find(|member| member.id == status.node);
    let end = error.position.or_else(|| own?.position);
    // What a referee's server replays is its own WAL, and not the cluster's.
    let has_data = !referee::is_referee();
    let begin = end.filter(|_| has_data).and_then(|end| parting(&status, error.kind, end));
    let replayed = (has_data && recovery::in_progress()).then(recovery::replayed).flatten();
    TableIterator::once((
        error.kind.name().to_owned(),
        Some(error.text.clone()),
        end.map(|end| end.lsn.to_string()),
        end.map(|end| i64::from(end.timeline)),
        error.leader.map(sql_id),
        Some(error.kind.remedy().to_owned()),
        begin.map(|begin| begin.to_string()),
        replayed.map(|replayed| replayed.lsn.to_string()),
        status.leader_history.last().map(|newest| i64::from(newest.timeline)),
    ))
}

/// Where this node's WAL, which ends at `end`, has left the leader's; `None` if it has not, or if that is not known.
fn parting(status: &Status, kind: NodeErrorKind, end: Position) -> Option<Lsn> {
    // Both nodes have a timeline of this number, and their histories do not tell the two apart.
    if kind == NodeErrorKind::TimelineConflict {
        return None;
    }
    let own = history::read_as_postgresql(end.timeline).ok()?;
    // The published history has the newest timelines only. Before the oldest of them both must be the same.
    let from = own.iter().position(|entry| Some(entry) == status.leader_history.first())?;
    history::fork(&own[from..], end.lsn, &status.leader_history).map(|fork| fork.lsn)
}

/// What SQL objects of version 0.1.0 call: they declare fewer columns. After an upgrade of the library they stay until
/// ALTER EXTENSION.
#[pg_extern(sql = false)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn error_details() -> TableIterator<
    'static,
    (
        name!(kind, String),
        name!(message, Option<String>),
        name!(end_lsn, Option<String>),
        name!(timeline, Option<i64>),
        name!(leader_id, Option<i32>),
        name!(what_to_do, Option<String>),
    ),
> {
    TableIterator::new(node_error().map(|(kind, message, end, timeline, leader, what_to_do, ..)| {
        (kind, message, end, timeline, leader, what_to_do)
    }))
}
