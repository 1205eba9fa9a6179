//! Cluster parameters that need a restart are on probation until the server has started and worked with them.
//!
//! If it does not, the node restarts with the previous values. The new values are blamed only if that helps.

use std::collections::BTreeSet;
use std::io;

use biha_io::record::{Class, Record};
use serde::{Deserialize, Serialize};

use crate::files::{cluster_conf, paths};

const RECORD: Record<Probation> = Record::json(paths::PROBATION, Class::Evidence);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The file has the new values, and the server has not started since.
    Pending,
    Started,
    /// The file has the previous values for this reason, and the server has not started since.
    Undone(String),
    /// The server has started with the previous values.
    Confirming(String),
    /// The server works with the previous values only.
    Rejected(String),
    /// The cluster has returned to the previous values too. The reason is kept until the next start, for a restart that is in progress.
    Withdrawn(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Probation {
    /// The lines with which the server is known to work.
    pub previous: String,
    pub new: String,
    /// The parts of the service test that failed with the previous values too.
    pub excused: BTreeSet<String>,
    pub stage: Stage,
}

impl Probation {
    pub fn read() -> Option<Probation> {
        RECORD.load_or_set_aside().unwrap_or_default()
    }

    pub fn write(&self) -> io::Result<()> {
        RECORD.store(self)
    }

    pub fn end() -> io::Result<()> {
        RECORD.remove()
    }

    /// Why the new values are withheld, if they are.
    pub fn objection(&self) -> Option<&str> {
        match &self.stage {
            Stage::Pending | Stage::Started => None,
            Stage::Undone(reason)
            | Stage::Confirming(reason)
            | Stage::Rejected(reason)
            | Stage::Withdrawn(reason) => Some(reason),
        }
    }

    pub fn is_withdrawn(&self) -> bool {
        matches!(self.stage, Stage::Withdrawn(_))
    }

    /// Enters a stage, and puts the values of that stage into the file. After an interruption the new values are never in the file
    /// while they count as withheld.
    pub fn enter(mut self, stage: Stage) -> io::Result<()> {
        self.stage = stage;
        let replace = |old, new| {
            biha_io::durable_write(
                paths::CLUSTER_CONF.as_ref(),
                cluster_conf::replace(&cluster_conf::read()?, old, new).as_bytes(),
            )
        };
        match self.stage {
            Stage::Undone(_) => replace(&self.new, &self.previous).and_then(|()| self.write()),
            Stage::Pending => self.write().and_then(|()| replace(&self.previous, &self.new)),
            _ => self.write(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = include_str!("../../pg_test/golden/records/parameters.probation");
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
    }
}
