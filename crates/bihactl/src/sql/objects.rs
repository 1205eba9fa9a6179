//! Roles, database and extension that a cluster needs, made on its first node.

mod existing;

use std::time::Duration;

use anyhow::{Context, Result};
use postgres_protocol::password::scram_sha_256;

use super::{Client, Login, server_error};
use crate::{interrupt, ui};

pub use existing::{RunningServer, databases, hba_mistakes, running_server};

const USER: &str = biha_io::passfile::MEMBER_ROLE;
const DATABASE: &str = "biha_db";
const GROUPS: [&str; 3] = ["BIHA_CLUSTER_MANAGEMENT_ROLE", "BIHA_REPLICATION_ROLE", "biha_monitoring"];
const PROMOTE: &str = "pg_catalog.pg_promote(boolean, integer)";

/// Functions with which pg_rewind and bihactl read a leader's files. The extension grants their use when it is
/// created. pg_upgrade keeps the extension, but not the rights that an extension gave on PostgreSQL's own functions,
/// so they are granted again.
pub const READING: [&str; 4] = [
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
];

/// Rights in biha_db that everybody has through PUBLIC, unless an administrator has revoked them. biha's roles get them
/// directly, so that they do not depend on that.
const FROM_PUBLIC: [&str; 2] = ["CONNECT ON DATABASE biha_db", "USAGE ON SCHEMA pg_catalog"];

/// What a call of [`create_objects`] made or changed, and so may be taken back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Created {
    /// The database, with the extension in it.
    pub database: bool,
    pub roles: Vec<&'static str>,
    /// Databases in which everybody could call pg_promote.
    pub revoked: Vec<String>,
}

/// What [`create_objects`] needs.
pub struct Objects<'a> {
    /// How to connect to any database of the server.
    pub login: &'a Login,
    /// Password of biha_replication_user. The server gets only its SCRAM verifier, so that no log has it.
    pub password: &'a str,
}

/// A superuser's session. Its commits do not wait for synchronous standbys, which may be away. If there is no
/// database "postgres", it connects to template1.
pub fn superuser_session(login: &Login) -> Result<Client> {
    let mut client = login.connect().or_else(|error| match login.dbname.as_str() {
        "postgres" if !interrupt::requested() => at(login, "template1").connect().map_err(|_| error),
        _ => Err(error),
    })?;
    run(
        &mut client,
        "SET synchronous_commit = local; SET default_tablespace = ''; SET default_table_access_method = heap",
    )?;
    Ok(client)
}

fn run(client: &mut Client, statement: &str) -> Result<()> {
    client.batch_execute(statement).map_err(|e| server_error(&e))
}

/// Makes roles, database and extension. `created` tells what was made, also if it fails half-way.
pub fn create_objects(objects: &Objects<'_>, created: &mut Created) -> Result<()> {
    let mut session = superuser_session(objects.login)?;
    for role in GROUPS.into_iter().chain([USER]) {
        if !exists(&mut session, "SELECT FROM pg_roles WHERE rolname = $1", role)? {
            created.roles.push(role);
        }
    }
    if !exists(&mut session, "SELECT FROM pg_database WHERE datname = $1", DATABASE)? {
        // Noted first: a statement that was interrupted may have been carried out.
        created.database = true;
        run(&mut session, "CREATE DATABASE biha_db TEMPLATE template0")?;
    }
    let mut biha_db = superuser_session(&at(objects.login, DATABASE))?;
    run(&mut biha_db, "CREATE EXTENSION IF NOT EXISTS biha")?;
    // A backup has the objects of the version with which it was made.
    run(&mut biha_db, "ALTER EXTENSION biha UPDATE")?;
    for function in READING {
        let grant = format!("GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO \"BIHA_REPLICATION_ROLE\"");
        run(&mut biha_db, &grant)?;
    }
    let groups = GROUPS.map(|name| format!("\"{name}\"")).join(", ");
    for grant in FROM_PUBLIC {
        run(&mut biha_db, &format!("GRANT {grant} TO {groups}"))?;
    }
    if created.roles.contains(&USER) {
        run(&mut session, &format!("CREATE ROLE {USER}"))?;
    }
    // The verifier contains the key with which a server proves its identity.
    run(
        &mut session,
        "SET pg_stat_statements.track = none; SET log_statement = none; SET log_min_duration_statement = -1",
    )?;
    let verifier = scram_sha_256(objects.password.as_bytes());
    run(&mut session, &format!("ALTER ROLE {USER} LOGIN REPLICATION PASSWORD '{verifier}'"))?;
    for (name, value) in session.session_settings() {
        run(&mut session, &format!("ALTER ROLE {USER} SET {name} = '{value}'"))?;
    }
    run(&mut session, &format!("GRANT {groups} TO {USER}"))?;
    for database in ui::with_progress("revoking pg_promote", "databases", existing::databases(&mut session)?)
    {
        if let Err(error) = keep_from_promoting(&at(objects.login, &database), &database, created) {
            interrupt::check()?;
            ui::warn(
                &format!("could not revoke pg_promote from PUBLIC in database \"{database}\": {error:#}"),
                "biha undoes a promotion that happens without an election, but that restarts the \
                 server.",
            );
        }
    }
    Ok(())
}

/// Revokes the right to call pg_promote from PUBLIC. biha undoes a promotion without an election, but it is better
/// to prevent it.
fn keep_from_promoting(login: &Login, database: &str, created: &mut Created) -> Result<()> {
    let mut session = superuser_session(login)?;
    let query = format!("SELECT has_function_privilege('public', '{PROMOTE}', 'EXECUTE')");
    let everybody = session.query_one(&query, &[]).map_err(|e| server_error(&e))?;
    if everybody.try_get(0)? {
        run(&mut session, &format!("REVOKE EXECUTE ON FUNCTION {PROMOTE} FROM PUBLIC"))?;
        created.revoked.push(database.to_owned());
    }
    Ok(())
}

/// Removes what was made, and gives rights back that were taken away.
pub fn drop_objects(login: &Login, created: Created) -> Result<()> {
    for database in created.revoked.iter().filter(|name| !(created.database && *name == DATABASE)) {
        let grant = format!("GRANT EXECUTE ON FUNCTION {PROMOTE} TO PUBLIC");
        superuser_session(&at(login, database))
            .and_then(|mut session| run(&mut session, &grant))
            .with_context(|| format!("database \"{database}\""))?;
    }
    let mut session = superuser_session(login)?;
    if created.database {
        // It waits for a checkpoint, which may have much to write.
        session.set_timeout(Duration::from_secs(600)).map_err(|e| server_error(&e))?;
        run(&mut session, "DROP DATABASE IF EXISTS biha_db WITH (FORCE)")?;
    }
    for role in created.roles {
        run(&mut session, &format!("DROP ROLE IF EXISTS \"{role}\""))?;
    }
    Ok(())
}

fn at(login: &Login, database: &str) -> Login {
    Login { dbname: database.to_owned(), ..login.clone() }
}

fn exists(client: &mut Client, query: &str, name: &str) -> Result<bool> {
    let row = client.query_opt(query, &[&name]).map_err(|e| server_error(&e))?;
    Ok(row.is_some())
}
