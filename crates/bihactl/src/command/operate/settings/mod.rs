//! `bihactl settings`: PostgreSQL parameters, client rules and biha's cluster settings for all nodes.

mod change;
mod cluster_settings;
mod import;
mod input;
mod logins;
mod nodes;
mod removed_rules;
mod rollback;
mod show;
mod superuser;

use std::path::PathBuf;

use anyhow::Result;
use biha_core::NodeId;
use clap::{Args, Subcommand};

use self::cluster_settings::{Wanted, is_cluster_setting, similar_setting};
use crate::conf::{Parameters, Role};
use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::outcome::Advice;
use crate::report::Format;
use crate::sql::parameters::{self, Version};
use crate::sql::{Client, ClusterView, Login, NodeView};
use crate::ui;

/// `bihactl settings ...`.
#[derive(Debug, Subcommand)]
pub enum Settings {
    /// Show the cluster parameters, and the nodes that do not run with them.
    Show {
        /// Also show biha's cluster settings, such as the durability and each node's priority and site.
        #[arg(short = 'a', long)]
        all: bool,
        #[command(flatten)]
        options: Reading,
    },
    /// Set parameters on all nodes, or biha's cluster settings.
    Set {
        /// A parameter or cluster setting with its value, without the quotes of postgresql.conf.
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = input::assignment)]
        assignments: Vec<(String, String)>,
        /// The nodes that the values are for.
        #[arg(long, value_enum, default_value = "all")]
        role: Role,
        /// The node whose biha.node_priority, biha.site, biha.can_be_leader or biha.can_vote is meant.
        #[arg(long, value_name = "ID", value_parser = crate::parse::node_id, conflicts_with = "role")]
        node: Option<u32>,
        #[command(flatten)]
        options: Changing,
    },
    /// Remove cluster parameters, so that each node's own files apply again.
    ///
    /// A cluster setting returns to its default.
    Reset {
        /// A parameter or cluster setting.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// The role for which the values were set.
        #[arg(long, value_enum, default_value = "all")]
        role: Role,
        /// The node whose biha.node_priority, biha.site, biha.can_be_leader or biha.can_vote is meant.
        #[arg(long, value_name = "ID", value_parser = crate::parse::node_id, conflicts_with = "role")]
        node: Option<u32>,
        #[command(flatten)]
        options: Changing,
    },
    /// Show how a file or an earlier version differs from the cluster parameters.
    Diff {
        /// The file to compare; "-" is standard input.
        #[arg(short = 'f', long, value_name = "FILE", required_unless_present = "version")]
        file: Option<PathBuf>,
        /// The version to compare.
        #[arg(conflicts_with = "file")]
        version: Option<i32>,
        #[command(flatten)]
        options: Reading,
    },
    /// Replace all cluster parameters and client rules with those of a file.
    ///
    /// The cluster settings that the file names are set too. All other cluster settings keep their values.
    Apply {
        /// A file in the format that "show" prints; "-" is standard input.
        #[arg(short = 'f', long, value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        options: Changing,
    },
    /// Edit the cluster parameters, client rules and cluster settings with $VISUAL or $EDITOR.
    Edit(Changing),
    /// List the versions of the cluster parameters, with author, time and changes.
    History(Reading),
    /// Restore the parameters of an earlier version, as a new version.
    Rollback {
        /// The version to restore; 0 has no parameters.
        version: i32,
        #[command(flatten)]
        options: Changing,
    },
    /// Turn the settings and client rules in the leader's files into those of the cluster.
    Import(Changing),
}

/// The options of the commands that only read.
#[derive(Debug, Args)]
pub struct Reading {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// The options of the commands that change the parameters.
#[derive(Debug, Args)]
pub struct Changing {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Seconds to wait until the nodes have applied the change.
    #[arg(short = 't', long, value_name = "SECONDS", default_value_t = 30)]
    pub timeout: u64,
    /// Store client rules even if they lock out the login that this command uses.
    #[arg(long)]
    pub force: bool,
    /// Make the trial starts and show the changes, but change nothing.
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// How to print the result.
    #[command(flatten)]
    pub format: Format,
}

impl Settings {
    /// The output option, if the command changes the parameters.
    pub fn format(&self) -> Option<Format> {
        match self {
            Settings::Show { .. } | Settings::History(_) | Settings::Diff { .. } => None,
            Settings::Set { options, .. }
            | Settings::Reset { options, .. }
            | Settings::Apply { options, .. }
            | Settings::Rollback { options, .. }
            | Settings::Edit(options)
            | Settings::Import(options) => Some(options.format),
        }
    }

    /// How the cluster is reached.
    pub fn connect(&self) -> &Connect {
        match self {
            Settings::Show { options, .. } | Settings::History(options) | Settings::Diff { options, .. } => {
                &options.connect
            }
            Settings::Set { options, .. }
            | Settings::Reset { options, .. }
            | Settings::Apply { options, .. }
            | Settings::Rollback { options, .. }
            | Settings::Edit(options)
            | Settings::Import(options) => &options.connect,
        }
    }
}

/// A cluster with a session on its leader.
struct Cluster {
    login: Login,
    leader: Client,
    view: ClusterView,
}

impl Cluster {
    fn reach(args: &Connect) -> Result<Cluster> {
        let login = connect::login(args)?;
        let (leader, view) = connect::leader(args, &login)?;
        Ok(Cluster { login, leader, view })
    }

    fn leader_id(&self) -> Option<NodeId> {
        self.view.leader().map(NodeView::node_id)
    }
}

/// Runs one of the commands.
pub fn run(command: &Settings) -> Result<()> {
    match command {
        Settings::Show { all, options } => show::current(options, *all),
        Settings::History(options) => show::history(options),
        Settings::Diff { file, version, options } => show::diff(options, file.as_deref(), *version),
        Settings::Set { assignments, role, node, options } => {
            let values = assignments.iter().map(|(name, value)| (name.as_str(), Some(value.as_str())));
            set(options, *role, *node, values).map_err(|error| {
                let similar = assignments.iter().filter_map(|(name, _)| similar_setting(name));
                similar.fold(error, |error, name| {
                    error.hint(format!("Perhaps you meant the cluster setting {name}."))
                })
            })
        }
        Settings::Reset { names, role, node, options } => {
            set(options, *role, *node, names.iter().map(|name| (name.as_str(), None)))
        }
        Settings::Apply { file, options } => {
            let (wanted, settings) = input::read(file)?;
            let present =
                || Ok(parameters::current(&mut Cluster::reach(&options.connect)?.leader)?.parameters);
            input::confirm_if_empty(&wanted, present, options.dry_run)?;
            change::with_settings(options, &settings, Some(|_: &mut Client, _: Version| Ok(wanted)))
        }
        Settings::Rollback { version, options } => rollback::run(options, *version),
        Settings::Import(options) => {
            change::run(options, |leader, current| import::from_leader(leader, current.parameters))
        }
        Settings::Edit(options) => change::edit(options),
    }
}

fn warn_of_unset(parameters: &Parameters, name: &str) {
    let is_set = |role: &Role| parameters.of(*role).any(|(other, _)| other.eq_ignore_ascii_case(name));
    match Role::EACH.into_iter().find(is_set) {
        Some(role) => ui::warn(
            &format!("{name} is set only for another role, and keeps that value"),
            &format!(
                "To remove that value: {}",
                bihactl("settings reset").option("--role", role.name()).arg(name)
            ),
        ),
        None => ui::warn(
            &format!("{name} is not set as a cluster parameter"),
            &format!("To see what is set: {}", bihactl("settings show --all")),
        ),
    }
}

/// Sets the names that have a value, and resets the others.
fn set<'a>(
    args: &Changing,
    role: Role,
    node: Option<u32>,
    values: impl Iterator<Item = (&'a str, Option<&'a str>)>,
) -> Result<()> {
    let (own, parameters): (Vec<_>, Vec<_>) =
        values.partition(|(name, _)| node.is_some() || is_cluster_setting(name));
    let mut settings = Wanted::default();
    own.into_iter().try_for_each(|(name, value)| settings.set(role, node.map(NodeId), name, value))?;
    let make = |_: &mut Client, mut current: Version| {
        for (name, value) in &parameters {
            match value {
                Some(value) => current.parameters.set(role, name, value),
                None if current.parameters.reset(role, name) => {}
                None => warn_of_unset(&current.parameters, name),
            }
        }
        Ok(current.parameters)
    };
    change::with_settings(args, &settings, (!parameters.is_empty()).then_some(make))
}
