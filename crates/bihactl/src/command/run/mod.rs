//! `bihactl run`: makes this machine's node, or has it join its cluster, and runs its server. It is made to be the first process of
//! a container, and needs none.
//!
//! The variables of the environment say which nodes there are. What is to be done follows from what the volumes hold, so it can be
//! interrupted at any moment, and run again.

mod account;
mod arguments;
mod client_rules;
mod configuration;
mod discovery;
mod environment;
mod first_node;
mod forward;
mod init_scripts;
mod join;
mod layout;
mod no_data;
mod server;
mod variables;
mod volume;

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;

use self::environment::Environment;
use self::server::Server;
use self::volume::Found;
use crate::checks::{self, Findings};
use crate::directory_state::DirectoryState;
use crate::host::datadir::DataDir;
use crate::host::tools::Tools;
use crate::local_server::LocalServer;
use crate::ui;

/// Create the local node or join it to its cluster, and run its server.
///
/// The command is designed as the first process of a container, but also works outside one. Environment variables
/// configure it.
///
/// SIGTERM and SIGINT stop the server, after a switchover if this node is the leader.
#[derive(Debug, Args)]
#[command(after_help = variables::help())]
pub struct Run {
    /// Server options, such as -c work_mem=64MB; or another command to run instead of the server.
    #[arg(value_name = "OPTIONS", trailing_var_arg = true, allow_hyphen_values = true)]
    pub arguments: Vec<String>,
}

/// Up to version 15, PostgreSQL installs its server under both names.
const SERVER_NAMES: [&str; 2] = ["postgres", "postmaster"];

/// Runs until a signal comes or the server ends.
pub fn run(args: &Run) -> Result<()> {
    let options = match args.arguments.split_first() {
        Some((first, rest)) if SERVER_NAMES.iter().any(|name| Path::new(first).ends_with(name)) => rest,
        // As in the official image, anything else is another command to run.
        Some((first, rest)) if !first.starts_with('-') => return execute(Command::new(first).args(rest)),
        _ => &args.arguments[..],
    };
    if let Some(question) = arguments::question(options) {
        return execute(Command::new(Tools::find(None, None)?.bindir.join("postgres")).arg(question));
    }
    let mut environment = Environment::read()?;
    environment.pgdata = volume::data_directory(&environment.pgdata);
    account::assume(&environment)?;
    let arguments = arguments::read(options, &environment)?;
    let pgdata = &environment.pgdata;
    let mut findings = Findings::default();
    checks::user(&mut findings, pgdata);
    findings.report()?;
    let routing_socket = forward::start(&environment)?;
    let mut lock = volume::claim(&environment)?;
    if !server::await_upgrade(pgdata) {
        return Ok(());
    }
    if volume::inspect(&environment)? == Found::Node {
        volume::check_owner(&environment)?;
        lock = volume::rejoin(&mut environment, lock)?;
    }
    if volume::inspect(&environment)? == Found::Nothing {
        join::join(&environment, &arguments, &Tools::find(None, None)?)?;
    }
    loop {
        let server = LocalServer::probe(&DataDir::probe(&environment.pgdata)?, None, None)?;
        let result =
            Server::new(&server, &environment, &arguments).reporting_at(routing_socket.clone()).run();
        let is_upgrading = DirectoryState::of(&server.pgdata).iter().any(|state| match state {
            DirectoryState::StoppedByUpgrade => true,
            DirectoryState::UpgradeInProgress => result.is_ok(),
            DirectoryState::UnfinishedRestore(_) | DirectoryState::Off { .. } => false,
        });
        if !is_upgrading || !server::await_upgrade(&server.pgdata) {
            drop(lock);
            return result;
        }
    }
}

/// Replaces this process by another program.
fn execute(command: &mut Command) -> Result<()> {
    if let Err(error) = account::provide_name(command) {
        ui::warn(&format!("{error:#}"), "");
    }
    Err(command.exec()).with_context(|| format!("could not run \"{}\"", command.get_program().display()))
}

/// The words that `init` and `add` have in common.
fn node_words(command: &str, environment: &Environment) -> Vec<String> {
    let own = environment.own();
    let site = environment.site.iter().map(|site| format!("--site={site}"));
    let words = [
        command.to_owned(),
        format!("--pgdata={}", environment.pgdata.display()),
        format!("--biha-node-id={}", environment.id),
        format!("--host={}", own.host),
        format!("--port={}", own.port),
        format!("--biha-port={}", own.control_port()),
        format!("--http-listen={}", environment.http_listen),
    ];
    words.into_iter().chain(site).collect()
}

/// Parses the options of a command as if they had been typed, so that they get the same checks and defaults. The first
/// word is the name of the command.
fn parse<T: Args>(words: &[String]) -> Result<T> {
    let (name, options) = words.split_first().context("no command")?;
    let program = format!("bihactl {name}");
    let command = T::augment_args(clap::Command::new("bihactl").bin_name(&program));
    let matches = command.try_get_matches_from([&program].into_iter().chain(options))?;
    Ok(T::from_arg_matches(&matches)?)
}
