//! `bihactl switchover`.

use std::time::Duration;

use anyhow::Result;
use biha_core::{NodeId, Task};
use clap::Args;

use crate::connect::Connect;
use crate::ops::schedule::When;
use crate::ops::switchover::{self, Request, drain};
use crate::{parse, report};

/// Make another node the leader.
///
/// The leader holds new transactions and lets the open ones finish, the followers receive its remaining WAL, the target
/// is promoted, and the old leader becomes a follower. No acknowledged commit is lost, unless --force accepts a loss.
/// The command waits until the new leader accepts writes.
///
/// If there is no leader, the node named by --to starts an election immediately. Use this to choose a leader in service
/// mode.
#[derive(Debug, Args)]
pub struct Switchover {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// ID of the new leader [default: the follower that is ready soonest].
    #[arg(long, value_name = "N", value_parser = parse::node_id)]
    pub to: Option<u32>,
    /// Switch over to the node of this site that is ready soonest.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["to", "when"], value_parser = parse::site)]
    pub to_site: Option<String>,
    /// Accept a loss. With --to-site, evict the other sites as permanently lost, and continue without them. Otherwise,
    /// do not wait for missing WAL if there is no leader, nor for the target's copies of replication slots.
    #[arg(long, requires = "reason", conflicts_with = "when")]
    pub force: bool,
    /// Reason for accepting the loss, which is recorded in the cluster's history.
    #[arg(long, value_name = "TEXT", requires = "force")]
    pub reason: Option<String>,
    /// With --to-site and --force: succeed and change nothing if the site leads already, and no other site is lost.
    #[arg(long, requires_all = ["force", "to_site"])]
    pub if_needed: bool,
    /// With --to-site and --force: continue if the WAL archive cannot be replayed to its end.
    #[arg(long, requires_all = ["force", "to_site"])]
    pub accept_archive_loss: bool,
    /// Seconds to wait for the new leader, in addition to twice the drain time.
    #[arg(short = 't', long, value_name = "SECONDS", default_value_t = 30)]
    pub timeout: u64,
    /// How to treat open transactions.
    #[command(flatten)]
    pub drain: drain::Options,
    /// Show the target, the requirements and the open transactions, but change nothing.
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// When to do it.
    #[command(flatten)]
    pub when: When,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// Performs the switchover, or schedules it.
pub fn run(args: &Switchover) -> Result<()> {
    if let Some(result) = args.when.run(&args.connect, Task::Switchover { to: args.to.map(NodeId) }) {
        return result;
    }
    let request = Request {
        to: args.to,
        to_site: args.to_site.clone(),
        reason: args.reason.clone(),
        if_needed: args.if_needed,
        accepts_archive_loss: args.accept_archive_loss,
        timeout: Duration::from_secs(args.timeout),
        drain: args.drain,
        dry_run: args.dry_run,
    };
    switchover::perform(&args.connect, &request)
}
