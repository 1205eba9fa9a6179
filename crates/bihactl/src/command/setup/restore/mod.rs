//! `bihactl restore`: a backup becomes a standalone server beside the cluster.
//!
//! [`crate::ops::setup::restore`] explains the stages of the restore itself. This command then isolates the server from the cluster and starts
//! it. With `--from-replaced` the data comes from what a repair has replaced (`replaced.rs`). With `--verify` the server is compared with the
//! cluster, and deleted (`rehearsal/`). With `--in-place` its database replaces that of the cluster (`in_place/`).

mod in_place;
mod rehearsal;
mod replaced;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;

use crate::checks::{self, Findings};
use crate::host::datadir;
use crate::local_server::temporary::confinement;
use crate::local_server::{LocalServer, control};
use crate::ops::setup::options::Recovery;
use crate::ops::setup::receipt::Receipt;
use crate::ops::setup::restore::{Purpose, Restoration, write_settings};
use crate::outcome::incomplete;
use crate::secret::ConnectionString;
use crate::sql::os_user;
use crate::steps::inherited::Successor;
use crate::steps::restore_mark::Mark;
use crate::{hint, report, ui};

/// Restore a backup to a point in time, in a standalone server or in the whole cluster.
///
/// A standalone server is not a member of the cluster, archives nothing, and accepts only local connections. When you are done,
/// stop it and delete its directory. With --in-place, the restored database replaces that of the running cluster.
#[derive(Clone, Debug, Args)]
#[command(mut_arg("from_backup", |arg| arg.required_unless_present("from_replaced")))]
pub struct Restore {
    /// Data directory of the new server, which must be missing, empty, or an unfinished restore that may be deleted. With --in-place: the
    /// leader's data directory.
    #[arg(short = 'D', long, value_name = "DIR", help_heading = "Server options")]
    pub pgdata: PathBuf,
    /// Port of the new server.
    #[arg(short = 'p', long, value_parser = clap::value_parser!(u16).range(1..), required_unless_present_any = ["verify", "in_place"], help_heading = "Server options")]
    pub port: Option<u16>,
    /// The backup and the target.
    #[command(flatten)]
    pub recovery: Recovery,
    /// Instead of a backup, restore the data that a rewind, a trim or a re-clone has replaced: a directory in the node's pg_biha/pgsql_tmp.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["from_backup", "restore_command", "target", "target_timeline", "if_not_exists"], help_heading = "Backup options")]
    pub from_replaced: Option<PathBuf>,
    /// Rehearse the restore: recover the backup in DIR to the end of the archive, compare it with the cluster, and delete it.
    /// Exit status: 0 equal; 1 different, or the restore has failed; 2 the rehearsal could not run; 4 not all data was compared.
    #[arg(long, conflicts_with_all = ["from_replaced", "target", "if_not_exists", "log"], requires = "cluster", help_heading = "Rehearsal options")]
    pub verify: bool,
    /// With --verify: the data directory of a local member, or a superuser's connection string.
    #[arg(long, value_name = "DIR|CONNINFO", requires = "verify", help_heading = "Rehearsal options")]
    pub cluster: Option<ConnectionString>,
    /// Take the whole cluster back to the target, and discard all later changes. Run this on the leader's host.
    #[arg(long, conflicts_with_all = ["from_replaced", "verify", "port", "log"], help_heading = "In-place options")]
    pub in_place: bool,
    /// With --in-place: accept the loss of this object, as slot:NAME, subscription:NAME, database:NAME or tablespace:NAME. This option can be repeated.
    #[arg(long, value_name = "KIND:NAME", requires = "in_place", help_heading = "In-place options")]
    pub accept: Vec<String>,
    /// With --in-place: check the cluster and show the planned steps, but restore nothing.
    #[arg(short = 'n', long, requires = "in_place", help_heading = "In-place options")]
    pub dry_run: bool,
    /// If this restore has already been completed in the data directory, succeed and change nothing.
    #[arg(long)]
    pub if_not_exists: bool,
    /// Name of a superuser of the backup [default: the operating system user; with --in-place, the user that initdb has created].
    #[arg(short = 'U', long, value_name = "NAME", help_heading = "Server options")]
    pub username: Option<String>,
    /// Directory of PostgreSQL's programs [default: found through PATH, pg_config or the standard locations].
    #[arg(long, value_name = "DIR", help_heading = "Server options")]
    pub bindir: Option<PathBuf>,
    /// Log file of the server [default: DIR.log beside the data directory].
    #[arg(short = 'l', long, value_name = "FILE", help_heading = "Server options")]
    pub log: Option<PathBuf>,
    /// Seconds to wait for a server, the archive or a follower without progress. Recovery may take as long as it needs.
    #[arg(short = 't', long, value_name = "SECONDS", default_value_t = 60, help_heading = "Server options")]
    pub timeout: u64,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// Restores a backup beside the cluster, for point-in-time recovery.
pub fn run(args: &Restore) -> Result<()> {
    let mut findings = Findings::default();
    checks::user(&mut findings, &args.pgdata);
    findings.report()?;
    if args.in_place {
        return in_place::run(args);
    }
    let restoration = Restoration {
        pgdata: &args.pgdata,
        config_file: None,
        bindir: args.bindir.as_deref(),
        user: args.username.clone().unwrap_or_else(os_user),
        timeout: Duration::from_secs(args.timeout.max(1)),
        recovery: &args.recovery,
        fallback_restore_command: None,
        purpose: Purpose::Standalone,
    };
    match (&args.cluster, args.port) {
        (Some(cluster), _) => {
            rehearsal::run(Restoration { purpose: Purpose::Rehearsal, ..restoration }, cluster)
        }
        (None, port) => restore_standalone(args, &restoration, port.context("the port is missing")?),
    }
}

fn restore_standalone(args: &Restore, restoration: &Restoration<'_>, port: u16) -> Result<()> {
    let receipt = receipt(args, restoration, port);
    if args.if_not_exists && receipt.exists()? && Mark::read(&args.pgdata)?.is_none() {
        ui::say(&format!("this backup is restored in \"{}\" already", args.pgdata.display()));
        if datadir::running(&args.pgdata)?.is_none() {
            ui::note("its server is not running, and is not started");
        }
        return Ok(());
    }
    restoration.check_directory()?;
    let mut findings = Findings::default();
    checks::free_port(&mut findings, port, "--port");
    findings.report()?;

    let mut former_cluster = None;
    let mut is_exact = true;
    match &args.from_replaced {
        Some(set) => is_exact = replaced::restore(set, restoration)?,
        None => former_cluster = Some(restoration.restore_and_recover()?),
    }

    let (dir, server) = restoration.probe()?;
    let isolation = isolating_settings(port);
    write_settings(&dir, &isolation)?;
    control::start_server(&server, &log_file(args, &dir.path), restoration.timeout, &[])?;
    receipt.write()?;
    Mark::remove(&dir.path)?;

    if let Some(former_cluster) = &former_cluster {
        let disabled: Vec<&str> =
            isolation.iter().map(|(name, _)| *name).filter(|name| *name != "port").collect();
        former_cluster.inherited.tell(Successor::Standalone, &disabled);
    }
    let tablespaces = former_cluster.map(|mark| mark.tablespaces).unwrap_or_default();
    print_next_steps(&server, &tablespaces, &restoration.user)?;
    if !is_exact {
        return Err(incomplete("the server runs, but some of its files are newer than the rewind"));
    }
    Ok(())
}

/// The record by which `--if-not-exists` recognizes a completed restore with the same options.
fn receipt<'a>(args: &'a Restore, restoration: &Restoration<'_>, port: u16) -> Receipt<'a> {
    let Recovery { target_time, target_timeline, .. } = &args.recovery;
    let mut request =
        json!({"restore": restoration.command().expose(), "target_time": target_time, "port": port});
    // The receipts of earlier versions have only the keys above.
    let other_target = args.recovery.target().filter(|target| target_time.is_none() || target.is_exclusive);
    if other_target.is_some() || target_timeline.is_some() {
        request["target"] = json!([other_target, target_timeline]);
    }
    Receipt { pgdata: &args.pgdata, request }
}

fn log_file(args: &Restore, pgdata: &Path) -> PathBuf {
    if let Some(log) = &args.log {
        return log.clone();
    }
    // The components have no trailing slash.
    let mut name = pgdata.components().as_path().as_os_str().to_owned();
    name.push(".log");
    PathBuf::from(name)
}

fn print_next_steps(server: &LocalServer, tablespaces: &[PathBuf], user: &str) -> Result<()> {
    let pgdata = &server.pgdata;
    // The pg_hba.conf that is made for a backup without that file admits only the socket.
    let (host, port) = datadir::running(pgdata)?.context("the server has stopped")?.address();
    ui::say(&format!(
        "the server runs separately from the cluster, and archives nothing. To connect: {}",
        hint::client("psql", host, port).option("-U", user).database("postgres")
    ));
    ui::say(&format!(
        "to remove it: {} && {}",
        server.pg_ctl().words("stop"),
        hint::program("rm").option("-r", pgdata).args(tablespaces)
    ));
    Ok(())
}

/// Settings of a server that must be isolated from the cluster. Its configuration is that of a member, so it would
/// otherwise use that member's files, archive, clients and publishers.
fn isolating_settings(port: u16) -> Vec<(&'static str, String)> {
    let fixed = [("listen_addresses", "localhost"), confinement::NO_ARCHIVING, confinement::NO_WORKERS]
        .into_iter()
        .chain(confinement::SETTINGS);
    let fixed = fixed.map(|(name, value)| (name, value.to_owned()));
    std::iter::once(("port", port.to_string())).chain(fixed).collect()
}
