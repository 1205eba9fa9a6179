//! How a check queries its server.

use std::time::Duration;

use biha_core::Diagnostic;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::Depth;
use crate::cluster::Cluster;
use crate::{Code, Problem, Severity};

/// A superuser's session in `biha_db`, in a process of the server.
pub trait Server {
    /// Runs a query with one column of text, in a transaction of its own.
    fn texts(&mut self, query: &str) -> Result<Vec<String>, Diagnostic>;

    fn pause(&mut self, time: Duration);

    /// Runs a query with one value of text in another database.
    fn text_in(&mut self, database: u32, query: &str) -> Result<String, Diagnostic>;

    /// Runs a statement that writes, in a transaction of its own.
    fn write(&mut self, statement: &str) -> Result<(), Diagnostic>;

    /// Whether the server's settings in force turn on `default_transaction_read_only`.
    fn is_read_only_by_default(&self) -> bool;

    /// Whether biha limits the members' slots itself, because `max_slot_wal_keep_size` is not set. A query would have to compute all
    /// rows of `pg_settings`.
    fn limits_member_slots(&self) -> bool;

    /// Whether the server would start with its present files, or why that is unknown. `suspects` are the lines that PostgreSQL's views
    /// mark as errors.
    fn would_start(&mut self, suspects: Option<&str>) -> Result<bool, Diagnostic>;
}

/// Why a check has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Skipped {
    /// The check does not apply, or the SQL objects lack a function.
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

    /// Fails unless the function exists. The SQL objects may be those of any release, because their update needs a leader.
    pub fn require(&mut self, function: &str) -> Answer<()> {
        if self.has(function)? {
            return Ok(());
        }
        Err(Skipped::Unavailable(format!(
            "the cluster has no {function} yet. In biha_db on the leader: ALTER EXTENSION biha UPDATE"
        )))
    }

    pub fn has(&mut self, function: &str) -> Answer<bool> {
        self.value(&format!("to_regprocedure('{function}') IS NOT NULL"))
    }

    /// The rows of a query that needs this function; none if the function is unavailable.
    pub fn optional_rows<Row: DeserializeOwned>(&mut self, function: &str, query: &str) -> Answer<Vec<Row>> {
        if self.has(function)? { self.rows(query) } else { Ok(Vec::new()) }
    }
}
