//! `bihactl doctor`.

use anyhow::Result;
use clap::Args;

use crate::connect::Connect;
use crate::ops::doctor::{DoctorVerdict, ask_any, examine, json, text};
use crate::outcome::refused;
use crate::{interrupt, ui};

/// Check whether the cluster would survive its next failover.
///
/// Queries every member, changes nothing, and prints each problem with its impact and remedy.
///
/// Exit status 1 if there are errors, and 0 if there are only warnings.
#[derive(Debug, Args)]
pub struct Doctor {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Also show the checks that passed.
    #[arg(long)]
    pub all: bool,
    /// Print JSON: a list of all checks.
    #[arg(long, conflicts_with = "all")]
    pub json: bool,
}

/// Asks every member, and shows what is wrong.
pub fn run(args: &Doctor) -> Result<()> {
    let cluster = ask_any(&args.connect)?;
    interrupt::check()?;
    let findings = examine(&cluster);
    ui::result(&if args.json {
        json(&findings).to_string()
    } else {
        text(&findings, &cluster.view, args.all)
    });
    match findings.iter().any(|finding| finding.verdict == DoctorVerdict::Error) {
        true => Err(refused("the cluster is not ready for its next failover")),
        false => Ok(()),
    }
}
