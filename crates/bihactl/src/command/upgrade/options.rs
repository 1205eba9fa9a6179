//! The options of `bihactl upgrade`. Their doc comments are the help texts.

use std::path::PathBuf;

use biha_io::secret_text::SecretText;
use clap::Args;

use crate::local_server::debian::usual_pgdata;
use crate::report::Format;
use crate::secret;

/// Upgrade all nodes to a later major version of PostgreSQL, in place.
///
/// Run the same command on every host, in any order; the commands wait for each other. The leader runs pg_upgrade --link, and
/// each follower links its own files to the new catalogs. Writes pause meanwhile.
///
/// A failure before the commit point returns all nodes to the old version without loss. If a command is killed, repeat it.
#[derive(Debug, Args)]
pub struct Upgrade {
    /// Data directory of the local node [default on Debian and Ubuntu: the default cluster].
    #[arg(short = 'D', long, env = "PGDATA", value_name = "DIR", default_value = usual_pgdata(), hide_default_value = true, required = usual_pgdata().is_none())]
    pub pgdata: PathBuf,
    /// Directory of the new version's programs.
    #[arg(long, value_name = "DIR", required_unless_present_any = ["rollback", "finish"])]
    pub to_bindir: Option<PathBuf>,
    /// Only check this host. On the leader, also rehearse on the schema and forecast the pause.
    #[arg(short = 'n', long, conflicts_with_all = ["rollback", "finish"])]
    pub dry_run: bool,
    /// The new version's archive_command, which must lead to another archive.
    #[arg(long, value_name = "COMMAND", value_parser = secret::command, help_heading = "Archive options")]
    pub archive_command: Option<SecretText>,
    /// The new version's restore_command.
    #[arg(long, value_name = "COMMAND", value_parser = secret::command, help_heading = "Archive options")]
    pub restore_command: Option<SecretText>,
    /// Upgrade despite the loss that a refusal has named so. Can be repeated, and is given on the leader's host.
    #[arg(long, value_name = "NAME")]
    pub accept: Vec<String>,
    /// Upgrade although the versions of collations change. Their indexes must be rebuilt afterwards.
    #[arg(long)]
    pub accept_collation_changes: bool,
    /// Keep this follower stopped with the old version's data, for a rollback after the commit point.
    #[arg(long, value_name = "ID", help_heading = "Rollback options")]
    pub hold_back: Option<u32>,
    /// Start the new version read-only on this host, and ask before the commit point. Writes remain paused meanwhile.
    #[arg(long, help_heading = "Rollback options")]
    pub confirm: bool,
    /// Upgrade the node that was held back.
    #[arg(long, conflicts_with = "rollback", help_heading = "Rollback options")]
    pub finish: bool,
    /// Return to the old version instead of resuming.
    #[arg(long, help_heading = "Rollback options")]
    pub rollback: bool,
    /// After the commit point: return to the node that was held back, and discard all writes of the new version.
    #[arg(long, requires = "rollback", help_heading = "Rollback options")]
    pub accept_loss: bool,
    /// How long to wait for the other hosts' checks, while the cluster serves.
    #[arg(long, value_name = "SECONDS", default_value_t = 3600)]
    pub wait: u32,
    /// How long another host may be silent before the upgrade is rolled back.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u32).range(5..))]
    pub timeout: u32,
    /// Log of the restarted server [default: its present log file, or server.log in the data directory].
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    #[command(flatten)]
    pub format: Format,
}
