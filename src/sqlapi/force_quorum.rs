//! `biha.force_quorum()`: the operator says which nodes continue, because the majority is lost for good.

use std::collections::BTreeSet;

use biha_core::Command;
use pgrx::prelude::*;

use super::command::submit;
use super::{invalid, node_id, published_status, require};
use crate::pg::text::Text;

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
    let done = submit(&Command::ForceQuorum(nodes, reason));
    warning!(
        "commits that only node {} had are lost. Keep them down, or away from clients, until they can reach this \
         node: together they could elect a second leader",
        lost.join(", ")
    );
    super::command::warn_if_not_in_force(&published_status().config);
    done
}
