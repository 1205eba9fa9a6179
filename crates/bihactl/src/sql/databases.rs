//! Databases in which clients cannot write although the server is healthy. The members may log in to `biha_db` only, so the server itself
//! starts a session in each of the others.

use anyhow::Result;

use super::lossy_text::LossyText;
use super::optional::can_call;
use super::{Client, Obstacle};

/// A setting for one database takes precedence over a setting for all of them. A limit of -2 marks a database that is being dropped.
const DATABASES: &str = "\
SELECT datname::text, quote_ident(datname), datallowconn, datconnlimit = 0,
       coalesce((SELECT split_part(setting, '=', 2)::bool FROM pg_db_role_setting, unnest(setconfig) setting
                 WHERE setrole = 0 AND setdatabase IN (0, d.oid) AND starts_with(setting, 'default_transaction_read_only=')
                 ORDER BY setdatabase DESC LIMIT 1), false),
       oid
FROM pg_database d
WHERE NOT datistemplate AND datname <> 'biha_db' AND datconnlimit <> -2
ORDER BY datname";

const CHECK: &str = "SELECT result, coalesce(detail, '') FROM biha.check_database($1)";

const SESSION_LIBRARIES: &str = "session_preload_libraries";
const LOCAL_LIBRARIES: &str = "local_preload_libraries";

/// Why clients cannot write in a database.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Hindrance {
    /// A new session ends with this error.
    SessionFails(String),
    /// A library that this setting names cannot be opened.
    LibraryFails {
        setting: &'static str,
        error: String,
    },
    ConnectionsNotAllowed,
    ConnectionLimitZero,
    ReadOnly,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Database {
    name: String,
    /// The name as an SQL identifier.
    quoted: String,
    hindrance: Option<Hindrance>,
}

impl Database {
    /// Is the hindrance a fault of this server, which nobody can have intended?
    fn is_faulty(&self) -> bool {
        matches!(self.hindrance, Some(Hindrance::SessionFails(_) | Hindrance::LibraryFails { .. }))
    }

    fn obstacle(&self, is_leader: bool) -> Option<Obstacle> {
        // The operator's own session may be read-only by default.
        let alter = |change: &str| {
            format!(
                "as superuser on the leader: BEGIN READ WRITE; ALTER DATABASE {} {change}; COMMIT",
                self.quoted
            )
        };
        let undo = |change| format!("Unless that is intended, {}", alter(change));
        let (reason, advice) = match self.hindrance.as_ref()? {
            Hindrance::SessionFails(error) => {
                let switchover = match is_leader {
                    true => {
                        "run \"bihactl switchover --to N\" for a node without this error in \"bihactl doctor\", then "
                    }
                    false => "",
                };
                let advice = format!(
                    "The other nodes have their own copies. If a page is corrupt, run \"bihactl repair\". If a file is lost, \
                     {switchover}rebuild this node with \"bihactl remove\" and \"bihactl add\"."
                );
                (format!("a new session fails: {error}"), advice)
            }
            Hindrance::LibraryFails { setting, error } => (
                format!("a library in {setting} cannot be loaded: {error}"),
                format!("Install the library on this node, or {}", alter(&format!("RESET {setting}"))),
            ),
            Hindrance::ConnectionsNotAllowed => {
                ("connections are not allowed".to_owned(), undo("ALLOW_CONNECTIONS true"))
            }
            Hindrance::ConnectionLimitZero => {
                ("its connection limit is 0".to_owned(), undo("CONNECTION LIMIT -1"))
            }
            Hindrance::ReadOnly => (
                "default_transaction_read_only is on".to_owned(),
                undo("SET default_transaction_read_only = off"),
            ),
        };
        let action = if is_leader { "write in" } else { "connect to" };
        Some(Obstacle {
            text: format!("clients cannot {action} database \"{}\": {reason}", self.name),
            advice,
        })
    }
}

/// A server's databases, except the templates and `biha_db`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Databases {
    all: Vec<Database>,
    /// Describes the first inconclusive check. The databases after it were not checked, because each would take as long.
    pub unchecked: Option<String>,
}

impl Databases {
    /// Servers of earlier releases are judged by the catalog alone.
    pub fn read(client: &mut Client) -> Result<Databases> {
        let can_check = can_call(client, "biha.check_database(oid)")?;
        let mut databases = Databases::default();
        for row in client.query(DATABASES, &[])? {
            let (LossyText(name), allows_connections) = (row.get(0), row.get(2));
            let mut fault = None;
            if can_check && allows_connections && databases.unchecked.is_none() {
                let Some(checked) = client.query(CHECK, &[&row.get::<_, u32>(5)])?.pop() else { continue };
                let detail: String = checked.get(1);
                match checked.get(0) {
                    "usable" => {}
                    "failed" => fault = Some(Hindrance::SessionFails(detail)),
                    SESSION_LIBRARIES => {
                        fault = Some(Hindrance::LibraryFails { setting: SESSION_LIBRARIES, error: detail })
                    }
                    LOCAL_LIBRARIES => {
                        fault = Some(Hindrance::LibraryFails { setting: LOCAL_LIBRARIES, error: detail })
                    }
                    _ => databases.unchecked = Some(format!("could not check database \"{name}\": {detail}")),
                }
            }
            let hindrance = fault
                .or((!allows_connections).then_some(Hindrance::ConnectionsNotAllowed))
                .or(row.get::<_, bool>(3).then_some(Hindrance::ConnectionLimitZero))
                .or(row.get::<_, bool>(4).then_some(Hindrance::ReadOnly));
            databases.all.push(Database { name, quoted: row.get::<_, LossyText>(1).0, hindrance });
        }
        Ok(databases)
    }

    /// On the leader: the faulty databases. A database may be closed or read-only on purpose, so those count only if no database of an
    /// application accepts writes.
    pub fn obstacles(&self) -> Vec<Obstacle> {
        let none_accepts_writes = self.none_accepts_writes();
        self.describe(true, |database| none_accepts_writes || database.is_faulty())
    }

    /// On the leader: the closed and read-only databases that [`Databases::obstacles`] leaves out.
    pub fn restrictions(&self) -> Vec<Obstacle> {
        let none_accepts_writes = self.none_accepts_writes();
        self.describe(true, |database| !none_accepts_writes && !database.is_faulty())
    }

    /// On a follower: the databases that clients could not use after a failover to it.
    pub fn faults(&self) -> Vec<Obstacle> {
        self.describe(false, Database::is_faulty)
    }

    /// `postgres` is taken for an application's database if there is no other.
    fn none_accepts_writes(&self) -> bool {
        let is_applications = |database: &&Database| database.name != "postgres" || self.all.len() == 1;
        self.all.iter().filter(is_applications).all(|database| database.hindrance.is_some())
    }

    fn describe(&self, is_leader: bool, wanted: impl Fn(&Database) -> bool) -> Vec<Obstacle> {
        self.all
            .iter()
            .filter(|database| wanted(database))
            .filter_map(|database| database.obstacle(is_leader))
            .collect()
    }
}
