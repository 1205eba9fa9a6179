//! Comparisons of the nodes' data: `biha.verify()`, its last result, and the verification of a node's repair.

use serde_json::Value;
use tokio_postgres::error::DbError;
use tokio_postgres::{Error, Row};

use super::lossy_text::LossyText;
use super::optional::{Answer, call};
use super::{Client, SqlError};
use crate::hint::bihactl;

/// The result of a comparison, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Comparison {
    Equal,
    NotCompared,
    Different,
}

impl Comparison {
    /// The name in SQL.
    pub fn name(self) -> &'static str {
        match self {
            Comparison::Equal => "equal",
            Comparison::NotCompared => "not compared",
            Comparison::Different => "different",
        }
    }

    /// A result that a later release adds must not count as equal.
    fn parse(name: &str) -> Comparison {
        let known =
            [Comparison::Equal, Comparison::Different].into_iter().find(|result| result.name() == name);
        known.unwrap_or(Comparison::NotCompared)
    }
}

/// A row of `biha.verify()`.
#[derive(Clone, Debug)]
pub struct Finding {
    pub result: Comparison,
    /// `None` for a difference without a majority.
    pub node: Option<i32>,
    /// What is counted: block, file, transaction or node.
    pub kind: String,
    pub database: Option<String>,
    pub relation: Option<String>,
    /// The first block number or transaction ID.
    pub block: Option<i64>,
    pub count: i64,
    pub detail: Option<String>,
    pub hint: Option<String>,
}

impl Finding {
    fn read(row: &Row) -> Result<Finding, Error> {
        Ok(Finding {
            result: Comparison::parse(row.try_get("result")?),
            node: row.try_get("node")?,
            kind: row.try_get("kind")?,
            database: text(row, "database")?,
            relation: text(row, "relation")?,
            block: row.try_get("block")?,
            count: row.try_get::<_, Option<i64>>("count")?.unwrap_or(1),
            detail: text(row, "detail")?,
            hint: text(row, "hint")?,
        })
    }
}

fn text(row: &Row, column: &str) -> Result<Option<String>, Error> {
    Ok(row.try_get::<_, Option<LossyText>>(column)?.map(|text| text.0))
}

/// How far a comparison is, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    pub done: i64,
    pub total: i64,
}

impl Progress {
    /// `None` for any other notice.
    pub fn from_notice(notice: &DbError) -> Option<Progress> {
        let detail: Value = serde_json::from_str(notice.detail()?).ok()?;
        Some(Progress { done: detail["done"].as_i64()?, total: detail["total"].as_i64()? })
    }
}

/// The arguments of `biha.verify()`. An empty list selects everything.
pub struct Request<'a> {
    pub databases: &'a [String],
    pub tables: &'a [String],
    /// Bytes per second, as `pg_size_bytes()` reads them.
    pub max_rate: &'a str,
    pub max_lag_seconds: u32,
}

impl Request<'_> {
    /// Runs the comparison, however long it takes.
    pub fn run(&self, client: &mut Client) -> Result<Vec<Finding>, SqlError> {
        client.remove_timeouts()?;
        let rows = client.query(
            "SELECT * FROM biha.verify(nullif($1::text[], '{}'), nullif($2::text[], '{}'), pg_size_bytes($3), \
             make_interval(secs => $4), true)",
            &[&self.databases, &self.tables, &self.max_rate, &f64::from(self.max_lag_seconds)],
        )?;
        Ok(rows.iter().map(Finding::read).collect::<Result<_, _>>()?)
    }
}

/// A warning if the last comparison that this server knows of has found a difference.
pub fn known_difference(client: &mut Client) -> Answer<Option<String>> {
    let query = "SELECT detail FROM biha.last_verification() WHERE result = 'different'";
    let detail = call(client, "biha.last_verification()", query, |row| text(row, "detail"))?.pop();
    Ok(detail.map(|detail| {
        format!(
            "the last verification found different data: {}. To compare again: {}",
            detail.unwrap_or_default(),
            bihactl("verify")
        )
    }))
}
