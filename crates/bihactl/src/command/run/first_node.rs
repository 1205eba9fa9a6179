//! Makes the first node of a new cluster, with the data that the operator has prepared for it.
//!
//! The operator's scripts find an ordinary server, as in the official image: biha's settings are not included while they run. Afterwards
//! biha adopts what they have configured.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use biha_io::quote::identifier;
use biha_io::secret_text::SecretText;

use super::configuration::{check_data_directory, effective, is_writable, socket_directories};
use super::environment::Environment;
use super::init_scripts::InitScripts;
use super::volume;
use crate::conf::{
    self, BIHA_CONF_FILE, BihaConf, MANAGED, admits_members, clean_auto_conf, hba_block, insert_hba,
    insert_include, remove_include,
};
use crate::host::datadir::{self, State};
use crate::host::tools::Tools;
use crate::local_server::LocalServer;
use crate::local_server::arguments::Arguments;
use crate::local_server::temporary::{PrivateServer, Purpose};
use crate::ops::setup::init;
use crate::outcome::Advice;
use crate::outcome::failed;
use crate::sql::{Login, MEMBER_USER, describe, superuser_session};
use crate::steps::staging;
use crate::{files, hint, ui};

/// How long the private server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The methods that a `host` rule of pg_hba.conf may have on Linux.
const HOST_METHODS: [&str; 11] =
    ["scram-sha-256", "md5", "password", "trust", "reject", "gss", "ident", "ldap", "oauth", "pam", "radius"];

/// Makes the node, and fills its databases. After an error the data directory is empty.
pub fn make(environment: &Environment, arguments: &Arguments, tools: &Tools) -> Result<()> {
    check_variables(environment)?;
    if let Some(command) = &environment.from_backup {
        volume::prepare(environment, tools)?;
        return restore(environment, arguments, command);
    }
    let scripts = InitScripts::find(&environment.scripts)?;
    volume::prepare(environment, tools)?;
    initialize(environment)?;
    let pgdata = environment.pgdata.clone();
    let server = LocalServer { tools: tools.clone(), config_file: pgdata.join("postgresql.conf"), pgdata };
    if let Err(error) = customize(environment, arguments, &server, scripts.as_ref()) {
        if let Err(error) = volume::prepare(environment, tools) {
            ui::warn(&format!("{error:#}"), "The next start removes the incomplete node.");
        }
        return Err(error);
    }
    staging::finish(&server.pgdata)
}

/// Refuses values that would go into the new data directory, where correcting the variable would have no effect.
fn check_variables(environment: &Environment) -> Result<()> {
    if environment.user == MEMBER_USER {
        return Err(failed(format!(
            "POSTGRES_USER is \"{MEMBER_USER}\", which is the role of the cluster's members"
        ))
        .hint("Choose another name."));
    }
    // Options may follow the method.
    let method = environment.host_auth_method.as_deref().and_then(|text| text.split_whitespace().next());
    if let Some(method) = method.filter(|method| !HOST_METHODS.contains(method)) {
        return Err(failed(format!(
            "POSTGRES_HOST_AUTH_METHOD is \"{method}\", which is no authentication method for \"host\" rules"
        ))
        .hint(format!("Use one of: {}.", HOST_METHODS.join(", "))));
    }
    Ok(())
}

/// Creates the node from a backup. Until its conversion the copy is a node of the lost cluster, so it must not start after an interruption.
fn restore(environment: &Environment, arguments: &Arguments, command: &SecretText) -> Result<()> {
    let staged = Environment { pgdata: staging::begin(&environment.pgdata)?, ..environment.clone() };
    let mut words = super::node_words("init", &staged);
    words.extend([format!("--username={}", environment.user), format!("--from-backup={}", command.expose())]);
    words.extend(
        arguments.clone().take("restore_command").map(|command| format!("--restore-command={command}")),
    );
    words.extend(environment.durability.iter().map(|level| format!("--durability={level}")));
    let mut args: init::InitOptions = super::parse(&words)?;
    args.node.by_run = true;
    init::run(&args)?;
    staging::move_in_node(&environment.pgdata)?;
    staging::finish(&environment.pgdata)
}

fn initialize(environment: &Environment) -> Result<()> {
    let secrets =
        tempfile::tempdir().context("could not create a temporary directory: mount a writable /tmp")?;
    let mut options = Vec::new();
    if let Some(password) = &environment.password {
        let file = secrets.path().join("password");
        files::replace_secret(&file, password.as_bytes())?;
        options.push(hint::quoted(format!("--pwfile={}", file.display())));
    }
    options.push(environment.initdb_args.clone());
    options.extend(environment.wal_option());
    let mut words = super::node_words("init", environment);
    words.extend([format!("--username={}", environment.user), format!("--options={}", options.join(" "))]);
    words.extend(environment.durability.iter().map(|level| format!("--durability={level}")));
    let mut args: init::InitOptions = super::parse(&words)?;
    args.node.by_run = true;
    args.no_encryption = !environment.encryption;
    init::run(&args)
}

fn customize(
    environment: &Environment,
    arguments: &Arguments,
    server: &LocalServer,
    scripts: Option<&InitScripts>,
) -> Result<()> {
    edit(&server.config_file, remove_include)?;
    let mut arguments = arguments.clone();
    arguments.set("port", &environment.own().port.to_string());
    // The operator's config_file may include biha's settings itself.
    arguments.set("biha.id", "0");
    // This server restores nothing, and "pg_ctl restart" fails if an argument has several lines.
    arguments.take("restore_command");
    // Only a script could create a file in the data directory.
    if arguments.path("config_file")?.is_some_and(|file| !file.exists()) {
        arguments.take("config_file");
    }
    check_data_directory(server, &arguments)?;
    let method = match &environment.host_auth_method {
        Some(method) => method.clone(),
        None => effective(server, &arguments, "password_encryption")?,
    };
    let_clients_in(environment, &method)?;
    if scripts.is_some() || environment.database != "postgres" {
        fill(
            &Environment { host_auth_method: Some(method), ..environment.clone() },
            &arguments,
            server,
            scripts,
        )?;
    }
    adopt_settings(server)?;
    edit(&server.config_file, |text| insert_include(text, BIHA_CONF_FILE))?;
    edit(&server.pgdata.join("pg_hba.conf"), with_members_first)?;
    // A node starts as a standby, which needs a control file without wal_level minimal. After a crash it would suspect a promotion.
    let control = datadir::control(&server.tools, &server.pgdata)?;
    if control.wal_level == "minimal" || control.state != State::ShutDown {
        PrivateServer::start(server, START_TIMEOUT, Purpose::Maintenance)?.stop()?;
    }
    Ok(())
}

fn edit(file: &Path, change: impl FnOnce(&[u8]) -> Vec<u8>) -> Result<()> {
    files::replace(file, &change(&files::read(file)?.unwrap_or_default()), 0o600)
}

/// Clients log in from wherever they reach the server. The user who runs the server is the superuser, whatever that one's name is.
fn let_clients_in(environment: &Environment, method: &str) -> Result<()> {
    if method == "trust" {
        ui::warn(
            "POSTGRES_HOST_AUTH_METHOD is trust: anybody who reaches a node can log in as any role, without a password",
            "Unset it unless the network is private, and set POSTGRES_PASSWORD.",
        );
    }
    let hba = environment.pgdata.join("pg_hba.conf");
    let rule = format!("\n# Clients on other machines\nhost all all all {method}\n");
    edit(&hba, |text| [text, rule.as_bytes()].concat())?;
    if environment.is_own_name() {
        return Ok(());
    }
    let superuser = identifier(&environment.user);
    let map = format!("superuser {} {superuser}\n", identifier(&crate::sql::os_user()));
    edit(&environment.pgdata.join("pg_ident.conf"), |text| [text, map.as_bytes()].concat())?;
    let rule = format!("local all {superuser} peer map=superuser\n");
    edit(&hba, |text| {
        // POSTGRES_INITDB_ARGS may have chosen another method for local connections.
        let is_peer = |line: &str| line.split_whitespace().eq(["local", "all", "all", "peer"]);
        let rule = if String::from_utf8_lossy(text).lines().any(is_peer) { rule.as_str() } else { "" };
        [rule.as_bytes(), text].concat()
    })
}

/// A script may have replaced pg_hba.conf, or put its own rules first. Rules for the members that it has changed are respected.
fn with_members_first(text: &[u8]) -> Vec<u8> {
    let is_intact = String::from_utf8_lossy(text).contains(&hba_block());
    if is_intact || !admits_members(text) { insert_hba(text) } else { text.to_vec() }
}

/// Creates the database that was asked for, and runs the scripts. Only this user can connect meanwhile, and not over the network.
fn fill(
    environment: &Environment,
    arguments: &Arguments,
    server: &LocalServer,
    scripts: Option<&InitScripts>,
) -> Result<()> {
    let mut sockets = socket_directories(server, arguments)?;
    sockets.retain(|directory| directory.starts_with('/') && is_writable(directory.as_ref()));
    let purpose = Purpose::Custom { options: &arguments.words(), sockets: &sockets };
    let private = PrivateServer::start(server, START_TIMEOUT, purpose)?;
    let login = private.login(&environment.user)?;
    let filled = create_database(&login, &environment.database).and_then(|()| {
        let Some(scripts) = scripts else { return Ok(()) };
        // A script that starts the server with its own options finds it in the usual directory again.
        let socket = sockets.first().or(login.hosts.first().map(|(directory, _)| directory));
        scripts.run(environment, &server.tools, socket.context("the server has no socket")?)
    });
    let stopped = if datadir::running(&server.pgdata)?.is_some() { private.stop() } else { Ok(()) };
    filled.and(stopped)
}

fn create_database(login: &Login, name: &str) -> Result<()> {
    let not_created = |error| anyhow!("could not create database \"{name}\": {}", describe(&error));
    let mut session = superuser_session(login)?;
    if session
        .query_opt("SELECT FROM pg_database WHERE datname = $1", &[&name])
        .map_err(not_created)?
        .is_none()
    {
        session.batch_execute(&format!("CREATE DATABASE {}", identifier(name))).map_err(not_created)?;
    }
    Ok(())
}

/// Moves the values into postgresql.biha.conf that it would otherwise override, or that would override biha.
fn adopt_settings(server: &LocalServer) -> Result<()> {
    const OVERRIDDEN_AT_TIMES: [&str; 2] = ["restore_command", "wal_retrieve_retry_interval"];
    let file = server.pgdata.join(BIHA_CONF_FILE);
    let present = BihaConf::parse(&files::read_text(&file)?.unwrap_or_default());
    let lines = conf::sources(&server.config_file, &server.pgdata);
    let last = |name: &&str| lines.iter().rfind(|line| line.name == *name);
    let mut adopted = present.clone();
    let own = present.names();
    let in_auto_conf = OVERRIDDEN_AT_TIMES
        .iter()
        .filter_map(last)
        .filter(|line| line.file.ends_with("postgresql.auto.conf"));
    for line in own.iter().filter_map(last).chain(in_auto_conf) {
        adopted.set(&line.name, &present.reconcile(&line.name, &line.value));
    }
    if adopted != present {
        files::replace(&file, adopted.text().as_bytes(), 0o600)?;
    }
    let names = [adopted.names(), MANAGED.to_vec()].concat();
    edit(&server.pgdata.join("postgresql.auto.conf"), |text| clean_auto_conf(text, &names).0)
}
