//! What `bihactl doctor` asks each server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use biha_core::{Diagnostic, Millis, failure};
use tokio_postgres::{Error, Row};

use super::health::{self, Health};
use super::lossy_text::lossy;
use super::optional::{Answer, call, first, first_line, one, rows, why};

use super::{Client, ClusterView, Configuration, READING, read_view};

/// The event of a WAL check in `biha.history()` begins with this, and the result follows.
pub const WAL_CHECK_EVENT: &str = "bihactl verify-wal: ";

/// The answers of one server. Each question can fail independently: a user may lack a right.
#[derive(Clone, Debug)]
pub struct ServerFacts {
    /// The cluster as this member sees it.
    pub view: Answer<ClusterView>,
    /// Is its server a standby?
    pub in_recovery: Answer<bool>,
    pub health: Answer<Health>,
    /// The background workers that `pg_stat_activity` shows, without those of parallel queries.
    pub visible_workers: Answer<i32>,
    /// How its clock differs from that of this machine.
    pub clock: Answer<Clock>,
    /// `None` until a gap has been measured.
    pub heartbeat_gaps: Answer<Option<HeartbeatGaps>>,
    pub versions: Answer<Versions>,
    /// Mistakes in its configuration files, each with its place.
    pub configuration_errors: Answer<Vec<String>>,
    /// All settings with which it runs.
    pub settings: Answer<Settings>,
    /// Where these settings come from, and its rules for clients.
    pub configuration: Configuration,
    /// For each other member why this one could not log in there; `None` if it could.
    pub logins: Answer<BTreeMap<i32, Option<String>>>,
    /// Files in the data directory that the server cannot read; empty if there are none.
    pub unreadable_files: Answer<String>,
    /// Databases whose order of text depends on the operating system.
    pub collations: Answer<Vec<Collation>>,
    /// The extensions that are installed on its machine.
    pub extensions: Answer<BTreeSet<String>>,
    /// Replication slots, without temporary ones.
    pub slots: Answer<Vec<SlotFacts>>,
    /// How archive_command fails for a file that it has archived; `None` if it succeeds.
    pub archive_refusal: Answer<Option<String>>,
    /// How many timeline numbers elections have left out in the last week.
    pub timelines_left_out: Answer<i64>,
    /// When `bihactl verify-wal` was last run there, and its result; `None` if it never was.
    pub wal_check: Answer<Option<(String, String)>>,
    /// Functions that pg_rewind needs and the members may not call.
    pub missing_rights: Answer<Vec<String>>,
    /// Some answers are missing because of a timeout or a fault of the server.
    pub is_incomplete: bool,
}

/// A node's row of `biha.heartbeat_gaps()`.
#[derive(Clone, Copy, Debug)]
pub struct HeartbeatGaps {
    pub node: i32,
    pub longest: Millis,
    pub observed: Millis,
    pub outages: u64,
}

/// A server's clock.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Clock {
    /// How many seconds it is ahead of this machine's clock.
    pub ahead: f64,
    /// How wrong that may be, in seconds: half of the time that the answer took.
    pub error: f64,
}

/// Versions of a server's software.
#[derive(Clone, Debug, PartialEq)]
pub struct Versions {
    /// PostgreSQL's, as a number.
    pub number: i32,
    /// PostgreSQL's, as text.
    pub postgresql: String,
    /// That of biha's SQL objects.
    pub objects: String,
    /// That of the installed biha.
    pub installed: String,
    /// That of the loaded library; `None` if the server runs without biha, or with a version before 0.7.0.
    pub running: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    /// Values in their unit, by name.
    pub values: BTreeMap<String, String>,
    /// Those with another value in the configuration files, which waits for a restart.
    pub waiting: Vec<String>,
}

/// The version of a database's collation.
#[derive(Clone, Debug, PartialEq)]
pub struct Collation {
    pub database: String,
    /// The version with which its indexes were made.
    pub recorded: String,
    /// The version that the operating system has.
    pub actual: String,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct SlotFacts {
    pub name: String,
    pub logical: bool,
    pub is_lost: bool,
    /// On a follower: is it the copy of a slot of the leader, PostgreSQL's or biha's?
    pub copy: bool,
}

impl ServerFacts {
    /// Does the server accept writes as plain PostgreSQL, as it does after `bihactl off`?
    pub fn is_plain_primary(&self) -> bool {
        let lacks_biha = |settings: &Settings| settings.values.get("biha.id").is_none_or(|id| id == "0");
        self.in_recovery == Ok(false) && self.view.is_err() && self.settings.as_ref().is_ok_and(lacks_biha)
    }

    /// Queries the server. After one query has timed out, no more are sent.
    pub fn read(client: &mut Client, timeout: Duration) -> ServerFacts {
        let view = read_view(client).map(|(view, _)| view).map_err(|e| Diagnostic::new(root_cause(&e)));
        let in_recovery = one(client, "SELECT pg_is_in_recovery()", |row| row.try_get(0));
        let statistics = require_role(client, "pg_read_all_stats");
        let health = view
            .clone()
            .and_then(|_| check_health(client, timeout).map_err(|e| Diagnostic::new(root_cause(&e))));
        ServerFacts {
            health,
            view,
            in_recovery,
            visible_workers: statistics.and_then(|()| one(client, WORKERS, |row| row.try_get(0))),
            clock: clock(client),
            heartbeat_gaps: heartbeat_gaps(client),
            versions: one(client, VERSIONS, versions),
            configuration_errors: configuration_errors(client),
            settings: rows(client, SETTINGS, setting).map(settings),
            configuration: Configuration::read(client),
            logins: call(client, "biha.check_logins()", LOGINS, |row| Ok((row.try_get(0)?, row.try_get(1)?)))
                .map(BTreeMap::from_iter),
            unreadable_files: unreadable_files(client),
            collations: rows(client, COLLATIONS, |row| {
                Ok(Collation { database: lossy(row, 0)?, recorded: row.try_get(1)?, actual: row.try_get(2)? })
            }),
            extensions: rows(client, EXTENSIONS, |row| row.try_get(0)).map(BTreeSet::from_iter),
            slots: slots(client),
            archive_refusal: run_check(client, "biha.check_archive_command()"),
            timelines_left_out: one(client, TIMELINES_LEFT_OUT, |row| row.try_get(0)),
            wal_check: last_wal_check(client),
            missing_rights: missing_rights(client),
            is_incomplete: client.has_missed_answer(),
        }
    }
}

const MANAGERS: &str = "BIHA_CLUSTER_MANAGEMENT_ROLE";

/// The history file of a number that was left out is shorter than any that PostgreSQL writes (`src/wal/history.rs`).
const TIMELINES_LEFT_OUT: &str = "\
SELECT count(*) FROM pg_ls_waldir()
WHERE name LIKE '%.history' AND size <= 30 AND modification > now() - interval '7 days'";
const CLOCK: &str = "SELECT extract(epoch FROM clock_timestamp())::float8";
/// Of the supported libraries, only that of 0.7.0 does not tell its version.
const VERSIONS: &str = "\
SELECT current_setting('server_version_num')::int, split_part(current_setting('server_version'), ' ', 1),
       (SELECT extversion FROM pg_extension WHERE extname = 'biha'),
       (SELECT default_version::text FROM pg_available_extensions WHERE name = 'biha'),
       CASE WHEN current_setting('biha.replaced_data_bytes', true) IS NOT NULL
            THEN coalesce(current_setting('biha.version', true), '0.7.0') END";
const CONFIGURATION_ERRORS: &str =
    "SELECT concat(file || ', ', 'line ' || nullif(line, 0) || ': ', error) FROM biha.configuration_errors()";
/// A background worker has its own name as its type.
const WORKERS: &str = "\
SELECT count(*)::int FROM pg_stat_activity
WHERE backend_type NOT IN ('client backend', 'parallel worker', 'autovacuum launcher', 'autovacuum worker', 'background writer',
                           'checkpointer', 'archiver', 'startup', 'walreceiver', 'walsender', 'walwriter', 'walsummarizer',
                           'slotsync worker', 'io worker', 'biha database check')";
const LOGINS: &str = "SELECT id, error FROM biha.check_logins()";
const SETTINGS: &str = "SELECT name, coalesce(setting, ''), pending_restart FROM pg_settings";
const UNREADABLE: &str = "SELECT coalesce(current_setting('biha.unreadable_files', true), '')";
const COLLATIONS: &str = "\
SELECT datname::text, datcollversion, pg_database_collation_actual_version(oid)
FROM pg_database
WHERE datallowconn AND datcollversion IS NOT NULL AND pg_database_collation_actual_version(oid) IS NOT NULL
ORDER BY datname";
const EXTENSIONS: &str = "SELECT name::text FROM pg_available_extensions";
/// Through jsonb, because `synced` exists since PostgreSQL 17.
const SLOTS: &str = "\
SELECT slot_name::text, slot_type = 'logical', wal_status IS NOT DISTINCT FROM 'lost',
       coalesce((to_jsonb(s) ->> 'synced')::bool, false)
FROM pg_replication_slots s
WHERE NOT temporary
ORDER BY slot_name";
const KEPT_SLOTS: &str = "SELECT name FROM biha.kept_slots() WHERE restart_lsn IS NOT NULL";
const MISSING_RIGHTS: &str = "\
SELECT function FROM unnest($1::text[]) function
WHERE NOT has_function_privilege('biha_replication_user', 'pg_catalog.' || function, 'EXECUTE')";

/// How often the clock is asked. The fastest answer is the most precise.
const CLOCK_QUESTIONS: usize = 3;

/// The trial start decides, if the user may make one. PostgreSQL's views also mark lines with which the server starts, but they name all
/// errors, and not only the first.
fn configuration_errors(client: &mut Client) -> Answer<Vec<String>> {
    let marked = call(client, "biha.configuration_errors()", CONFIGURATION_ERRORS, |row| lossy(row, 0))?;
    if require_role(client, MANAGERS).is_err() {
        return Ok(marked);
    }
    match run_check(client, "biha.check_start()") {
        Ok(None) if has_biha(client)? => Ok(Vec::new()),
        _ if !marked.is_empty() => Ok(marked),
        trial => trial.map(Vec::from_iter),
    }
}

/// A server without biha has the functions, but none of the settings behind them.
fn has_biha(client: &mut Client) -> Answer<bool> {
    one(client, "SELECT current_setting('biha.archive_behind', true) IS NOT NULL", |row| row.try_get(0))
}

/// Calls a function that starts a program on the server.
fn run_check(client: &mut Client, function: &str) -> Answer<Option<String>> {
    if !has_biha(client)? {
        return Ok(None);
    }
    call(client, function, &format!("SELECT {function}"), |row| row.try_get(0)).and_then(first)
}

fn require_role(client: &mut Client, role: &str) -> Answer<()> {
    match one(client, &format!("SELECT pg_has_role('{role}', 'USAGE')"), |row| row.try_get(0))? {
        true => Ok(()),
        false => Err(failure!("this user lacks the privileges of {role}. Use -D on a member's machine")),
    }
}

fn root_cause(error: &anyhow::Error) -> String {
    first_line(&error.root_cause().to_string())
}

fn last_wal_check(client: &mut Client) -> Answer<Option<(String, String)>> {
    let query = format!(
        "SELECT to_char(at, 'YYYY-MM-DD HH24:MI'), substr(cause, {}) FROM biha.history() \
         WHERE event = 'COMMAND' AND starts_with(cause, '{WAL_CHECK_EVENT}') ORDER BY at DESC LIMIT 1",
        WAL_CHECK_EVENT.len() + 1
    );
    let checks = rows(client, &query, |row| Ok((row.try_get(0)?, row.try_get(1)?)))?;
    Ok(checks.into_iter().next())
}

fn heartbeat_gaps(client: &mut Client) -> Answer<Option<HeartbeatGaps>> {
    let sql =
        "SELECT current_setting('biha.id')::int, longest_ms, observed_ms, outages FROM biha.heartbeat_gaps()";
    let mut rows = call(client, "biha.heartbeat_gaps()", sql, |row| {
        let number = |column: usize| row.try_get(column).map(i64::unsigned_abs);
        Ok(HeartbeatGaps {
            node: row.try_get(0)?,
            longest: number(1)?,
            observed: number(2)?,
            outages: number(3)?,
        })
    })?;
    Ok(rows.pop())
}

fn clock(client: &mut Client) -> Answer<Clock> {
    let mut best: Option<Clock> = None;
    for _ in 0..CLOCK_QUESTIONS {
        let (before, start) = (SystemTime::now(), Instant::now());
        let theirs: f64 = one(client, CLOCK, |row| row.try_get(0))?;
        let error = start.elapsed().as_secs_f64() / 2.0;
        let ours = before.duration_since(SystemTime::UNIX_EPOCH).map_err(|e| e.to_string())?.as_secs_f64();
        let clock = Clock { ahead: theirs - (ours + error), error };
        best = best.filter(|best| best.error <= error).or(Some(clock));
    }
    best.ok_or_else(|| "the server gave no answer".into())
}

fn versions(row: &Row) -> Result<Versions, Error> {
    Ok(Versions {
        number: row.try_get(0)?,
        postgresql: row.try_get(1)?,
        objects: row.try_get(2)?,
        installed: row.try_get(3)?,
        running: row.try_get(4)?,
    })
}

fn setting(row: &Row) -> Result<(String, String, bool), Error> {
    Ok((row.try_get(0)?, lossy(row, 1)?, row.try_get(2)?))
}

fn settings(rows: Vec<(String, String, bool)>) -> Settings {
    let waiting = rows.iter().filter(|(_, _, waits)| *waits).map(|(name, _, _)| name.clone()).collect();
    Settings { values: rows.into_iter().map(|(name, value, _)| (name, value)).collect(), waiting }
}

fn slots(client: &mut Client) -> Answer<Vec<SlotFacts>> {
    let kept: Vec<String> =
        call(client, "biha.kept_slots()", KEPT_SLOTS, |row| row.try_get(0)).unwrap_or_default();
    rows(client, SLOTS, |row| {
        let name = row.try_get(0)?;
        Ok(SlotFacts {
            copy: row.try_get(3)? || kept.contains(&name),
            name,
            logical: row.try_get(1)?,
            is_lost: row.try_get(2)?,
        })
    })
}

/// Tries a session in every database.
fn check_health(client: &mut Client, timeout: Duration) -> anyhow::Result<Health> {
    /// The server ends its checks at the first database that takes longer (`src/pg/sessions/database_check.rs`).
    const SECONDS_PER_DATABASE: u64 = 5;
    let count = "SELECT count(*) FROM pg_database WHERE NOT datistemplate AND datname <> 'biha_db'";
    let databases: i64 = client.query_one(count, &[])?.get(0);
    let allowance = Duration::from_secs(SECONDS_PER_DATABASE * databases.unsigned_abs());
    client.set_timeout(timeout + allowance)?;
    let health = health::checked(client, u16::MAX)
        .or_else(|_| Ok(Health { problems: health::listed(client)?, ..Health::default() }));
    client.set_timeout(timeout)?;
    health
}

/// The search takes a second for each 100,000 files, and much longer on a cold disk.
fn unreadable_files(client: &mut Client) -> Answer<String> {
    let search = |client: &mut Client| one(client, UNREADABLE, |row| row.try_get(0));
    client.while_progressing(search).map_err(|error| why(&error))?
}

fn missing_rights(client: &mut Client) -> Answer<Vec<String>> {
    let rows = client.query(MISSING_RIGHTS, &[&READING.as_slice()]).map_err(|e| why(&e))?;
    rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>().map_err(|e: Error| Diagnostic::of(e))
}
