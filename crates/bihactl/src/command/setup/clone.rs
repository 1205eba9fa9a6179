//! `bihactl clone`: turns a copy of a node's data directory into the first node of a new cluster.
//!
//! biha is removed from the copy, PostgreSQL recovers it from its own WAL, and the result is converted like any other server. Each
//! step can be repeated. Nothing connects to the original cluster or to its archive.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::Result;
use biha_core::confinement::NewTablespaces;
use biha_core::{Mode, NodeId};
use biha_io::database_copies::DatabaseCopies;
use biha_pgdata::{Action, Procedure, paths, tablespaces};
use clap::Args;
use serde_json::json;

use crate::checks::{self, Findings};
use crate::conf::RECOVERY_TARGETS;
use crate::hint::{self, Placeholder};
use crate::host::datadir::{Content, DataDir};
use crate::host::pid_file;
use crate::local_server::LocalServer;
use crate::local_server::temporary::confinement::{self, Links};
use crate::local_server::temporary::{PrivateServer, RecoveryEnd};
use crate::node_files::NodeFiles;
use crate::ops::setup::addresses;
use crate::ops::setup::existing_node::ExistingNode;
use crate::ops::setup::options::NodeOptions;
use crate::ops::setup::receipt::Receipt;
use crate::ops::setup::restore::{make_config_files, remove_settings, set_signal, write_settings};
use crate::ops::setup::{former_doubt, init, removal, shared};
use crate::outcome::{Advice, failed};
use crate::sql::os_user;
use crate::steps::inherited::Inherited;
use crate::{files, report, ui};

/// Settings that keep the new cluster away from the original's archive, publishers, poolers and machines.
const DETACHED: [(&str, &str); 8] = [
    ("archive_mode", "off"),
    ("restore_command", ""),
    ("archive_cleanup_command", ""),
    ("recovery_end_command", ""),
    ("max_logical_replication_workers", "0"),
    ("external_pid_file", ""),
    ("biha.event_command", ""),
    ("biha.fence_command", ""),
];

/// Turn a copy of a node's data directory into the first node of a new cluster.
///
/// Use it to create a test or staging system from a snapshot, a cloned virtual machine or a base backup. The copy's
/// server must be stopped. The new cluster gets its own certificates and password, and the original cluster is never
/// contacted. Archiving, subscriptions and biha's event and fence commands are disabled, and all replication slots are
/// dropped.
#[derive(Debug, Args)]
pub struct CloneCopy {
    /// Options that every node has.
    #[command(flatten)]
    pub node: NodeOptions,
    /// Name of a superuser of the copy [default: the operating system user].
    #[arg(short = 'U', long, value_name = "NAME", help_heading = "Server options")]
    pub username: Option<String>,
    /// Do not encrypt replication and copies. "bihactl encryption on" can do so later.
    #[arg(long, help_heading = "Cluster options")]
    pub no_encryption: bool,
    /// Write the magic string to this file (mode 0600) instead of printing it.
    #[arg(short = 'f', long, value_name = "FILE", help_heading = "Cluster options")]
    pub magic_file: Option<PathBuf>,
    /// Continue although the address is that of an original node, or the copy uses files outside of its directory.
    #[arg(long)]
    pub force: bool,
    /// If this command has already cloned the data directory, succeed and only output the magic string again.
    #[arg(long)]
    pub if_not_exists: bool,
}

pub fn run(args: &CloneCopy) -> Result<()> {
    let node = &args.node;
    let mut findings = Findings::default();
    checks::user(&mut findings, &node.pgdata);
    checks::host(&mut findings, &node.host);
    findings.report()?;
    let receipt = Receipt { pgdata: &node.pgdata, request: json!({"clone": node.host, "port": node.port}) };
    if args.if_not_exists
        && receipt.exists()?
        && let Some(existing) = ExistingNode::find(node, NodeId(init::DEFAULT_NODE_ID), Mode::Regular)?
    {
        existing.confirm(None)?;
        return match node.dry_run {
            true => Ok(()),
            false => shared::give_magic(&existing.magic()?.encode()?, args.magic_file.as_deref(), None),
        };
    }
    let dir = DataDir::probe(&node.pgdata)?;
    let server = LocalServer::probe(&dir, node.config_file.as_deref(), node.bindir.as_deref())?;
    let dir = if node.dry_run { dir } else { shared::without_private_server(dir, &server)? };
    check(args, &dir, &server)?;
    let inherited = Inherited::read(&dir.path)?;
    if let Some(original) = &inherited.listen_addresses {
        addresses::of_copy(node, original)?;
    }
    former_doubt::warn(&dir.path);
    if node.dry_run {
        ui::result("would be done:");
        ui::result("  removing the identity and the secrets of the original cluster from the copy");
        ui::result(
            "  turning off archiving, subscriptions and biha's commands, and dropping the replication slots",
        );
        ui::result("  recovering the copy from its own WAL");
        ui::result("  turning it into the first node of a new cluster");
        return Ok(());
    }
    report::record_change();
    let links = Links::of_copy(&dir.path)?;
    links.refuse_shared(None)?;
    links.hard.iter().try_for_each(|link| links.replace_by_copy(link))?;
    Receipt::remove(&dir.path)?;
    inherited.tell(node.successor(), &DETACHED.map(|(name, _)| name));
    pid_file::remove_from_copy(&dir.path)?;
    detach(&dir, &server, &args.username.clone().unwrap_or_else(os_user))?;
    recover(args, &dir, &server)?;
    let conversion =
        init::InitOptions::conversion(node.clone(), args.username.clone(), args.magic_file.clone());
    let converted = init::run(&init::InitOptions {
        no_encryption: args.no_encryption,
        is_copy: true,
        original_addresses: inherited.listen_addresses,
        was_member: dir.biha,
        ..conversion
    });
    // The node is complete even if it has not taken its role in time.
    if DataDir::probe(&dir.path)?.biha {
        receipt.write()?;
    }
    converted
}

fn check(args: &CloneCopy, dir: &DataDir, server: &LocalServer) -> Result<()> {
    let (node, path) = (&args.node, dir.path.display());
    let mut findings = Findings::default();
    if !matches!(dir.content, Content::Cluster(_)) {
        findings.error(
            format!("\"{path}\" is not a complete data directory"),
            "Copy a node's data directory there first.",
        );
    } else if dir.running.is_some() {
        findings.error(
            format!("a server is running in \"{path}\""),
            "If it is the copy, stop it and repeat the command.",
        );
    } else if dir.file(paths::REFEREE).exists() {
        findings.error(format!("\"{path}\" is a copy of a referee, which has no data"), "Copy another node.");
    }
    findings.report()?;
    let mut findings = Findings::default();
    let mut port = node.port;
    let mut used = links(dir)?;
    if server.config_file.exists() {
        confinement::require_own_directory(server)?;
        if server.config_file.starts_with(&dir.path) {
            used.extend([server.config_file.clone(), dir.file(&server.setting("hba_file")?)]);
        }
        port = port.or(server.setting("port")?.parse().ok());
    }
    let own = fs::canonicalize(&dir.path)?;
    let outside =
        used.iter().filter_map(|path| fs::canonicalize(path).ok()).filter(|path| !path.starts_with(&own));
    for path in outside.filter(|_| !args.force) {
        findings.error(
            format!("the copy uses \"{}\", which may belong to the original", path.display()),
            "Copy it too, and make the link or the setting point to the copy. Then repeat the command \
             with --force.",
        );
    }
    let members = NodeFiles::read(&dir.path).map(|files| files.config.members).unwrap_or_default();
    let same = members.iter().find(|(_, member)| member.host == node.host && Some(member.port) == port);
    if let Some((id, member)) = same.filter(|_| !args.force) {
        findings.error(
            format!("{}:{} is the address of node {id} of the original cluster", member.host, member.port),
            "Give the copy another --host or --port. If the original is in another network, add --force.",
        );
    } else if let Some(port) = port {
        checks::ports(&mut findings, port, shared::biha_port(node, port)?, false);
    }
    findings.report()
}

/// The entries of a data directory that may be symbolic links to data. A copy of a link still leads to the original.
fn links(dir: &DataDir) -> Result<Vec<PathBuf>> {
    let tablespaces = tablespaces::list(&dir.path)?.into_iter();
    let mapped = confinement::mapped_tablespaces(&dir.path)?.into_iter().map(|(_, location)| location);
    Ok(tablespaces.chain(mapped).chain([dir.file("pg_wal")]).collect())
}

/// Removes everything with which the copy would act as a part of the original cluster.
fn detach(dir: &DataDir, server: &LocalServer, superuser: &str) -> Result<()> {
    if !matches!(dir.mode, 0o700 | 0o750) {
        fs::set_permissions(&dir.path, Permissions::from_mode(0o700))?;
    }
    make_config_files(dir, server, superuser)?;
    write_settings(dir, &DETACHED.map(|(name, value)| (name, value.to_owned())))?;
    remove_settings(dir, &RECOVERY_TARGETS)?;
    if dir.biha {
        ui::say("removing the identity and the secrets of the original cluster from the copy");
        removal::out_of_copy(Procedure::Clone, dir, server, dir.file(&server.setting("hba_file")?))?;
    }
    // The consumers of the copied slots connect to the original, so the slots would retain WAL for ever.
    Procedure::Clone.entries(Action::Empty).try_for_each(|name| files::empty(&dir.file(name), false))
}

/// Applies the WAL that the copy contains. A snapshot of a running server needs that, and a follower must leave recovery.
fn recover(args: &CloneCopy, dir: &DataDir, server: &LocalServer) -> Result<()> {
    ui::say("recovering the copy from its own WAL");
    set_signal(dir, "recovery.signal")?;
    // PostgreSQL demands a restore_command for such a recovery.
    let settings = ["restore_command=false", "recovery_target_timeline=latest"].map(str::to_owned);
    match PrivateServer::recover(
        server,
        shared::timeout(&args.node),
        NewTablespaces::IfUnoccupied,
        &settings,
    )? {
        RecoveryEnd::Promoted(private) => private.stop()?,
        RecoveryEnd::Exited(log) => {
            return Err(failed(format!("the copy could not be recovered; its server's log says:\n{log}"))
                .hint(format!(
                    "A copy must be an atomic snapshot or a base backup \
             with its WAL. For a backup that needs the archive: {}",
                    hint::first_node("init", Placeholder::Dir).option("--from-backup", Placeholder::Command)
                )));
        }
    }
    if let Some(damage) = DatabaseCopies::load(&dir.path)?.damage() {
        return Err(failed(damage.to_string()).hint("Make another copy."));
    }
    Ok(DatabaseCopies::remove(&dir.path)?)
}
