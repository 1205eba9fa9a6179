//! `biha.hot_pages()` and `biha.prewarm()`: the two ends of [prewarming](crate::agent::prewarm).

use std::time::Duration;

use pgrx::datum::Interval;
use pgrx::prelude::*;

use super::{error_with_detail, published_status, require};
use crate::agent::prewarm::MAX_TIMEOUT;
use crate::agent::prewarm::hot_pages::{MAX_PAGES, all, hottest};
use crate::agent::prewarm::load::{Load, Stop};
use crate::files::referee;
use crate::pg::sessions::procedure;

#[pg_extern(volatile, parallel_restricted)]
#[allow(clippy::type_complexity, reason = "pgrx reads the columns from the signature")]
fn hot_pages(
    max_pages: Option<i32>,
) -> TableIterator<
    'static,
    (
        name!(database, pg_sys::Oid),
        name!(tablespace, pg_sys::Oid),
        name!(filenode, pg_sys::Oid),
        name!(fork, String),
        name!(frequent, bool),
        name!(blocks, Vec<i64>),
    ),
> {
    let Ok(limit) = usize::try_from(require("max_pages", max_pages)) else {
        error_with_detail(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "max_pages must not be negative",
            "It limits the number of pages that are listed.",
            &format!("Use {MAX_PAGES} for the longest list."),
        )
    };
    TableIterator::new(hottest(all, limit.min(MAX_PAGES)).into_iter().map(|batch| {
        let (place, blocks) = (batch.place, batch.blocks().iter().copied().map(i64::from).collect());
        let fork = place.fork.name().to_owned();
        (place.database.into(), place.tablespace.into(), place.file.into(), fork, batch.is_frequent, blocks)
    }))
}

/// This is a procedure because a function would keep its snapshot, and replay might wait for that.
#[pg_extern(sql = r#"
CREATE PROCEDURE biha."prewarm"("timeout" interval DEFAULT '10 min')
LANGUAGE c AS 'MODULE_PATHNAME', '@FUNCTION_NAME@';
"#)]
fn prewarm(timeout: Option<Interval>, call: pg_sys::FunctionCallInfo) {
    let timeout = u64::try_from(require("timeout", timeout).as_micros()).map(Duration::from_micros);
    let Some(timeout) = timeout.ok().filter(|timeout| *timeout <= MAX_TIMEOUT) else {
        error_with_detail(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "timeout is out of range",
            &format!("It must be between 0 and {} seconds.", MAX_TIMEOUT.as_secs()),
            "Omit it to use the default.",
        )
    };
    #[allow(unsafe_code, reason = "only the entry point knows that the pointer is valid")]
    // SAFETY: PostgreSQL has called this procedure with it.
    let may_commit = unsafe { procedure::may_commit(call) };
    if !may_commit {
        error_with_detail(
            PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
            "biha.prewarm() cannot run inside a transaction block or a function",
            "An open transaction could delay replay.",
            "Call it as a separate statement.",
        );
    }
    let leader = followed_leader();
    procedure::commit();
    let load = Load::run(leader, timeout).unwrap_or_else(|error| {
        error_with_detail(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("could not fetch the hot pages of node {leader}"),
            &format!("The query failed: {error}."),
            "\"bihactl doctor\" checks the connections between the nodes.",
        )
    });
    log!("{load}");
    if load.stop != Some(Stop::ClientGone) {
        notice!("{load}");
    }
}

fn followed_leader() -> biha_core::NodeId {
    let status = published_status();
    let detail = match status.leader {
        _ if referee::is_referee() => "It is a referee, and has no data.",
        None => "It knows no leader.",
        Some(leader) if leader == status.node => "It is the leader.",
        Some(leader) => return leader,
    };
    error_with_detail(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("node {} cannot be prewarmed", status.node),
        detail,
        "Call biha.prewarm() on a follower.",
    )
}
