//! `biha.missing_wal()` and `biha.accept_loss()`: the WAL that an election waits for or did without, and how an operator ends the wait.

use biha_core::{Command, MissingWal};
use pgrx::prelude::*;

use super::command::submit;
use super::force_quorum::checked_reason;
use super::published_status;
use super::read::{bigint, sql_id};
use crate::pg::text::Text;

#[pg_extern(volatile, parallel_safe)]
fn missing_wal() -> TableIterator<
    'static,
    (name!(state, String), name!(node_id, i32), name!(bytes, Option<i64>), name!(detail, String)),
> {
    let status = published_status();
    let row = |state: &str, wal: MissingWal, detail| {
        (state.to_owned(), sql_id(wal.node), wal.bytes.map(bigint), detail)
    };
    let awaited = status
        .awaited_wal
        .map(|wal| row(if wal.needs_operator() { "blocked" } else { "waiting" }, wal, wal.awaited()));
    let discarded = status.discarded_wal.map(|wal| row("discarded", wal, wal.lost()));
    TableIterator::new(awaited.or(discarded))
}

#[pg_extern(volatile, parallel_unsafe)]
fn accept_loss(reason: Option<Text>) -> bool {
    let reason = reason.as_deref();
    submit(&Command::AcceptLoss(checked_reason(reason, "State why the loss is accepted.")))
}
