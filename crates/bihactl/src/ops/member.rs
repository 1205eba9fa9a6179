//! Helpers for commands that call a function on a chosen member, and need no leader for that.

use anyhow::Result;
use biha_core::Diagnostic;
use tokio_postgres::error::SqlState;

use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::outcome::refused;
use crate::sql::{ClusterView, Login, NodeView, SqlError, describe, read_view};

/// The cluster, as the first member that answers sees it.
pub fn view(args: &Connect, login: &Login) -> Result<ClusterView> {
    let mut client = login.connect().map_err(|error| connect::explain(args, error))?;
    Ok(read_view(&mut client)?.0)
}

/// The member with this ID.
pub fn find(view: &ClusterView, id: u32) -> Result<&NodeView> {
    let node = i32::try_from(id).ok().and_then(|id| view.node(id));
    node.ok_or_else(|| {
        refused(format!("node {id} is not a member of the cluster; see: {}", bihactl("status")))
    })
}

/// Describes the error of a function that was added in version 0.4.0.
pub fn describe_call(error: &SqlError) -> String {
    if error.code() != Some(&SqlState::UNDEFINED_FUNCTION) {
        return describe(error);
    }
    Diagnostic::new("its biha is older than 0.4.0, or the extension was not updated")
        .hint(
            "Install this version on all nodes, and run \
     \"ALTER EXTENSION biha UPDATE\" in biha_db on the leader.",
        )
        .to_string()
}
