//! Databases in which clients cannot write although the server is healthy. The members may log in to `biha_db` only, so the server itself
//! starts a session in the other databases. That takes milliseconds for each, so successive runs take turns.

use serde::Deserialize;

use super::server::{Answer, Subject};
use super::{Depth, incomplete};
use crate::{Code, Problem, Severity};

/// A setting for one database takes precedence over a setting for all of them. A limit of -2 marks a database that is being dropped.
const DATABASES: &str = "\
SELECT oid::bigint, datname AS name, quote_ident(datname) AS quoted, datallowconn AS allows_connections, datconnlimit = 0 AS has_limit_zero,
       (SELECT json_build_object('is_on', split_part(setting, '=', 2)::bool, 'is_global', setdatabase = 0)
        FROM pg_db_role_setting, unnest(setconfig) setting
        WHERE setrole = 0 AND setdatabase IN (0, d.oid) AND starts_with(setting, 'default_transaction_read_only=')
        ORDER BY setdatabase DESC LIMIT 1) AS read_only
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
    /// `None` if the server's default applies.
    read_only: Option<ReadOnly>,
}

/// `default_transaction_read_only` in the catalog.
#[derive(Clone, Copy, Deserialize)]
struct ReadOnly {
    is_on: bool,
    /// The value was set by ALTER ROLE ALL.
    is_global: bool,
}

/// A row of `biha.read_only_default()`.
#[derive(Deserialize)]
struct Place {
    /// `None` for ALTER ROLE ALL.
    file: Option<String>,
    line: Option<i32>,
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

    /// `postgres` is taken for an application's database only if there is no other. If clients fail there, their outcomes show that.
    fn is_of_application(&self, all: &[Database]) -> bool {
        self.name != "postgres" || all.len() == 1
    }

    /// The subject of the problem that says that this database could not be checked.
    fn check_name(&self) -> String {
        format!("databases/{}", self.name)
    }

    /// Whether a problem is the result of a session in this database.
    fn has_caused(&self, problem: &Problem) -> bool {
        problem.is(Code::DatabaseUnusable) && problem.subject.as_ref() == Some(&self.name)
            || problem.is(Code::CheckIncomplete) && problem.subject == Some(self.check_name())
    }

    /// Why the catalog prevents writes, and the change that would allow them.
    fn restriction(&self) -> Option<(&'static str, &'static str)> {
        [
            (!self.allows_connections, ("connections are not allowed", "ALLOW_CONNECTIONS true")),
            (self.has_limit_zero, ("its connection limit is 0", "CONNECTION LIMIT -1")),
            (
                self.read_only.is_some_and(|setting| setting.is_on && !setting.is_global),
                ("default_transaction_read_only is on", "SET default_transaction_read_only = off"),
            ),
        ]
        .into_iter()
        .find_map(|(applies, restriction)| applies.then_some(restriction))
    }
}

/// A finding about a database stays until a later session in that database has a result.
pub fn check(subject: &mut Subject<'_>) -> Answer<String> {
    let mut databases: Vec<Database> = subject.rows(DATABASES)?;
    if subject.cluster.leads() {
        report_restrictions(subject, &databases)?;
    }
    subject.require("biha.check_database(oid)")?;
    databases.retain(|database| database.allows_connections);
    databases.sort_by_key(|database| (database.oid <= *subject.last_database, database.oid));
    let known = subject.known;
    let (failed, mut next): (Vec<&Database>, Vec<&Database>) =
        databases.iter().partition(|database| known.iter().any(|problem| database.has_caused(problem)));
    next.truncate(if let Depth::Databases(count) = subject.depth { count } else { 0 });
    // After an inconclusive attempt each further database could take as long. Such attempts would also delay the frequent runs.
    let mut is_conclusive =
        subject.depth != Depth::Writes || !known.iter().any(|problem| problem.is(Code::CheckIncomplete));
    for (index, database) in failed.iter().chain(&next).enumerate() {
        if is_conclusive && index >= failed.len() {
            *subject.last_database = database.oid;
        }
        is_conclusive = is_conclusive && try_session(subject, database, &databases)?;
        if !is_conclusive {
            subject.problems.extend(known.iter().filter(|problem| database.has_caused(problem)).cloned());
        }
    }
    Ok(format!(
        "sessions can start; {} of {} databases were tried",
        failed.len() + next.len(),
        databases.len()
    ))
}

/// A database may be closed or read-only on purpose, so that is critical only if no database of an application accepts writes.
fn report_restrictions(subject: &mut Subject<'_>, databases: &[Database]) -> Answer<()> {
    let by_default = subject.cluster.is_writable() && subject.server.is_read_only_by_default();
    let inherits = |database: &Database| {
        database.read_only.map_or(by_default, |setting| setting.is_on && setting.is_global)
    };
    let mut of_applications = databases.iter().filter(|database| database.is_of_application(databases));
    let severity = if of_applications.all(|database| inherits(database) || database.restriction().is_some()) {
        Severity::Critical
    } else {
        Severity::Warning
    };
    if databases.iter().any(inherits) {
        let query = "SELECT file, line FROM biha.read_only_default()";
        let place = subject.optional_rows("biha.read_only_default()", query)?.pop();
        subject.problems.push(read_only_default(place, severity));
    }
    for database in databases {
        if let Some((reason, change)) = database.restriction() {
            let remedy = format!("Unless that is intended, {}", database.alter(change));
            subject.add(database.problem(Code::ReadOnly, severity, "write in", reason, remedy));
        }
    }
    Ok(())
}

/// The problem of a default that applies to all databases without a setting of their own.
fn read_only_default(place: Option<Place>, severity: Severity) -> Problem {
    let problem = |source: &str, remedy: &str| {
        let detail = format!("clients cannot write: default_transaction_read_only is on ({source})");
        Problem::new(Code::ReadOnly, severity, detail, format!("Unless that is intended, {remedy}"))
    };
    match place.map(|place| place.file.zip(place.line)) {
        None => problem(
            "not from the present files",
            "reload the leader's configuration, or remove the setting from its command line.",
        ),
        Some(None) => problem(
            "ALTER ROLE ALL",
            "as superuser on the leader: BEGIN READ WRITE; ALTER ROLE ALL RESET default_transaction_read_only; COMMIT",
        ),
        Some(Some((file, line))) if file.ends_with("/postgresql.cluster.conf") => {
            problem(&format!("{file}, line {line}"), "remove the cluster parameter")
                .with_command("bihactl settings reset default_transaction_read_only")
        }
        Some(Some((file, line))) => problem(
            &format!("{file}, line {line}"),
            "remove the setting on the leader, and reload its configuration.",
        ),
    }
}

/// Returns whether the attempt was conclusive.
fn try_session(subject: &mut Subject<'_>, database: &Database, all: &[Database]) -> Answer<bool> {
    let query = format!("SELECT result, detail FROM biha.check_database('{}')", database.oid);
    let Some(Session { result, detail }) = subject.rows(&query)?.pop() else { return Ok(true) };
    let (error, leads) = (detail.unwrap_or_default(), subject.cluster.leads());
    let (reason, remedy) = match result.as_str() {
        "usable" => return Ok(true),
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
        _ => {
            let detail = format!("could not check database \"{}\": {error}", database.name);
            subject.add(incomplete(&detail).about(database.check_name()));
            return Ok(false);
        }
    };
    let action = if leads { "write in" } else { "connect to" };
    let severity = Severity::of_fault(leads && database.is_of_application(all));
    subject.add(database.problem(Code::DatabaseUnusable, severity, action, &reason, remedy));
    Ok(true)
}
