//! The list of commands, and the dispatch to them. The doc comments of the types here are help texts.

mod examples;
mod help;
#[cfg(test)]
mod reference;
mod suggestions;

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::{Error, Result};
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::checks::awaits_restart;
use crate::command::inspect::{bug_report, doctor, history, lost, show_config, status, verify, verify_wal};
use crate::command::integrate::{balancer_check, generate, proxy, vip};
use crate::command::operate::{
    acknowledge, drill, encryption, off, reclone, reload, repair, restart, rotate, service_mode, settings,
    switchover,
};
use crate::command::setup::{add, clone, follow, init, rejoin, remove, restore};
use crate::command::{run, upgrade};
use crate::connect::{self, Connect};
use crate::hint;
use crate::host::datadir::DataDir;
use crate::local_server::service::service_of;
use crate::outcome::{Advice, exit_status, failed};
use crate::report::{self, Format};
use crate::wal::archive::relay::Relay;

/// Create, inspect and administer a biha cluster.
///
/// Commands that modify a data directory must run as its owner, never as root. They check all prerequisites first. A
/// command that fails rolls back its changes and can be repeated.
///
/// Exit status: 0 success; 1 a condition was not met; 2 usage error or failure; 3 (switchover only) a leader was
/// elected without WAL that is known to exist; 4 some data was not compared, or the work is incomplete.
#[derive(Debug, Parser)]
#[command(name = "bihactl", version, max_term_width = 100)]
#[command(after_help = "\"bihactl COMMAND --help\" describes a command, with its options and examples.")]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
    /// The server that the command's options name, which hints name again.
    #[arg(skip)]
    pub target: hint::Target,
}

/// The commands.
// A doc comment on a variant would replace the whole help text of the command's struct. `about` replaces only the summary.
#[derive(Debug, Subcommand)]
pub enum Command {
    #[command(about = "Create the first node of a cluster, or convert a server")]
    Init(Box<init::Init>),
    #[command(about = "Add a follower or a referee to a cluster", override_usage = add::USAGE)]
    Add(add::Add),
    #[command(about = "Restore a backup into a standalone server, or into the cluster")]
    Restore(restore::Restore),
    #[command(about = "Turn a copy of a node's data directory into a new cluster")]
    Clone(clone::CloneCopy),
    #[command(about = "Follow another site with a standby that can take over")]
    Follow(follow::Follow),
    #[command(about = "Show the members of a cluster and its problems")]
    Status(status::Status),
    #[command(about = "Show the failovers, switchovers and other events of a cluster")]
    History(history::History),
    #[command(about = "Check whether the cluster would survive its next failover")]
    Doctor(doctor::Doctor),
    #[command(about = "Show the rows that a failover has lost")]
    Lost(lost::Lost),
    #[command(about = "Acknowledge incidents and intended refusals")]
    Acknowledge(acknowledge::Acknowledge),
    #[command(about = "Write an archive for a bug report, without secrets")]
    Report(bug_report::BugReport),
    #[command(about = "Make another node the leader")]
    Switchover(switchover::Switchover),
    #[command(about = "Rehearse a switchover to every node, and report the downtime")]
    Drill(drill::Drill),
    #[command(about = "Suspend or resume automatic failover (maintenance mode)")]
    ServiceMode(service_mode::ServiceMode),
    #[command(about = "Perform a rolling restart of the cluster")]
    Restart(restart::Restart),
    #[command(about = "Upgrade all nodes to a later major version of PostgreSQL")]
    Upgrade(upgrade::Upgrade),
    #[command(about = "Reload the configuration files of all nodes")]
    Reload(reload::Reload),
    #[command(alias = "reinit", about = "Replace a follower's database with a new copy")]
    Reclone(reclone::Reclone),
    /// Show or change parameters, client rules and cluster settings.
    #[command(subcommand)]
    Settings(settings::Settings),
    #[command(about = "Encrypt replication and copies, or stop doing so")]
    Encryption(encryption::Encryption),
    #[command(about = "Replace the password, certificates or certificate authority")]
    Rotate(rotate::Rotate),
    #[command(about = "Repair corrupt pages from another node")]
    Repair(repair::Repair),
    #[command(about = "Check that all nodes hold the same data")]
    Verify(verify::Verify),
    #[command(about = "Verify the WAL of the local node and of the archive")]
    VerifyWal(verify_wal::VerifyWal),
    #[command(about = "Remove a member from the cluster, or biha from a stopped server")]
    Remove(remove::Remove),
    #[command(about = "Return a removed node to its cluster, keeping its data")]
    Rejoin(rejoin::Rejoin),
    #[command(about = "Disable biha in an emergency, and run as plain PostgreSQL")]
    Off(off::OffOn),
    #[command(about = "Enable biha again after \"bihactl off\"")]
    On(off::OffOn),
    #[command(alias = "config", about = "Generate a configuration file for HAProxy or another program")]
    Generate(generate::Generate),
    #[command(about = "Forward connections to the leader and to the followers")]
    Proxy(proxy::Proxy),
    #[command(about = "Hold a virtual IP address while the local server is the leader")]
    Vip(vip::Vip),
    /// Report by the exit status whether the local server accepts writes. Keepalived runs this check.
    #[command(hide = true)]
    Leads(vip::OwnHttp),
    /// Report by the exit status whether a local balancer or pooler works. Keepalived runs this check.
    #[command(hide = true)]
    CheckBalancer(balancer_check::CheckBalancer),
    /// Fetch a WAL file for a recovery that bihactl has started. The server runs this command.
    #[command(hide = true)]
    RestoreWal(Relay),
    #[command(about = "Create or start the local node, as a container's first process")]
    Run(run::Run),
    /// BiHA-compatible names of the cluster commands.
    #[command(subcommand, hide = true)]
    Cluster(ClusterCommand),
    /// BiHA-compatible names of the node commands.
    #[command(subcommand, hide = true)]
    Node(NodeCommand),
}

/// `bihactl cluster ...`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    #[command(about = "Same as \"bihactl init\": create the first node of a new cluster")]
    Init(Box<init::Init>),
    #[command(about = "Same as \"bihactl status\": show the members of a cluster and its problems")]
    Status(status::Status),
    #[command(about = "Show the cluster settings, as biha.config() returns them")]
    ShowConfig(show_config::ShowConfig),
}

/// `bihactl node ...`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    #[command(about = "Same as \"bihactl add\": add a node to a cluster")]
    Add(Box<add::Add>),
}

impl Command {
    /// The output option of a command that reports whether it has changed anything.
    fn format(&self) -> Option<Format> {
        Some(match self {
            Command::Init(args) => args.options.node.format,
            Command::Cluster(ClusterCommand::Init(args)) => args.options.node.format,
            Command::Add(args) => args.options.node.format,
            Command::Node(NodeCommand::Add(args)) => args.options.node.format,
            Command::Clone(args) => args.node.format,
            Command::Restore(args) => args.format,
            Command::Follow(args) => args.format,
            Command::Switchover(args) => args.format,
            Command::Drill(args) => args.format,
            Command::ServiceMode(args) => args.format,
            Command::Restart(args) => args.format,
            Command::Upgrade(args) => args.format,
            Command::Rotate(args) => args.format,
            Command::Encryption(args) => args.format,
            Command::Reload(args) => args.format,
            Command::Acknowledge(args) => args.format,
            Command::Reclone(args) => args.format,
            Command::Repair(args) => args.format,
            Command::Remove(args) => args.format,
            Command::Rejoin(args) => args.format,
            Command::Off(args) | Command::On(args) => args.format,
            Command::Settings(command) => command.format()?,
            _ => return None,
        })
    }
}

/// All commands and options, with their complete help.
pub fn definition() -> clap::Command {
    help::complete(Cli::command())
}

/// Parses a command line, whose first word is the program. A request for help is returned as an error.
pub fn parse(words: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Cli, clap::Error> {
    let words: Vec<OsString> = words.into_iter().map(Into::into).collect();
    let mut program = definition();
    let matches =
        program.try_get_matches_from_mut(&words).map_err(|error| suggestions::improve(error, &words))?;
    let cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut program))?;
    let target = match cli.command {
        Command::Add(_) | Command::Node(_) | Command::Restore(_) => hint::Target::Elsewhere,
        _ => target(&program, &matches)?,
    };
    Ok(Cli { target, ..cli })
}
fn target(command: &clap::Command, matches: &ArgMatches) -> Result<hint::Target, clap::Error> {
    if let Some((name, below)) = matches.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        return target(command, below);
    }
    if hint::takes_connection(command) {
        return Ok(connect::target(&Connect::from_arg_matches(matches)?));
    }
    let pgdata = matches.try_get_one::<PathBuf>("pgdata").ok().flatten();
    Ok(pgdata.cloned().map(hint::Target::directory).unwrap_or_default())
}

/// Runs the command.
pub fn run(cli: &Cli) -> Result<()> {
    hint::begin(cli.target.clone(), definition);
    if let Some(format) = cli.command.format() {
        report::begin(format);
    }
    let (result, connect) = match &cli.command {
        Command::Init(args) => return init::run(args),
        Command::Cluster(ClusterCommand::Init(args)) => return init::run(args),
        Command::Add(args) => return add::run(args),
        Command::Node(NodeCommand::Add(args)) => return add::run(args),
        Command::Restore(args) => return restore::run(args),
        Command::Clone(args) => return clone::run(args),
        Command::Follow(args) => return follow::run(args),
        Command::Proxy(args) => return proxy::run(args),
        Command::Vip(args) => return vip::run(args),
        Command::Leads(args) => return vip::leads::run(args),
        Command::CheckBalancer(args) => return balancer_check::run(args),
        Command::RestoreWal(args) => return args.run(),
        Command::Run(args) => return run::run(args),
        Command::Upgrade(args) => return upgrade::run(args),
        Command::Off(args) => return off::off(args),
        Command::On(args) => return off::on(args),
        Command::Status(args) | Command::Cluster(ClusterCommand::Status(args)) => {
            (status::run(args), &args.connect)
        }
        Command::Cluster(ClusterCommand::ShowConfig(args)) => (show_config::run(args), &args.connect),
        Command::History(args) => (history::run(args), &args.connect),
        Command::Lost(args) => (lost::run(args), &args.connect),
        Command::Acknowledge(args) => (acknowledge::run(args), &args.connect),
        Command::Report(args) => (bug_report::run(args), &args.connect),
        Command::Doctor(args) => (doctor::run(args), &args.connect),
        Command::Switchover(args) => (switchover::run(args), &args.connect),
        Command::Drill(args) => (drill::run(args), &args.connect),
        Command::ServiceMode(args) => (service_mode::run(args), &args.connect),
        Command::Rotate(args) => (rotate::run(args), &args.connect),
        Command::Encryption(args) => (encryption::run(args), &args.connect),
        Command::Reload(args) => (reload::run(args), &args.connect),
        Command::Reclone(args) => (reclone::run(args), &args.connect),
        Command::Repair(args) => (repair::run(args), &args.connect),
        Command::Verify(args) => (verify::run(args), &args.connect),
        Command::VerifyWal(args) => (verify_wal::run(args), &args.connect),
        Command::Restart(args) => (restart::run(args), &args.connect),
        Command::Settings(args) => (settings::run(args), args.connect()),
        Command::Remove(args) => (remove::run(args), &args.connect),
        Command::Rejoin(args) => (rejoin::run(args), &args.connect),
        Command::Generate(args) => (generate::run(args), args.program.connect()),
    };
    connect.pgdata.as_deref().into_iter().for_each(upgrade::warn_if_in_progress);
    result.map_err(|error| explain(error, connect))
}

/// Explains errors of a server that was converted and not restarted since: it has not loaded biha yet, and does not
/// know the members' login.
fn explain(error: Error, connect: &Connect) -> Error {
    let (Some(pgdata), None, 2) = (&connect.pgdata, &connect.host, exit_status(&error)) else { return error };
    let Some(dir) = DataDir::probe(pgdata).ok().filter(awaits_restart) else { return error };
    let unit = dir.running.and_then(|server| service_of(server.pid));
    failed(format!(
        "the server in \"{}\" is a biha node, but was not restarted since: biha is not loaded yet",
        dir.path.display()
    ))
    .hint(format!(
        "Restart it{}",
        unit.map_or(".".to_owned(), |unit| format!(": {}", hint::systemctl("restart", &unit)))
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_is_sound() {
        definition().debug_assert();
    }

    /// What a page shows to be typed: after a prompt such as `$` or `db1$`, and in the tables of runbooks.md.
    fn documented(page: &str) -> Vec<String> {
        let page = page.replace("\\\n", " ").replace("--magic-string - <magic", "--magic-file magic");
        let typed = page.lines().filter_map(|line| {
            let (host, typed) = line.trim_start().split(" #").next()?.split_once("$ ")?;
            let from = typed.find("bihactl ").filter(|at| *at == 0 || typed[..*at].ends_with([' ', '(']))?;
            host.chars().all(char::is_alphanumeric).then(|| typed[from..].to_owned())
        });
        let tables = page.starts_with("# Runbooks\n").then(|| page.split(" `").skip(1)).into_iter().flatten();
        let in_tables = tables.filter_map(|rest| Some(rest.split_once('`')?.0.to_owned()));
        typed.chain(in_tables.filter(|text| text.starts_with("bihactl "))).collect()
    }

    #[test]
    fn documented_commands_are_understood() {
        let docs = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs");
        let (mut count, mut wrong) = (0, Vec::new());
        let list = |directory: std::path::PathBuf| {
            let entries = std::fs::read_dir(directory).expect("the documentation is there");
            entries.map(|entry| entry.expect("an entry").path())
        };
        // Each section of the manual is a folder; the link test ensures that no page lies elsewhere.
        let paths = list(docs.into()).filter(|path| path.is_dir()).flat_map(list);
        for page in paths.filter(|path| path.extension().is_some_and(|extension| extension == "md")) {
            let page = std::fs::read_to_string(page).expect("a page is text");
            for command in documented(&page) {
                count += 1;
                let words = shlex::split(&command).unwrap_or_default();
                // What the shell does with the output is not for bihactl.
                let ends = |word: &String| word.starts_with(['|', '>', '<', '&', ';']);
                let own = words.iter().take_while(|word| !ends(word)).map(|word| word.trim_end_matches(')'));
                // The pages assume a cluster of Debian's packages, which is the default data directory. This machine may have none.
                let is_right_with_cluster = crate::local_server::debian::usual_pgdata().is_none()
                    && Cli::try_parse_from(own.clone().chain(["-D", "/data/pg"])).is_ok();
                if let Err(error) = Cli::try_parse_from(own)
                    && !is_right_with_cluster
                {
                    wrong.push(format!("{command}: {error}"));
                }
            }
        }
        assert!(count > 40, "only {count} commands were found");
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }

    #[test]
    fn biha_options_are_understood() {
        let cli = Cli::try_parse_from([
            "bihactl",
            "init",
            "-I",
            "2",
            "-D",
            "/d",
            "--host",
            "h",
            "--port",
            "5",
            "--biha-port=6",
            "--nquorum=2",
            "--minnodes=2",
            "--sync-standbys=1",
            "--sync-standbys-min=-1",
            "-o",
            "-E UTF8",
        ])
        .expect("parses");
        let Command::Init(init) = cli.command else { panic!("not init") };
        let init = init.options;
        assert_eq!((init.biha_node_id, init.node.biha_port, init.sync_standbys_min), (2, Some(6), -1));
        assert_eq!(init.options.as_deref(), Some("-E UTF8"));
    }

    #[test]
    fn biha_options_without_effect_are_accepted_and_explained() {
        let noted = |command: &str, given: &[&str]| {
            let args = ["bihactl", command, "-I", "2", "-D", "/d", "--host", "h"]
                .into_iter()
                .chain(given.iter().copied());
            let mut notes = match Cli::try_parse_from(args).expect("parses").command {
                Command::Init(init) => {
                    [init.options.node.without_effect.notes(), init.options.without_effect.notes()].concat()
                }
                Command::Add(add) => {
                    [add.options.node.without_effect.notes(), add.options.without_effect.notes()].concat()
                }
                _ => panic!("another command"),
            };
            notes.retain(|note| {
                given.iter().any(|option| note.starts_with(&format!("{option} has no effect: ")))
            });
            notes.len()
        };
        let both = [
            "--use-ssl",
            "--enable-proxima",
            "--no-password",
            "--node-name",
            "a",
            "--max-replicas",
            "2",
            "--preferred-roles",
            "FL",
        ];
        let init = [&both[..], &["--cluster-name", "c", "--server-cert", "f", "--server-key", "f"]].concat();
        assert_eq!(noted("init", &init), 9);
        let add = [&both[..], &["-s", "x", "--backup-method", "pg_probackup", "--referee-with-postgres-db"]]
            .concat();
        assert_eq!(noted("add", &add), 8);
        assert_eq!(noted("add", &["-s", "x"]), 0);
    }

    #[test]
    fn commands_have_the_newer_names_too() {
        let parsed = |args: &str| {
            Cli::try_parse_from(["bihactl"].into_iter().chain(args.split(' '))).expect("parses").command
        };
        assert!(matches!(
            parsed("cluster init -D /d --host h"),
            Command::Cluster(ClusterCommand::Init(init)) if init.options.node.host == "h"
        ));
        assert!(matches!(
            parsed("node add -I 2 -D /d --host h -s x"),
            Command::Node(NodeCommand::Add(add)) if add.options.biha_node_id == 2
        ));
        assert!(matches!(
            parsed("cluster status --json"),
            Command::Cluster(ClusterCommand::Status(status)) if status.json
        ));
    }

    #[test]
    fn config_is_another_name_of_generate() {
        let parsed = |name| format!("{:?}", parse(["bihactl", name, "haproxy", "-D", "/d"]).expect("parses"));
        assert_eq!(parsed("config"), parsed("generate"));
    }

    #[test]
    fn add_takes_at_most_one_source() {
        let add = |more: &[&str]| {
            let mut args = vec!["bihactl", "add", "-I", "2", "-D", "/d", "--host", "h"];
            args.extend(more);
            Cli::try_parse_from(args).is_ok()
        };
        assert!(add(&["--convert-standby", "--dry-run"]));
        assert!(add(&["--magic-string", "x"]));
        assert!(add(&["--use-leader=host=a", "--mode", "referee_with_wal"]));
        assert!(!add(&["-s", "x", "-f", "y"]));
    }
}
