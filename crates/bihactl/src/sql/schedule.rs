//! The switchover and the restart that are scheduled.

use anyhow::Result;
use biha_core::{NodeId, Operation, Task};
use serde_json::{Value, json};
use tokio_postgres::Row;

use super::Client;
use super::optional::can_call;

const QUERY: &str = "\
SELECT operation, node, if_pending, running, current_node, to_char(at, 'YYYY-MM-DD HH24:MI:SSOF'), to_json(at) #>> '{}'
FROM biha.scheduled()";

/// A row of `biha.scheduled()`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scheduled {
    pub task: Task,
    /// Its time in the server's time zone, for people.
    pub at: String,
    /// The same in ISO 8601, without rounding.
    pub at_iso: String,
    pub is_running: bool,
    /// The node that is being restarted, or that is handing over.
    pub current_node: Option<i32>,
}

impl Scheduled {
    /// What the member behind `client` knows. The list is empty for a role that may not read it.
    pub fn read(client: &mut Client) -> Result<Vec<Scheduled>> {
        if !can_call(client, "biha.scheduled()")? {
            return Ok(Vec::new());
        }
        Ok(client.query(QUERY, &[])?.iter().filter_map(Scheduled::from_row).collect())
    }

    /// `None` for an operation of a later release.
    fn from_row(row: &Row) -> Option<Scheduled> {
        let node = row.get::<_, Option<i32>>(1).map(|id| NodeId(id.unsigned_abs()));
        let task = match Operation::named(row.get(0))? {
            Operation::Switchover => Task::Switchover { to: node },
            Operation::Restart => Task::Restart { if_pending: row.get(2), node },
        };
        Some(Scheduled {
            task,
            at: row.get(5),
            at_iso: row.get(6),
            is_running: row.get(3),
            current_node: row.get(4),
        })
    }

    /// A line for people.
    pub fn describe(&self) -> String {
        let Scheduled { task, at, .. } = self;
        match (self.is_running, self.current_node) {
            (false, _) => format!("{task} is scheduled for {at}"),
            (true, None) => format!("{task}, scheduled for {at}, is in progress"),
            (true, Some(id)) => format!("{task}, scheduled for {at}, is in progress on node {id}"),
        }
    }

    /// The columns of `biha.scheduled_v`.
    pub fn json(&self) -> Value {
        json!({
            "operation": self.task.operation().name(),
            "at": self.at_iso,
            "node": self.task.node().map(|id| id.0),
            "if_pending": matches!(self.task, Task::Restart { if_pending: true, .. }),
            "running": self.is_running,
            "current_node": self.current_node,
        })
    }
}
