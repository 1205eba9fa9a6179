//! Makes the first node of a new cluster, with the data that the operator has prepared for it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};

use super::environment::Environment;
use super::volume;
use crate::command::setup::init;
use crate::local_server::LocalServer;
use crate::sql::{describe, superuser_session};
use crate::steps::PrivateServer;
use crate::tools::{Show, Tools, run};
use crate::{files, interrupt, ui};

/// How long the private server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes the node, and fills its databases.
pub fn make(environment: &Environment, tools: &Tools) -> Result<()> {
    let place = volume::prepare(&environment.pgdata, tools)?;
    let secrets =
        tempfile::tempdir().context("could not create a temporary directory: mount a writable /tmp")?;
    let password_file = secrets.path().join("password");
    files::replace_secret(&password_file, environment.needed_password()?.as_bytes())?;
    let options = format!("--pwfile={} {}", quoted(&password_file), environment.initdb_args);
    let words = [
        "--biha-node-id".to_owned(),
        environment.id.to_string(),
        "--username".to_owned(),
        environment.user.clone(),
        format!("--options={options}"),
    ];
    let durability: Vec<String> =
        environment.durability.iter().map(|level| format!("--durability={level}")).collect();
    let words = [&super::node_words("init", environment, &place)[..], &words, &durability].concat();
    let mut args: init::Init = super::parse(&words)?;
    args.node.by_run = true;
    args.no_encryption = !environment.encryption;
    init::run(&args)?;
    let_clients_in(&place, environment)?;
    let server =
        LocalServer { tools: tools.clone(), config_file: place.join("postgresql.conf"), pgdata: place };
    fill(environment, &server)?;
    volume::complete(&environment.pgdata)
}

fn quoted(path: &Path) -> String {
    crate::command::connect::quoted(&path.display().to_string())
}

/// Clients log in with a password from wherever they reach the server. The user who runs the server is the superuser,
/// whatever that one's name is.
fn let_clients_in(pgdata: &Path, environment: &Environment) -> Result<()> {
    let hba = pgdata.join("pg_hba.conf");
    let mut text = files::read_text(&hba)?.unwrap_or_default();
    text.push_str("\n# Clients on other machines\nhost all all all scram-sha-256\n");
    if !environment.is_own_name() {
        let superuser = format!("\"{}\"", environment.user);
        text = format!("local all {superuser} peer map=superuser\n{text}");
        let ident = pgdata.join("pg_ident.conf");
        let map = format!("superuser {} {superuser}\n", crate::sql::os_user());
        let before = files::read_text(&ident)?.unwrap_or_default();
        files::replace(&ident, (before + &map).as_bytes(), 0o600)?;
    }
    files::replace(&hba, text.as_bytes(), 0o600)
}

/// Makes the database that was asked for, and runs the operator's scripts, while only bihactl can connect.
fn fill(environment: &Environment, server: &LocalServer) -> Result<()> {
    let scripts = scripts(&environment.scripts)?;
    if scripts.is_empty() && environment.database == "postgres" {
        return Ok(());
    }
    let private = PrivateServer::start(server, START_TIMEOUT)?;
    let filled = fill_running(environment, server, &private, &scripts);
    private.stop()?;
    filled
}

fn fill_running(
    environment: &Environment,
    server: &LocalServer,
    private: &PrivateServer,
    scripts: &[PathBuf],
) -> Result<()> {
    let login = private.login(&environment.user)?;
    if environment.database != "postgres" {
        let name = environment.database.replace('"', "\"\"");
        let made = superuser_session(&login)?.batch_execute(&format!("CREATE DATABASE \"{name}\""));
        made.map_err(|error| {
            anyhow!("could not create database \"{}\": {}", environment.database, describe(&error))
        })?;
    }
    let (host, port) = login.hosts.first().context("the server has no socket")?;
    for script in scripts {
        interrupt::check()?;
        let Some(mut command) = command(script, &server.tools, &environment.database) else {
            ui::note(&format!("ignoring \"{}\"", script.display()));
            continue;
        };
        ui::say(&format!("running \"{}\"", script.display()));
        command.env("PGHOST", host).env("PGPORT", port.to_string()).env("PGUSER", &environment.user);
        command.env("PGDATABASE", &environment.database).env("POSTGRES_USER", &environment.user);
        command.env("POSTGRES_DB", &environment.database).env("PGDATA", &server.pgdata);
        command.env("PATH", path_with(&server.tools.bindir)?).stdin(Stdio::null());
        let said = run(&mut command, Show::All).with_context(|| format!("\"{}\"", script.display()))?;
        if !said.trim().is_empty() {
            ui::say(said.trim_end());
        }
    }
    Ok(())
}

/// The scripts, in the order of their names.
fn scripts(directory: &Path) -> Result<Vec<PathBuf>> {
    if !directory.exists() {
        return Ok(Vec::new());
    }
    let entries =
        fs::read_dir(directory).with_context(|| format!("could not read \"{}\"", directory.display()))?;
    let mut scripts = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    // Kubernetes keeps the files of a ConfigMap in directories that begin with two dots, and links to them.
    scripts.retain(|path| path.is_file());
    scripts.sort();
    Ok(scripts)
}

/// How a script is run; `None` if it is not known what it is.
fn command(script: &Path, tools: &Tools, database: &str) -> Option<Command> {
    const PSQL: [&str; 5] = ["-v", "ON_ERROR_STOP=1", "--no-password", "--no-psqlrc", "--dbname"];
    let name = script.file_name()?.to_string_lossy().into_owned();
    let psql = tools.bindir.join("psql");
    if name.ends_with(".sql") {
        let mut command = Command::new(psql);
        command.args(PSQL).arg(database).arg("-f").arg(script);
        return Some(command);
    }
    if name.ends_with(".sql.gz") {
        let mut command = Command::new("bash");
        let pipe = r#"set -o pipefail; script=$1; shift; gunzip -c "$script" | "$@""#;
        command.args(["-c", pipe, "bash"]).arg(script).arg(psql).args(PSQL).arg(database);
        return Some(command);
    }
    if !name.ends_with(".sh") {
        return None;
    }
    let is_program = fs::metadata(script).is_ok_and(|file| file.permissions().mode() & 0o111 != 0);
    let mut command = Command::new(if is_program { script } else { Path::new("bash") });
    if !is_program {
        command.arg(script);
    }
    Some(command)
}

/// Scripts call `psql` and other programs by their names.
fn path_with(bindir: &Path) -> Result<std::ffi::OsString> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    Ok(std::env::join_paths([bindir.to_owned()].into_iter().chain(std::env::split_paths(&path)))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_are_run_by_name_and_kind() {
        let dir = tempfile::tempdir().expect("directory");
        assert!(scripts(&dir.path().join("missing")).expect("none").is_empty());
        fs::create_dir(dir.path().join("..data")).expect("made");
        for name in ["2.sql.gz", "1.sh", "3.txt", "0.sql", "4.sh"] {
            fs::write(dir.path().join(name), "").expect("written");
        }
        fs::set_permissions(dir.path().join("4.sh"), fs::Permissions::from_mode(0o755)).expect("mode");
        let tools = Tools { bindir: "/b".into(), version: 15 };
        let programs: Vec<_> = scripts(dir.path())
            .expect("read")
            .iter()
            .map(|script| Some(command(script, &tools, "app")?.get_program().to_string_lossy().into_owned()))
            .collect();
        let own = dir.path().join("4.sh").display().to_string();
        let expected = [Some("/b/psql"), Some("bash"), Some("bash"), None, Some(&own)];
        assert_eq!(programs.iter().map(Option::as_deref).collect::<Vec<_>>(), expected);
    }
}
