//! `bihactl run`: makes this machine's node, or has it join its cluster, and runs its server. It is made to be the first process of
//! a container, and needs none.
//!
//! The variables of the environment say which nodes there are. What is to be done follows from what the volumes hold, so it can be
//! interrupted at any moment, and run again.

mod discovery;
mod environment;
mod first_node;
mod forward;
mod join;
mod no_data;
mod server;
mod volume;

use std::os::unix::process::CommandExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use clap::Args;

use self::environment::Environment;
use self::server::Server;
use self::volume::Found;
use crate::checks::{self, Findings};
use crate::conf::with_biha_first;
use crate::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::tools::Tools;

/// Create the local node or join it to its cluster, and run its server.
///
/// The command is designed as the first process of a container, but also works outside one. Environment variables
/// configure it:
///
/// PGDATA is the data directory. BIHA_NODES lists all nodes, such as "db1 db2 db3", and BIHA_NODE_ID is the ID of this
/// node if its host name does not determine it. POSTGRES_PASSWORD, POSTGRES_USER, POSTGRES_DB and POSTGRES_INITDB_ARGS
/// work as in the official image; with the suffix _FILE they name a file that holds the value. BIHA_LEADER_PORT (5000)
/// forwards to the leader, and BIHA_FOLLOWER_PORT (5001) to a follower. BIHA_HTTP_LISTEN (*:8008) serves health checks.
/// With BIHA_REJOIN=on, a removed node joins again.
///
/// SIGTERM and SIGINT stop the server, after a switchover if this node is the leader.
#[derive(Debug, Args)]
pub struct Run {
    /// Server options, such as -c work_mem=64MB; or another command to run instead of the server.
    #[arg(value_name = "OPTIONS", trailing_var_arg = true, allow_hyphen_values = true)]
    pub arguments: Vec<String>,
}

/// Runs until a signal comes or the server ends.
pub fn run(args: &Run) -> Result<()> {
    let options = match args.arguments.split_first() {
        Some((first, rest)) if first == "postgres" => rest,
        // As in the official image, anything else is another command to run.
        Some((first, rest)) if !first.starts_with('-') => {
            let error = std::process::Command::new(first).args(rest).exec();
            return Err(error).with_context(|| format!("could not run \"{first}\""));
        }
        _ => &args.arguments[..],
    };
    let options = server_options(options)?;
    let environment = Environment::read()?;
    let pgdata = &environment.pgdata;
    let mut findings = Findings::default();
    checks::user(&mut findings, pgdata);
    findings.report()?;
    let routing_socket = forward::start(&environment)?;
    if volume::inspect(pgdata)? == Found::Node {
        volume::check_owner(&environment)?;
        volume::rejoin(&environment)?;
    }
    if volume::inspect(pgdata)? == Found::Nothing {
        join::join(&environment, &Tools::find(None, None)?)?;
    }
    Server::new(&LocalServer::probe(&DataDir::probe(pgdata)?, None, None)?, &options)
        .reporting_at(routing_socket)
        .run()
}

/// The options for the server. Some would make another server of it.
fn server_options(given: &[String]) -> Result<Vec<String>> {
    let mut options = given.to_vec();
    for (n, word) in given.iter().enumerate() {
        let text = match word.as_str() {
            "-c" => given.get(n + 1).context("-c must be followed by NAME=VALUE")?,
            "-D" | "-p" | "-C" | "--single" | "--boot" => {
                bail!(
                    "{word} is not allowed with \"bihactl run\": PGDATA and BIHA_NODES determine the \
                     server's location"
                )
            }
            word => word.strip_prefix("-c").or(word.strip_prefix("--")).unwrap_or_default(),
        };
        let Some((name, value)) = text.split_once('=') else { continue };
        match name.replace('-', "_").to_ascii_lowercase().as_str() {
            "shared_preload_libraries" => {
                let at = if word == "-c" { n + 1 } else { n };
                let prefix = &given[at][..given[at].len() - value.len()];
                options[at] = format!("{prefix}{}", with_biha_first(value));
            }
            "port" | "data_directory" | "biha.id" | "biha.port" | "biha.host" => {
                bail!(
                    "{name} is not allowed on the command line: PGDATA, BIHA_NODES and BIHA_NODE_ID \
                     determine it"
                )
            }
            _ => {}
        }
    }
    Ok(options)
}

/// The words that `init` and `add` have in common, for a node that is made in this directory.
fn node_words(command: &str, environment: &Environment, directory: &Path) -> Vec<String> {
    let own = environment.own();
    let site = environment.site.iter().map(|site| format!("--site={site}"));
    let words = [
        command.to_owned(),
        format!("--pgdata={}", directory.display()),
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

#[cfg(test)]
mod tests {
    use super::*;

    fn options(words: &str) -> Result<String> {
        let words: Vec<_> = words.split_whitespace().map(str::to_owned).collect();
        Ok(server_options(&words)?.join(" "))
    }

    #[test]
    fn the_server_keeps_biha_and_its_place() {
        for (given, expected) in [
            ("-c work_mem=1MB -d 2", "-c work_mem=1MB -d 2"),
            ("-c shared_preload_libraries=a,b", "-c shared_preload_libraries=biha, a, b"),
            ("--shared-preload-libraries=a", "--shared-preload-libraries=biha, a"),
            ("-cshared_preload_libraries=biha", "-cshared_preload_libraries=biha"),
        ] {
            assert_eq!(options(given).expect("allowed"), expected);
        }
        for given in ["-c port=1", "--port=1", "-p 1", "-D /d", "-c", "--biha.id=2"] {
            assert!(options(given).is_err(), "{given}");
        }
    }
}
