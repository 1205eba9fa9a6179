//! Databases in which clients cannot write although the server is healthy. The members may log in to `biha_db` only, so the server itself
//! starts a session in the other databases. That takes milliseconds for each, so successive runs take turns.

use serde::Deserialize;

use super::Depth;
use super::server::{Answer, Skipped, Subject};
use crate::{Code, Problem, Severity};

/// A setting for one database takes precedence over a setting for all of them. A limit of -2 marks a database that is being dropped.
const DATABASES: &str = "\
SELECT oid::bigint, datname AS name, quote_ident(datname) AS quoted, datallowconn AS allows_connections, datconnlimit = 0 AS has_limit_zero,
       coalesce((SELECT split_part(setting, '=', 2)::bool FROM pg_db_role_setting, unnest(setconfig) setting
                 WHERE setrole = 0 AND setdatabase IN (0, d.oid) AND starts_with(setting, 'default_transaction_read_only=')
                 ORDER BY setdatabase DESC LIMIT 1), false) AS is_read_only
FROM pg_database d
WHERE NOT datistemplate AND datname <> 'biha_db' AND datconnlimit <> -2";

#[derive(Deserialize)]
struct Database {
    oid: u32,
    name: String,
    /// The name as an SQL identifier.
    quoted: String,
    allows_connections: bool,
    has_limit_zero: bool,
    is_read_only: bool,
}

/// A row of `biha.check_database()`.
#[derive(Deserialize)]
struct Session {
    result: String,
    detail: Option<String>,
}

impl Database {
    fn problem(&self, code: Code, severity: Severity, action: &str, reason: &str, remedy: String) -> Problem {
        Problem::new(
            code,
            severity,
            format!("clients cannot {action} database \"{}\": {reason}", self.name),
            remedy,
        )
        .about(&self.name)
    }

    /// The operator's own session may be read-only by default.
    fn alter(&self, change: &str) -> String {
        format!(
            "as superuser on the leader: BEGIN READ WRITE; ALTER DATABASE {} {change}; COMMIT",
            self.quoted
        )
    }

    /// Why the catalog prevents writes, and the change that would allow them.
    fn restriction(&self) -> Option<(&'static str, &'static str)> {
        [
            (!self.allows_connections, ("connections are not allowed", "ALLOW_CONNECTIONS true")),
            (self.has_limit_zero, ("its connection limit is 0", "CONNECTION LIMIT -1")),
            (
                self.is_read_only,
                ("default_transaction_read_only is on", "SET default_transaction_read_only = off"),
            ),
        ]
        .into_iter()
        .find_map(|(applies, restriction)| applies.then_some(restriction))
    }
}

pub fn check(subject: &mut Subject<'_>) -> Answer<String> {
    let mut databases: Vec<Database> = subject.rows(DATABASES)?;
    if subject.cluster.leads() {
        restrictions(&databases).for_each(|problem| subject.add(problem));
    }
    subject.require("biha.check_database(oid)")?;
    databases.retain(|database| database.allows_connections);
    databases.sort_by_key(|database| (database.oid <= *subject.last_database, database.oid));
    let has_failed = |database: &&Database| {
        subject
            .known
            .iter()
            .any(|known| known.is(Code::DatabaseUnusable) && known.subject.as_ref() == Some(&database.name))
    };
    let (failed, mut next): (Vec<&Database>, Vec<&Database>) = databases.iter().partition(has_failed);
    next.truncate(if let Depth::Databases(count) = subject.depth { count } else { 0 });
    failed.iter().try_for_each(|database| try_session(subject, database))?;
    for database in &next {
        *subject.last_database = database.oid;
        try_session(subject, database)?;
    }
    Ok(format!(
        "sessions can start; {} of {} databases were tried",
        failed.len() + next.len(),
        databases.len()
    ))
}

/// A database may be closed or read-only on purpose, so that is critical only if no database of an application accepts writes. `postgres`
/// is taken for an application's database if there is no other.
fn restrictions(databases: &[Database]) -> impl Iterator<Item = Problem> {
    let mut of_applications =
        databases.iter().filter(|database| database.name != "postgres" || databases.len() == 1);
    let severity = if of_applications.all(|database| database.restriction().is_some()) {
        Severity::Critical
    } else {
        Severity::Warning
    };
    databases.iter().filter_map(move |database| {
        let (reason, change) = database.restriction()?;
        Some(database.problem(
            Code::ReadOnly,
            severity,
            "write in",
            reason,
            format!("Unless that is intended, {}", database.alter(change)),
        ))
    })
}

/// An inconclusive attempt ends the check, because each further database would take as long.
fn try_session(subject: &mut Subject<'_>, database: &Database) -> Answer<()> {
    let query = format!("SELECT result, detail FROM biha.check_database('{}')", database.oid);
    let Some(Session { result, detail }) = subject.rows(&query)?.pop() else { return Ok(()) };
    let (error, leads) = (detail.unwrap_or_default(), subject.cluster.leads());
    let (reason, remedy) = match result.as_str() {
        "usable" => return Ok(()),
        "failed" => {
            let switchover = if leads {
                "run \"bihactl switchover --to N\" for a node without this error in \"bihactl doctor\", then "
            } else {
                ""
            };
            let remedy = format!(
                "If the error names a setting, correct that setting. If a page is corrupt, run \"bihactl repair\". If a file is lost, \
                 {switchover}rebuild this node with \"bihactl reclone\"."
            );
            (format!("a new session fails: {error}"), remedy)
        }
        setting @ ("session_preload_libraries" | "local_preload_libraries") => (
            format!("a library in {setting} cannot be loaded: {error}"),
            format!("Install the library on this node, or {}", database.alter(&format!("RESET {setting}"))),
        ),
        _ => return Err(Skipped::Failed(format!("could not check database \"{}\": {error}", database.name))),
    };
    let action = if leads { "write in" } else { "connect to" };
    subject.add(database.problem(Code::DatabaseUnusable, Severity::of_fault(leads), action, &reason, remedy));
    Ok(())
}
