//! How a check queries its server.

use std::time::Duration;

use biha_core::Diagnostic;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::Depth;
use crate::cluster::Cluster;
use crate::{Code, Problem, Severity};

/// A session in `biha_db`.
pub trait Server {
    /// Runs a query with one column of text, in a transaction of its own.
    fn texts(&mut self, query: &str) -> Result<Vec<String>, Diagnostic>;

    fn pause(&mut self, time: Duration);

    /// Runs a query with one value of text in another database. Only the server's own processes can do so.
    fn text_in(&mut self, _database: u32, _query: &str) -> Result<String, Diagnostic> {
        Err("only the server can query its other databases".into())
    }

    /// Runs a statement that writes, in a transaction of its own.
    fn write(&mut self, _statement: &str) -> Result<(), Diagnostic> {
        Err("only the server changes biha's tables".into())
    }

    /// Whether the server's settings in force turn on `default_transaction_read_only`. Only the server's own processes can tell.
    fn is_read_only_by_default(&self) -> Option<bool> {
        None
    }

    /// Whether the server would start with its present files, or why that is unknown. `suspects` are the lines that PostgreSQL's views
    /// mark as errors. They decide only where no trial start can be made.
    fn would_start(&mut self, suspects: Option<&str>) -> Result<bool, Diagnostic> {
        Ok(suspects.is_none())
    }
}

/// Why a check has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Skipped {
    /// The server's release lacks a function, or the user lacks a privilege.
    Unavailable(String),
    /// A query has failed or timed out.
    Failed(Diagnostic),
}

pub type Answer<T> = Result<T, Skipped>;

/// The server that a check examines.
pub struct Subject<'a> {
    pub server: &'a mut dyn Server,
    pub cluster: &'a Cluster,
    pub depth: Depth,
    /// What the previous run of this check has found.
    pub known: &'a [Problem],
    pub last_database: &'a mut u32,
    pub problems: Vec<Problem>,
}

impl Subject<'_> {
    /// Reports a problem of this server.
    pub fn add(&mut self, problem: Problem) {
        self.problems.push(problem.on(self.cluster.own));
    }

    pub fn report(
        &mut self,
        code: Code,
        severity: Severity,
        detail: impl AsRef<str>,
        remedy: impl Into<String>,
    ) {
        self.add(Problem::new(code, severity, detail, remedy));
    }

    /// The rows of a query whose columns have the names of the fields.
    pub fn rows<Row: DeserializeOwned>(&mut self, query: &str) -> Answer<Vec<Row>> {
        let rows = self
            .server
            .texts(&format!("SELECT to_json(answer)::text FROM ({query}) answer"))
            .map_err(Skipped::Failed)?;
        rows.iter()
            .map(|row| serde_json::from_str(row).map_err(|error| Skipped::Failed(Diagnostic::of(error))))
            .collect()
    }

    pub fn row<Row: DeserializeOwned>(&mut self, query: &str) -> Answer<Row> {
        self.rows(query)?.pop().ok_or_else(|| Skipped::Failed("the server gave no answer".into()))
    }

    /// The value of an expression.
    pub fn value<T: DeserializeOwned>(&mut self, expression: &str) -> Answer<T> {
        #[derive(Deserialize)]
        struct Row<T> {
            value: T,
        }
        self.row::<Row<T>>(&format!("SELECT ({expression}) AS value")).map(|row| row.value)
    }

    /// Fails unless the function can be called. An attempt would leave an error in the server's log.
    pub fn require(&mut self, function: &str) -> Answer<()> {
        Err(Skipped::Unavailable(
            match self.value(&format!("has_function_privilege(to_regprocedure('{function}'), 'EXECUTE')"))? {
                Some(true) => return Ok(()),
                Some(false) => format!("this user may not call {function}. Use -D on a member's machine"),
                None => format!(
                    "the cluster has no {function} yet. In biha_db on the leader: ALTER EXTENSION biha UPDATE"
                ),
            },
        ))
    }

    pub fn has(&mut self, function: &str) -> Answer<bool> {
        match self.require(function) {
            Err(Skipped::Unavailable(_)) => Ok(false),
            answer => answer.map(|()| true),
        }
    }

    /// The rows of a query that needs this function; none if the function is unavailable.
    pub fn optional_rows<Row: DeserializeOwned>(&mut self, function: &str, query: &str) -> Answer<Vec<Row>> {
        if self.has(function)? { self.rows(query) } else { Ok(Vec::new()) }
    }

    /// Fails if the statistics views hide other roles' sessions.
    pub fn require_statistics(&mut self) -> Answer<()> {
        let reason = || {
            Skipped::Unavailable(
                "this user may not read the statistics. Grant biha_monitoring to the user".to_owned(),
            )
        };
        self.value::<bool>("pg_has_role('pg_read_all_stats', 'USAGE')")?.then_some(()).ok_or_else(reason)
    }
}
