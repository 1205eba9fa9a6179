//! A disk that loses writes: its pages are valid, but outdated.

use std::fs;

use anyhow::Result;

use crate::cluster::Cluster;
use crate::node::{Node, StopMode};

/// The number of rows in the table of [`damage`].
pub const ROWS: &str = "1000";

/// Runs a statement on the leader, and lets the disk of this follower lose its changes of the table. The table's length must not change.
pub fn lose(cluster: &Cluster, follower: &Node, table: &str, statement: &str) -> Result<()> {
    lose_changes(cluster, follower, table, |leader| leader.query(statement).map(drop))
}

/// Like [`lose`], for changes that a function makes on the leader.
pub fn lose_changes(
    cluster: &Cluster,
    follower: &Node,
    table: &str,
    change: impl FnOnce(&Node) -> Result<()>,
) -> Result<()> {
    let leader = cluster.settle()?;
    // Afterwards neither a hint bit nor the follower's restart replaces a page with a full image.
    let write_pages = || {
        leader.query(&format!("VACUUM FREEZE {table}"))?;
        leader.query("CHECKPOINT")?;
        cluster.settle()?;
        follower.query("CHECKPOINT")
    };
    let file = follower.data.join(leader.value(&format!("SELECT pg_relation_filepath('{table}')"))?);
    write_pages()?;
    let outdated = fs::read(&file)?;
    change(leader)?;
    write_pages()?;
    follower.stop(StopMode::Fast)?;
    fs::write(&file, outdated)?;
    follower.start()
}

/// Creates the table `invoice`, all of whose rows are paid, except on this follower.
pub fn damage(cluster: &Cluster, follower: &Node) -> Result<()> {
    cluster.settle()?.query(&format!(
        "CREATE TABLE invoice (id int, is_paid bool) WITH (fillfactor = 30, autovacuum_enabled = off);
         INSERT INTO invoice SELECT generate_series(1, {ROWS}), false"
    ))?;
    lose(cluster, follower, "invoice", "UPDATE invoice SET is_paid = true")?;
    cluster.settle().map(drop)
}

/// Whether this node has the right rows in the table of [`damage`].
pub fn is_intact(node: &Node) -> Result<bool> {
    Ok(node.value("SELECT count(*) FROM invoice WHERE is_paid")? == ROWS)
}
