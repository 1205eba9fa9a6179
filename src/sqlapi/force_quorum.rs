//! `biha.force_quorum()`: the operator says which nodes continue, because the majority is lost for good.

use std::collections::BTreeSet;

use biha_core::{Command, Diagnostic, Mode, NodeId, failure};
use pgrx::prelude::*;

use super::command::submit;
use super::{invalid, node_id, published_status, require};
use crate::agent::archive::takeover;
use crate::board::Status;
use crate::pg::report::ToPostgres;
use crate::pg::text::Text;
use crate::settings::guc::ACCEPT_ARCHIVE_LOSS;

/// The longest reason in bytes. It stands in the history of every node.
const MAX_REASON: usize = 200;

/// The reason that an operator gives for a step that may lose commits.
pub(super) fn checked_reason(reason: Option<&str>, hint: &str) -> String {
    let reason = require("reason", reason).trim();
    if reason.is_empty() || reason.len() > MAX_REASON {
        invalid(
            format!("reason must have 1 to {MAX_REASON} bytes"),
            &format!("{hint} The reason is recorded in biha.history()."),
        );
    }
    reason.to_owned()
}

/// Says what a forced quorum would take from the archive, and fails if the archive cannot be read.
#[pg_extern(volatile, parallel_unsafe)]
fn check_restore_command() -> String {
    let status = published_status();
    if !takeover::is_needed() {
        return "the cluster has no archive".to_owned();
    }
    require_data_node(&status, &status.config.members.keys().copied().collect())
        .and_then(|()| takeover::check(&status))
        .unwrap_or_else(|cause| refuse_loss(&cause))
}

/// Replays the archive, unless the controller is about to refuse the command anyway.
fn use_archive(status: &Status, remaining: &BTreeSet<NodeId>) {
    let online = status.members.iter().filter(|member| member.online).map(|member| member.id);
    if !takeover::is_needed() || online.collect::<BTreeSet<_>>() != *remaining {
        return;
    }
    match require_data_node(status, remaining).and_then(|()| takeover::replay(status)) {
        Ok(()) => {}
        Err(cause) if ACCEPT_ARCHIVE_LOSS.get() => {
            archive_loss(&cause).report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_IO_ERROR)
        }
        Err(cause) => refuse_loss(&cause),
    }
}

/// Only a node that can be elected passes the archive's WAL on to the cluster.
fn require_data_node(status: &Status, remaining: &BTreeSet<NodeId>) -> Result<(), Diagnostic> {
    let rank = |id: &NodeId| {
        status.config.members.get(id).map(|member| (member.mode == Mode::Regular, member.is_electable()))
    };
    let better =
        remaining.iter().filter(|id| status.members.iter().any(|member| member.id == **id && member.online));
    match better.max_by_key(|id| rank(id)).filter(|id| rank(id) > rank(&status.node)) {
        Some(id) => Err(failure!("this node cannot lead, so the call must be made on node {id}")),
        None => Ok(()),
    }
}

fn archive_loss(cause: &Diagnostic) -> Diagnostic {
    failure!("archived commits may be lost: {cause}")
}

fn refuse_loss(cause: &Diagnostic) -> ! {
    let error = archive_loss(cause).hint(
        "Correct the cause, and repeat the call. To continue without those commits, first run: SET biha.accept_archive_loss = on",
    );
    error.raise(PgSqlErrorCode::ERRCODE_IO_ERROR)
}

#[pg_extern(volatile, parallel_unsafe)]
fn force_quorum(nodes: Option<pgrx::Array<i32>>, reason: Option<Text>) -> bool {
    let reason = reason.as_deref();
    let nodes: BTreeSet<_> = require("nodes", nodes).iter().map(node_id).collect();
    let reason = checked_reason(reason, "State why the other nodes are lost.");
    let lost: Vec<String> = published_status()
        .config
        .members
        .keys()
        .filter(|id| !nodes.contains(id))
        .map(ToString::to_string)
        .collect();
    use_archive(&published_status(), &nodes);
    let done = submit(&Command::ForceQuorum(nodes, reason));
    warning!(
        "commits that only node {} had are lost. Keep them down, or away from clients, until they can reach this \
         node: together they could elect a second leader",
        lost.join(", ")
    );
    super::command::warn_if_not_in_force(&published_status().config);
    done
}
