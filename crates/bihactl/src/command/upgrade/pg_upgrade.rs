//! Runs pg_upgrade, and rehearses its work on the schema.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow};
use biha_pgdata::paths;
use tempfile::TempDir;

use super::host::{Host, Temporary, entries};
use crate::conf::{include_line, setting_line};
use crate::hint::quoted;
use crate::host::datadir::PRIVATE_PREFIX;
use crate::host::tools::{Show, run_supervised};
use crate::local_server::arguments::Arguments;
use crate::sql::{self, Login};
use crate::{files, ui};

/// pg_upgrade's default. Its servers listen only in a private directory, so the port cannot be in use.
const PORT: u16 = 50432;
const OUTPUT_DIRECTORY: &str = "pg_upgrade_output.d";
const MAX_JOBS: usize = 8;
/// How many lines of each of pg_upgrade's files an error shows.
const SHOWN_LINES: usize = 12;

/// The old server must neither archive nor remove WAL, and without biha it has no certificate.
const OLD_SETTINGS: &str = "-c archive_command= -c archive_library= -c ssl=off -c synchronous_standby_names= \
    -c external_pid_file= -c default_transaction_read_only=off -c logging_collector=off";

/// The owner of a database can give its sessions a timeout, or a role without the necessary privileges.
const SESSION_OPTIONS: &str = "-c role=none -c statement_timeout=0 -c idle_session_timeout=0";
/// In the new server, biha's library keeps pg_restore from running the code of ordinary roles as a superuser.
const PROTECTION: &str = "-c session_preload_libraries=biha";
/// The value of `--accept` that omits [`PROTECTION`].
const TRUSTED_OWNERS: &str = "owners:trusted";

fn trusts_owners(accepted: &[String]) -> bool {
    accepted.iter().any(|name| name == TRUSTED_OWNERS)
}

/// The options of all sessions, if the operator has accepted these losses.
fn session_options(accepted: &[String]) -> String {
    if trusts_owners(accepted) {
        SESSION_OPTIONS.to_owned()
    } else {
        format!("{SESSION_OPTIONS} {PROTECTION}")
    }
}

/// A further hint for the error of a rehearsal that the protection may have caused.
pub fn hint_about_owners(accepted: &[String]) -> String {
    if trusts_owners(accepted) {
        return String::new();
    }
    format!(
        "The functions of ordinary roles run without a superuser's privileges here, unlike in plain pg_upgrade. If that is the \
         cause, and you trust every role that owns an object, add: --accept {TRUSTED_OWNERS}"
    )
}

/// A client program of the new version that uses this login.
pub fn client(host: &Host, program: &str, login: &Login) -> Command {
    let mut command = host.new.command(program);
    for (address, port) in login.hosts.iter().take(1) {
        command.env("PGHOST", address).env("PGPORT", port.to_string());
    }
    for name in ["PGPASSWORD", "PGPASSFILE"] {
        command.envs(std::env::var_os(name).map(|value| (name, value)));
    }
    // As an argument, a name with an equals sign would be read as a connection string.
    command
        .env("PGUSER", &login.user)
        .env("PGDATABASE", &login.dbname)
        .env("PGOPTIONS", session_options(&[]));
    command
}

/// Runs `pg_upgrade --check` while the old server is running.
pub fn check(host: &Host) -> Result<()> {
    let login = host.superuser_login()?;
    let port = login.hosts.first().context("the server has no address")?.1;
    let mut command = client(host, "pg_upgrade", &login);
    command.env_remove("PGHOST").arg("--check");
    run(host, command, port)
}

pub fn link(host: &Host, accepted: &[String]) -> Result<()> {
    // With this file the old server would start as a standby, which pg_upgrade refuses.
    files::remove_file(&host.pgdata.join("standby.signal"))?;
    let jobs = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(MAX_JOBS));
    let mut command = host.new.command("pg_upgrade");
    command.args(["--no-sync", "--jobs", &jobs.to_string()]);
    command.env("PGOPTIONS", session_options(accepted));
    run(host, command, PORT).map_err(|error| match keep_logs(host) {
        Ok(kept) => anyhow!("{error:#}\npg_upgrade's logs on node {} are in \"{}\"", host.id, kept.display()),
        Err(why) => anyhow!("{error:#}\ncould not keep pg_upgrade's logs: {why:#}"),
    })
}

/// Moves pg_upgrade's logs out of the new data directory, which a rollback removes. They replace the logs of an earlier failure.
fn keep_logs(host: &Host) -> Result<PathBuf> {
    let kept = host.pgdata.join(paths::UPGRADE_LOGS);
    files::empty(&kept, true)?;
    fs::rename(host.staged().pgdata.join(OUTPUT_DIRECTORY), &kept)?;
    Ok(kept)
}

/// The values of ALTER ROLE ALL SET, which pg_upgrade does not keep.
pub fn global_defaults(host: &Host) -> Result<Option<Vec<String>>> {
    let query = "SELECT setconfig FROM pg_db_role_setting WHERE setdatabase = 0 AND setrole = 0";
    Ok(host.superuser_session("biha_db")?.query_opt(query, &[])?.map(|row| row.get(0)))
}

/// The row is copied, because ALTER ROLE would quote a list again. In binary upgrade mode no worker writes to the linked files.
pub fn restore_global_defaults(host: &Host, defaults: &[String]) -> Result<()> {
    let private = Temporary::start(&host.staged(), &["-b".to_owned()])?;
    let login = Login { dbname: "biha_db".to_owned(), ..private.login(host)? };
    let insert = "INSERT INTO pg_db_role_setting SELECT 0, 0, $1 WHERE NOT EXISTS (SELECT FROM pg_db_role_setting WHERE setdatabase = 0 AND setrole = 0)";
    sql::superuser_session(&login)?.execute(insert, &[&defaults])?;
    private.stop()
}

fn run(host: &Host, mut command: Command, old_port: u16) -> Result<()> {
    let private = tempfile::Builder::new().prefix(PRIVATE_PREFIX).tempdir()?;
    let new = host.staged().pgdata;
    command.arg("--link").arg("-b").arg(&host.old.bindir).arg("-B").arg(&host.new.bindir);
    command.arg("-d").arg(&host.pgdata).arg("-D").arg(&new).args(["-U", &host.superuser]);
    command.args(["-p", &old_port.to_string(), "-P", &(old_port ^ 1).to_string()]);
    command.arg("-o").arg(old_options(host, &private)?).current_dir(private.path());
    run_supervised(&mut command, Show::Failure).map(drop).map_err(|error| {
        let text = format!("{error:#}");
        let failures: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
        anyhow!(
            "pg_upgrade has failed:\n{}{}",
            last_lines(&failures),
            named_files(&new.join(OUTPUT_DIRECTORY), &text)
        )
    })
}

fn last_lines(lines: &[&str]) -> String {
    lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n")
}

/// The end of a log, or its last error. pg_restore prints the failed statement after the error, and that can have many lines.
fn excerpt(log: &str) -> String {
    let lines = Vec::from_iter(log.trim_end().lines());
    let error = lines.iter().rposition(|line| line.starts_with("pg_restore: error:"));
    let first = lines.len().saturating_sub(SHOWN_LINES).min(error.unwrap_or(usize::MAX));
    lines[first..lines.len().min(first + SHOWN_LINES)].join("\n")
}

/// pg_upgrade passes options through two shells without quoting, so the operator's values go into a file.
fn old_options(host: &Host, private: &TempDir) -> Result<String> {
    let mut settings = include_line(&host.config_file.to_string_lossy());
    settings
        .extend(Arguments::parse(&host.options)?.settings().map(|(name, value)| setting_line(name, value)));
    let mut options = OLD_SETTINGS.to_owned();
    for (name, text) in
        [("config_file", settings.as_str()), ("hba_file", "local all all trust\n"), ("ident_file", "")]
    {
        let file = private.path().join(name);
        fs::write(&file, text)?;
        options += &format!(" -c {name}={}", quoted(&file));
    }
    Ok(options)
}

/// Excerpts of the files to which pg_upgrade's output refers.
fn named_files(directory: &Path, output: &str) -> String {
    let show = |path: &Path| {
        if path.is_dir() {
            return named_files(path, output);
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let text = files::read_text(path).ok().flatten().filter(|_| output.contains(&*name));
        text.map(|text| format!("\n{name}:\n{}", excerpt(&text))).unwrap_or_default()
    };
    entries(directory).unwrap_or_default().iter().map(|path| show(path)).collect()
}

/// Restores the running server's schema as pg_upgrade will. `target` runs in binary upgrade mode, and is unusable afterwards.
pub fn rehearse(host: &Host, target: &Temporary, accepted: &[String]) -> Result<()> {
    const DUMP: [&str; 5] =
        ["--no-password", "--binary-upgrade", "--quote-all-identifiers", "--no-tablespaces", "--no-sync"];
    let (old, new, file) = (host.superuser_login()?, target.login(host)?, host.work("schema"));
    let at = |login: &Login, dbname: &str| Login { dbname: dbname.to_owned(), ..login.clone() };
    let execute = |command: &mut Command| {
        let options = format!(
            "{} -c default_tablespace= -c default_transaction_read_only=off",
            session_options(accepted)
        );
        run_supervised(command.arg(&file).env("PGOPTIONS", options), Show::Failure)
    };
    execute(client(host, "pg_dumpall", &old).args(DUMP).args(["--globals-only", "-f"]))?;
    execute(client(host, "psql", &new).args(["-X", "-q", "-v", "ON_ERROR_STOP=1", "-f"]))?;
    // These are pg_upgrade's options (dump.c and pg_upgrade.c).
    let content: &[&str] = if host.new.version >= 18 {
        &["--no-data", "--sequence-data", "--statistics"]
    } else {
        &["--schema-only"]
    };
    let databases = sql::databases(&mut host.superuser_session("biha_db")?)?;
    for database in ui::with_progress("rehearsing the upgrade", "databases", databases) {
        let mut restore = client(host, "pg_restore", &new);
        restore.args(["--create", "--exit-on-error", "--no-tablespaces"]);
        restore.args((host.new.version >= 17).then_some("--transaction-size=1000"));
        restore.args(["template1", "postgres"].contains(&database.as_str()).then_some("--clean"));
        restore.args(["-d", if database == "template1" { "postgres" } else { "template1" }]);
        execute(client(host, "pg_dump", &at(&old, &database)).args(DUMP).args(content).args(["-Fc", "-f"]))
            .and_then(|_| execute(&mut restore))
            .with_context(|| format!("the rehearsal has failed in database \"{database}\""))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_excerpt_of_a_log_has_the_error_even_before_a_long_statement() {
        let progress = "pg_restore: creating TABLE\n".repeat(30);
        let log = |statement_lines| {
            format!("{progress}pg_restore: error: the reason\n{}", "statement\n".repeat(statement_lines))
        };
        for statement_lines in [0, SHOWN_LINES - 1, 100] {
            let shown = excerpt(&log(statement_lines));
            assert!(shown.contains("the reason") && shown.lines().count() == SHOWN_LINES, "{shown}");
        }
        assert!(excerpt(&format!("{progress}last\n")).ends_with("last"));
    }
}
