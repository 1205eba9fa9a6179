//! The state of a rotation of secrets.

use std::fmt;

use anyhow::Result;

use super::Client;
use super::optional::can_call;

/// An unfinished rotation: the row of `biha.rotation()`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rotation {
    pub secret: String,
    pub stage: String,
    /// The members that have not completed the stage.
    pub waiting_for: Vec<i32>,
}

impl Rotation {
    /// `None` if there is none, or the server cannot tell.
    pub fn read(client: &mut Client) -> Result<Option<Rotation>> {
        if !can_call(client, "biha.rotation()")? {
            return Ok(None);
        }
        let row = client.query_opt("SELECT secret, stage, waiting_for FROM biha.rotation()", &[])?;
        Ok(row.map(|row| Rotation { secret: row.get(0), stage: row.get(1), waiting_for: row.get(2) }))
    }

    /// What to do if the rotation makes no progress.
    pub fn advice(&self) -> String {
        match self.waiting_for.is_empty() {
            true => format!("If the rotation does not continue, \"bihactl rotate {}\" gives the reason.", self.secret),
            false => "The rotation continues when these nodes are running and have caught up, or are removed. Their server logs name \
                      any error."
                .to_owned(),
        }
    }
}

impl fmt::Display for Rotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<String> = self.waiting_for.iter().map(i32::to_string).collect();
        let awaited = match nodes.as_slice() {
            [] => "the leader".to_owned(),
            [node] => format!("node {node}"),
            _ => format!("nodes {}", nodes.join(", ")),
        };
        write!(f, "rotation \"{}\" is in stage {}, waiting for {awaited}", self.secret, self.stage)
    }
}
