//! The leader keeps the role with which the members log in to each other as they need it.
//!
//! Others change it without a thought of the cluster: a restored pg_dumpall gives it another cluster's password, a rule lets
//! all passwords expire, a clean-up revokes rights. Those who are connected continue, and nobody would notice before the next
//! failover. So the leader's agent starts a worker that compares and corrects: after each transaction that has changed roles or
//! rights, when this node becomes leader, and once in a while.

use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use once_cell::sync::OnceCell;
use pgrx::bgworkers::BackgroundWorker;
use pgrx::{Spi, log, pg_sys, spi};

use crate::board;
use crate::files::secrets;
use crate::pg::processes::sharedpage;
use crate::pg::sessions::database_worker;
use crate::pg::sessions::scram::{is_verifier_of, verifier};
use crate::pg::sessions::utility::UtilityStatement;
use crate::pg::task::{Launcher, Task, Urgency};
use crate::pg::{recovery, xact};

pub const ROLE: &str = biha_io::passfile::MEMBER_ROLE;
/// The database that it connects to.
pub const DATABASE: &str = "biha_db";
/// How often it is checked when nobody seems to have changed anything.
const PERIOD: Duration = Duration::from_secs(300);

/// Whether a transaction has changed roles or rights since the last check. All sessions share it.
static CHANGED: OnceCell<&'static AtomicBool> = OnceCell::new();
/// The same of this session's transaction, which others do not see yet.
static CHANGES: AtomicBool = AtomicBool::new(false);

/// To be called in `_PG_init` of a member.
pub fn init() {
    // Without the page the role is still checked once in a while.
    if let Ok(page) = sharedpage::map::<AtomicBool>() {
        let _ = CHANGED.set(page);
    }
    xact::register(on_transaction);
}

/// Notes that a session is about to execute this statement.
pub fn note(statement: &UtilityStatement) {
    if statement.changes_roles_or_rights() {
        CHANGES.store(true, SeqCst);
    }
}

/// Runs at the end of each transaction. It raises no ERROR and has no destructors.
#[allow(unsafe_code, reason = "for the section only")]
#[unsafe(link_section = ".text.hot")]
extern "C-unwind" fn on_transaction(event: xact::Event, _argument: *mut c_void) {
    use pg_sys::XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PREPARE};
    if !matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_PREPARE | XACT_EVENT_ABORT) || !CHANGES.load(SeqCst) {
        return;
    }
    CHANGES.store(false, SeqCst);
    if event == XACT_EVENT_COMMIT {
        check_soon();
    }
}

/// Has the leader's agent check the role without waiting for the next period.
pub fn check_soon() {
    if let Some(changed) = CHANGED.get() {
        changed.store(true, SeqCst);
        board::latches().wake_agent();
    }
}

/// Starts the worker when a check is due. The agent has one.
pub struct Keeper {
    launcher: Launcher,
    /// When the role is to be checked next; `None`: as soon as this node leads.
    due: Option<Instant>,
    /// The log says that the periodic check waits for a worker.
    is_wait_logged: bool,
}

impl Keeper {
    pub fn new() -> Self {
        Keeper { launcher: Launcher::new(Task::OwnRole), due: None, is_wait_logged: false }
    }

    /// To be called by the agent, again and again.
    pub fn maintain(&mut self) {
        if recovery::in_progress() {
            self.due = None;
            return;
        }
        if self.launcher.is_running() || self.launcher.is_paused() || !board::gate().is_open() {
            return;
        }
        // The mark is removed before the worker checks: what is changed meanwhile is checked once more.
        if CHANGED.get().is_some_and(|changed| changed.swap(false, SeqCst)) {
            self.due = None;
        }
        let urgency = match self.due {
            None => Urgency::Necessary,
            Some(due) if Instant::now() >= due => Urgency::Optional,
            Some(_) => return,
        };
        // Many transactions may change privileges in a row.
        self.launcher.back_off();
        if self.launcher.start(urgency, "") {
            self.due = Some(Instant::now() + PERIOD);
            self.is_wait_logged = false;
        } else if urgency == Urgency::Optional && !self.is_wait_logged {
            pgrx::log!("role \"biha_replication_user\" is not checked: there is no free background worker");
            self.is_wait_logged = true;
        }
    }
}

/// The worker's main function.
pub fn main() {
    let wanted = board::secrets::login().map(|login| login.wanted);
    let Some(password) = wanted.or_else(secrets::edited_password) else { return };
    database_worker::connect(DATABASE, None, Task::OwnRole.timeout());
    match BackgroundWorker::transaction(|| put_right(&password)) {
        Ok(done) if done.is_empty() => {}
        Ok(done) => log!("restored what the members need to log in to each other: {}", done.join("; ")),
        Err(error) => return log!("could not check role \"{ROLE}\": {error}"),
    }
    board::secrets::set_accepted(&password);
}

/// Statements that make roles which are not there. `bihactl` makes them with the cluster.
const MISSING_ROLES: &str = "SELECT format('CREATE ROLE %I', name) \
     FROM unnest(ARRAY['BIHA_CLUSTER_MANAGEMENT_ROLE', 'BIHA_REPLICATION_ROLE', 'biha_monitoring', \
                       'biha_replication_user']) name \
     WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = name)";

/// Whether the members' role may log in, and its password as it is stored.
const LOGIN: &str = "SELECT rolcanlogin AND rolreplication AND rolinherit AND rolconnlimit = -1 \
       AND coalesce(rolvaliduntil = 'infinity', true), rolpassword \
     FROM pg_authid WHERE rolname = 'biha_replication_user'";

/// Statements that give it back what it needs for a rewind and for a copy, as `bihactl` has given it.
const MISSING_RIGHTS: &str = r#"
    SELECT format('GRANT %I TO biha_replication_user', name)
    FROM unnest(ARRAY['BIHA_CLUSTER_MANAGEMENT_ROLE', 'BIHA_REPLICATION_ROLE', 'biha_monitoring']) name
    WHERE NOT pg_has_role('biha_replication_user', name, 'USAGE')
  UNION ALL
    SELECT format('GRANT EXECUTE ON FUNCTION pg_catalog.%s TO "BIHA_REPLICATION_ROLE"', function)
    FROM unnest(ARRAY['pg_ls_dir(text, boolean, boolean)', 'pg_stat_file(text, boolean)', 'pg_read_binary_file(text)',
                      'pg_read_binary_file(text, bigint, bigint, boolean)']) function
    WHERE NOT has_function_privilege('BIHA_REPLICATION_ROLE', function, 'EXECUTE')
  UNION ALL
    SELECT format('GRANT CONNECT ON DATABASE %I TO "BIHA_REPLICATION_ROLE"', current_database())
    WHERE NOT has_database_privilege('biha_replication_user', current_database(), 'CONNECT')
  UNION ALL
    SELECT format('GRANT USAGE ON SCHEMA %I TO "BIHA_REPLICATION_ROLE"', nspname)
    FROM pg_namespace
    WHERE nspname IN ('pg_catalog', 'biha') AND NOT has_schema_privilege('biha_replication_user', oid, 'USAGE')
  UNION ALL
    SELECT 'GRANT EXECUTE ON ALL ROUTINES IN SCHEMA biha TO "BIHA_CLUSTER_MANAGEMENT_ROLE"'
    WHERE EXISTS (SELECT FROM pg_proc WHERE pronamespace = to_regnamespace('biha')
                  AND NOT has_function_privilege('BIHA_CLUSTER_MANAGEMENT_ROLE', oid, 'EXECUTE'))"#;

/// A query for the statements that give the members' role its [`biha_core::session_settings`].
fn missing_settings() -> String {
    let rows = biha_core::session_settings(pg_sys::PG_MAJORVERSION_NUM)
        .map(|(name, value)| format!("('{name}', '{value}')"));
    format!(
        "SELECT format('ALTER ROLE {ROLE} SET %I = %L', name, value) FROM (VALUES {}) needed (name, value)
         WHERE NOT EXISTS (SELECT FROM pg_db_role_setting s JOIN pg_roles r ON r.oid = s.setrole
                           WHERE r.rolname = '{ROLE}' AND s.setdatabase = 0 AND s.setconfig @> ARRAY[name || '=' || value])",
        rows.collect::<Vec<_>>().join(", ")
    )
}

/// Gives the members' role all that it needs, in this transaction and for this database. Returns what was not as it must be.
pub(crate) fn put_right(password: &str) -> spi::Result<Vec<String>> {
    // The standbys may be unable to log in, so nobody may wait for them.
    Spi::run("SET LOCAL synchronous_commit = local; SET LOCAL search_path = pg_catalog, pg_temp")?;
    let mut done = carry_out(MISSING_ROLES)?;
    let (sound, stored) = Spi::get_two::<bool, String>(LOGIN)?;
    if sound != Some(true) || !stored.is_some_and(|stored| is_verifier_of(&stored, password)) {
        // The verifier contains the key with which a server proves its identity.
        Spi::run("SET LOCAL pg_stat_statements.track = none; SET LOCAL log_min_error_statement = panic")?;
        let verifier = verifier(password);
        Spi::run(&format!(
            "ALTER ROLE {ROLE} LOGIN REPLICATION INHERIT CONNECTION LIMIT -1 VALID UNTIL 'infinity' PASSWORD '{verifier}'"
        ))?;
        done.push(format!("the password and the login of role \"{ROLE}\""));
    }
    done.extend(carry_out(MISSING_RIGHTS)?);
    done.extend(carry_out(&missing_settings())?);
    Ok(done)
}

/// Carries out the statements that a query returns.
fn carry_out(query: &str) -> spi::Result<Vec<String>> {
    let statements = Spi::connect(|client| {
        client.select(query, None, &[])?.map(|row| row.get::<String>(1)).collect::<spi::Result<Vec<_>>>()
    })?;
    let statements: Vec<String> = statements.into_iter().flatten().collect();
    statements.iter().try_for_each(|statement| Spi::run(statement))?;
    Ok(statements)
}
