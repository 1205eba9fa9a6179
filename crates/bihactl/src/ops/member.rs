//! Helpers for commands that call a function on a chosen member, and need no leader for that.

use anyhow::Result;

use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::outcome::refused;
use crate::sql::{ClusterView, Login, NodeView, read_view};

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
