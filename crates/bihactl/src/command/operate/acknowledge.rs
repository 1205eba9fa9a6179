//! `bihactl acknowledge`.

use anyhow::Result;
use clap::Args;

use crate::connect::{self, Connect};
use crate::outcome::refused;
use crate::sql::{describe, health};
use crate::{report, ui};

/// End the reports of lost commits, archive gaps and destroyed slots on all nodes.
///
/// The history keeps the loss, and the saved WAL remains available to "bihactl lost".
#[derive(Debug, Args)]
pub struct Acknowledge {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

pub fn run(args: &Acknowledge) -> Result<()> {
    let mut client =
        connect::login(&args.connect)?.connect().map_err(|error| connect::explain(&args.connect, error))?;
    if !health::is_supported(&mut client)? {
        return Err(refused(
            "this user cannot call biha.problems() on this server\nHINT:  Use -D on a member's machine. After an upgrade of biha, in \
             biha_db on the leader: ALTER EXTENSION biha UPDATE",
        ));
    }
    let rows = client
        .query("SELECT detail FROM biha.acknowledge_lost_commits()", &[])
        .map_err(|error| refused(describe(&error)))?;
    for row in &rows {
        report::record_change();
        ui::result(&format!("acknowledged: {}", row.get::<_, &str>(0)));
    }
    if rows.is_empty() {
        ui::result("no loss of commits is reported");
    }
    Ok(())
}
