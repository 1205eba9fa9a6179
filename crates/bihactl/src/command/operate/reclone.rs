//! `bihactl reclone`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;

use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::ops::member;
use crate::outcome::{Advice, refused};
use crate::sql::{describe, is_loss};
use crate::terminal::prompt;
use crate::{interrupt, report, ui};

/// How long the server may take to begin its shutdown, which a trial start precedes.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Replace a follower's database with a new copy (like Patroni's reinit).
///
/// The node accepts no connections during the copy, and keeps its old data until the copy is complete. The command
/// returns when the node has stopped. It is refused if the cluster needs the node to accept writes.
#[derive(Debug, Args)]
pub struct Reclone {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// ID of the node.
    #[arg(short = 'I', long = "id", value_name = "N", value_parser = crate::parse::node_id)]
    pub id: u32,
    /// Do not ask for confirmation.
    #[arg(short = 'y', long)]
    pub yes: bool,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// Starts the re-clone.
pub fn run(args: &Reclone) -> Result<()> {
    let (login, id) = (connect::login(&args.connect)?, args.id);
    let view = member::view(&args.connect, &login)?;
    let node = member::find(&view, id)?;
    let mut client = login.at(&node.host, node.port).connect()?;
    client.set_timeout(SHUTDOWN_TIMEOUT)?;
    if !args.yes {
        ui::say(&format!("the database of node {id} ({}) will be replaced with a new copy", node.host));
        prompt::confirm("nothing was changed")?;
    }
    match client.change("SELECT biha.reclone_follower()", &[]) {
        Err(error) if !is_loss(&error) => {
            return Err(refused(format!("node {id}: {}", describe(&error))));
        }
        _ => {}
    }
    // A script that continues with "status --wait" must not find the node still running.
    let (end, history) = (Instant::now() + SHUTDOWN_TIMEOUT, bihactl("history"));
    while !client.batch_execute("SELECT").is_err_and(|error| is_loss(&error)) {
        if Instant::now() > end {
            return Err(
                refused(format!("node {id} has not stopped")).hint(format!("For the reason, run: {history}"))
            );
        }
        interrupt::pause(POLL_INTERVAL).context("the re-clone was not canceled")?;
    }
    ui::result(&format!("node {id} is being re-cloned. For the outcome, run: {history}"));
    Ok(())
}
