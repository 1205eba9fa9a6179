//! `bihactl reload`.

use anyhow::{Result, anyhow};
use clap::Args;

use crate::connect::{self, Connect};
use crate::ops::member;
use crate::outcome::refused;
use crate::sql::{Login, NodeView, describe};
use crate::{interrupt, report, ui};

/// Reload the configuration files of all nodes.
///
/// Cluster parameters ("bihactl settings") need no reload. Exit status 1 if a node was not reloaded.
#[derive(Debug, Args)]
pub struct Reload {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Reload only the node with this ID.
    #[arg(short = 'I', long = "id", value_name = "N", value_parser = crate::parse::node_id)]
    pub id: Option<u32>,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// Signals each node, and continues after a failure.
pub fn run(args: &Reload) -> Result<()> {
    let login = connect::login(&args.connect)?;
    let view = member::view(&args.connect, &login)?;
    let nodes = match args.id {
        Some(id) => vec![member::find(&view, id)?],
        None => view.nodes.iter().collect(),
    };
    let mut failures = Vec::new();
    for node in nodes {
        interrupt::check()?;
        match reload(&login, node) {
            Ok(()) => ui::result(&format!("node {}: server signaled", node.id)),
            Err(error) => failures.push(format!("node {} was not reloaded: {error:#}", node.id)),
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(refused(failures.join("\n"))) }
}

fn reload(login: &Login, node: &NodeView) -> Result<()> {
    let mut client = login.at(&node.host, node.port).connect()?;
    client.change("SELECT biha.reload()", &[]).map_err(|error| anyhow!(describe(&error)))?;
    Ok(())
}
