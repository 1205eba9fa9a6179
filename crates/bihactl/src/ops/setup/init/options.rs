//! The options of `bihactl init`, their checks, and what follows from them for the node.

use std::path::PathBuf;

use anyhow::Result;
use biha_core::{Level, Mode, NodeId, Settings, WhenUnavailable};
use clap::{ArgGroup, Args};

use crate::checks::Findings;
use crate::hint::{self, Placeholder};
use crate::ops::setup::options::{NodeOptions, Recovery};
use crate::ops::setup::shared;
use crate::ops::setup::without_effect::InitWithoutEffect;
use crate::plan::NodeSpec;
use crate::secret::ConnectionString;
use crate::settings::Wanted;
use crate::{parse, ui};

pub const DEFAULT_NODE_ID: u32 = 1;
/// The value of `sync_standbys_min` that turns relaxed mode off.
const STRICT: i32 = -1;

/// How the first node is created. The doc comments of the fields are help texts.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("takeover").args(["from_patroni", "promote"])))]
#[command(group(ArgGroup::new("replays").args(["from_backup", "promote"])))]
pub struct InitOptions {
    /// Options that every node has.
    #[command(flatten)]
    pub node: NodeOptions,
    /// ID of this node, unique in the cluster.
    #[arg(short = 'I', long, value_name = "N", default_value_t = DEFAULT_NODE_ID, value_parser = clap::value_parser!(u32).range(1..=i32::MAX as i64), help_heading = "Node options")]
    pub biha_node_id: u32,
    /// Convert the existing server in the data directory into the first node.
    #[arg(long, conflicts_with_all = ["options", "from_backup"], help_heading = "Conversion options")]
    pub convert: bool,
    /// With --convert: take the running primary over from a paused Patroni that runs with this file or directory.
    #[arg(long, value_name = "FILE", requires = "convert", conflicts_with_all = ["no_restart", "username", "sync_standbys", "sync_standbys_min"], help_heading = "Conversion options")]
    pub from_patroni: Option<PathBuf>,
    /// With --convert: promote the running standby in the data directory, as soon as its source is demoted.
    #[arg(long, requires = "convert", conflicts_with_all = ["no_restart", "conninfo"], help_heading = "Conversion options")]
    pub promote: bool,
    /// With --from-patroni or --promote: continue despite what a refusal has named so. Can be repeated.
    #[arg(long, value_name = "NAME", requires = "takeover", help_heading = "Conversion options")]
    pub accept: Vec<String>,
    /// If the data directory already is this node, succeed and only output the magic string again.
    #[arg(long)]
    pub if_not_exists: bool,
    /// The backup from which a lost cluster is rebuilt.
    #[command(flatten)]
    pub recovery: Recovery,
    /// With --from-backup: continue although a server answers at a former member's address. With --promote: the source is lost, with
    /// the WAL that is not archived.
    #[arg(long, requires = "replays", help_heading = "Backup options")]
    pub force: bool,
    /// With --convert: superuser connection string for the running server [default: the operating system user on the
    /// local socket].
    #[arg(long, value_name = "CONNINFO", requires = "convert", help_heading = "Conversion options")]
    pub conninfo: Option<ConnectionString>,
    /// With --convert of a running server: leave the restart to the operator.
    #[arg(long, requires = "convert", conflicts_with = "start", help_heading = "Conversion options")]
    pub no_restart: bool,
    /// Name of the superuser [default: the operating system user].
    #[arg(short = 'U', long, value_name = "NAME", help_heading = "Server options")]
    pub username: Option<String>,
    /// Votes needed to elect a leader; takes effect once the cluster has that many voters [default: the majority of
    /// voters].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100), help_heading = "Cluster options")]
    pub nquorum: Option<u32>,
    /// Running nodes needed to accept writes; takes effect once the cluster has that many nodes [default: nquorum].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100), help_heading = "Cluster options")]
    pub minnodes: Option<u32>,
    /// Durability level: node (acknowledged commits survive the loss of any node), site (of any site) or async. While too
    /// few nodes or sites are available, commits wait, unless ",continue" is appended [default: node,continue].
    #[arg(long, value_name = "LEVEL[,continue]", value_parser = parse::durability, conflicts_with_all = ["sync_standbys", "sync_standbys_min"], help_heading = "Cluster options")]
    pub durability: Option<(Level, WhenUnavailable)>,
    /// Instead of a level: each commit waits for this many other nodes.
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u32).range(0..=100), help_heading = "Cluster options")]
    pub sync_standbys: Option<u32>,
    /// Relaxed mode: the minimum number of nodes that a commit waits for while standbys are missing; -1 is strict.
    #[arg(
        long,
        value_name = "K",
        default_value_t = STRICT,
        allow_negative_numbers = true,
        value_parser = clap::value_parser!(i32).range(-1..=100),
        help_heading = "Cluster options"
    )]
    pub sync_standbys_min: i32,
    /// Do not encrypt replication and copies. "bihactl encryption on" can do so later.
    #[arg(long, help_heading = "Cluster options")]
    pub no_encryption: bool,
    /// Write the magic string to this file (mode 0600) instead of printing it.
    #[arg(short = 'f', long, value_name = "FILE", help_heading = "Cluster options")]
    pub magic_file: Option<PathBuf>,
    /// Additional options for initdb, quoted as in a shell.
    #[arg(
        short = 'o',
        long,
        value_name = "OPTIONS",
        allow_hyphen_values = true,
        conflicts_with = "from_backup",
        help_heading = "Server options"
    )]
    pub options: Option<String>,
    /// Accepted for scripts that were written for BiHA.
    #[command(flatten)]
    pub without_effect: InitWithoutEffect,
    /// The settings that a restore has found in its backup. The options take precedence.
    #[arg(skip)]
    pub former_settings: Option<Settings>,
    /// The server is a copy or a restored backup, and so has none of the standbys that its settings name.
    #[arg(skip)]
    pub is_copy: bool,
    /// `listen_addresses` of the member of which the server is a copy.
    #[arg(skip)]
    pub original_addresses: Option<String>,
    /// The server is a copy of a member, from which biha has been removed.
    #[arg(skip)]
    pub was_member: bool,
}

impl InitOptions {
    /// The options of `bihactl init --convert`, with the defaults for all that are not given here.
    pub fn conversion(
        node: NodeOptions,
        username: Option<String>,
        magic_file: Option<PathBuf>,
    ) -> InitOptions {
        InitOptions {
            node,
            biha_node_id: DEFAULT_NODE_ID,
            convert: true,
            from_patroni: None,
            promote: false,
            accept: Vec::new(),
            if_not_exists: false,
            recovery: Recovery::default(),
            force: false,
            conninfo: None,
            no_restart: false,
            username,
            nquorum: None,
            minnodes: None,
            durability: None,
            sync_standbys: None,
            sync_standbys_min: STRICT,
            no_encryption: false,
            magic_file,
            options: None,
            without_effect: InitWithoutEffect::default(),
            former_settings: None,
            is_copy: false,
            original_addresses: None,
            was_member: false,
        }
    }

    pub(super) fn is_asynchronous(&self) -> bool {
        matches!(self.durability, Some((Level::Async, _))) || self.sync_standbys == Some(0)
    }

    pub(super) fn chooses_durability(&self) -> bool {
        self.durability.is_some() || self.sync_standbys.is_some()
    }
}

pub(super) fn check_durability(findings: &mut Findings, args: &InitOptions) {
    if let Some((level @ (Level::Node | Level::Site), WhenUnavailable::Wait)) = args.durability {
        let needed = if level == Level::Site { "a node at another site" } else { "a follower" };
        findings.warn(
            format!("with durability {} commits wait until the cluster has {needed}", level.name()),
            format!("Add it with: {}", add_follower(args)),
        );
    }
    if matches!(args.durability, Some((Level::Site, _))) && args.node.site.is_none() {
        findings.error(
            "durability site needs the site of this node",
            "Add --site NAME. In a container, set BIHA_SITE.",
        );
    }
}

/// The command that adds a follower. A converted primary usually has standbys, which need no copy.
fn add_follower(args: &InitOptions) -> String {
    let command = hint::add_node(Placeholder::Dir);
    match args.convert && !args.is_copy {
        true => format!("{command}. For an existing standby, add --convert-standby."),
        false => command.to_string(),
    }
}

/// Checks the options that become settings of the cluster.
pub(super) fn check_cluster_options(findings: &mut Findings, args: &InitOptions) {
    for (name, number) in [("nquorum", args.nquorum), ("minnodes", args.minnodes)] {
        if let Some(number) = number.filter(|number| *number > 1) {
            ui::note(&format!(
                "{name} {number} takes effect once the cluster has {number} nodes. Until then it is the majority."
            ));
        }
    }
    if args.sync_standbys_min > i32::try_from(args.sync_standbys.unwrap_or(0)).unwrap_or(i32::MAX) {
        findings.error("--sync-standbys-min is larger than --sync-standbys", "");
    }
    check_durability(findings, args);
    if args.sync_standbys > Some(0) {
        findings.warn(
            "with --sync-standbys commits wait until the cluster has followers",
            format!("Add them with: {}", add_follower(args)),
        );
    }
}

/// What the options ask of postgresql.biha.conf.
pub(super) fn wanted_settings<'a>(args: &'a InitOptions, node: &'a NodeSpec) -> Wanted<'a> {
    Wanted { nquorum: args.nquorum, ..args.node.wanted_settings(node) }
}

pub(super) fn node_spec(args: &InitOptions, port: u16) -> Result<NodeSpec> {
    let biha_port = shared::biha_port(&args.node, port)?;
    Ok(NodeSpec {
        id: NodeId(args.biha_node_id),
        host: args.node.host.clone(),
        port,
        biha_port,
        mode: Mode::Regular,
        priority: args.node.priority,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conversion_has_the_defaults_of_the_command_line() {
        let command = InitOptions::augment_args(clap::Command::new("init"));
        let matches = command.get_matches_from(["init", "--convert", "-D", "/d", "--host", "h"]);
        let parsed: InitOptions = clap::FromArgMatches::from_arg_matches(&matches).expect("valid options");
        let built = InitOptions::conversion(parsed.node.clone(), None, None);
        assert_eq!(format!("{built:?}"), format!("{parsed:?}"));
    }
}
