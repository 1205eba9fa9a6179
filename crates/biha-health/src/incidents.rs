//! What all nodes remember of incidents: lost commits, data in doubt, the state of backups, acknowledged warnings, and a rollback of the
//! cluster parameters that no leader has stored yet.
//!
//! A record in the WAL could be lost in the next failover, and could not be written without a leader. So every node has a copy of this
//! record, and the nodes [merge](Merge) their copies. On each node the controller owns the copy: it applies the [`Change`]s of the other
//! processes, stores the result, and sends it to the other members.
//!
//! The record is stored and sent as JSON, so a new field needs a default. It must fit into one message, so each list has a limit.

use biha_core::{ClusterId, DoubtChange, Doubts, Merge, NodeId, Timeline, WallTime};
use biha_io::record::{Class, Record};
use biha_pgdata::paths;
use serde::{Deserialize, Serialize};

use crate::Problem;
use crate::backups::{BackupChange, BackupRecord};
use crate::choices::{self, Choices};
use crate::losses::{LeaderTerm, Ledger};

/// A node's copy in its data directory.
pub const RECORD: Record<StoredIncidents> = Record::json(paths::INCIDENTS, Class::Evidence);

/// The record that the nodes exchange.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Incidents {
    pub ledger: Ledger,
    pub doubts: Doubts,
    pub rollback: Option<Rollback>,
    pub backups: BackupRecord,
    pub choices: Choices,
}

/// An operator's request to restore an earlier version of the cluster parameters without a transaction. Later requests are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rollback {
    pub number: u32,
    /// The time of the version that is replaced. A failover can give one version number to two changes.
    pub replaces: WallTime,
    pub version: i32,
}

/// What another process asks the controller to record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    Doubts(DoubtChange),
    Rollback(Rollback),
    Backups(BackupChange),
    /// This user has acknowledged the problem.
    Acknowledge {
        user: String,
        problem: Problem,
    },
}

impl Merge for Incidents {
    fn merge(&mut self, other: &Incidents) {
        self.ledger.merge(&other.ledger);
        self.doubts.merge(&other.doubts);
        self.rollback = self.rollback.max(other.rollback);
        self.backups.merge(&other.backups);
        self.choices.merge(&other.choices);
    }
}

impl Incidents {
    /// The problems that last until they are acknowledged.
    pub fn problems(&self) -> Vec<Problem> {
        [self.ledger.problems(), self.backups.problems()].concat()
    }

    /// Ends the report of an incident, or accepts a warning as intended. Returns false if nothing was left to acknowledge.
    pub fn acknowledge(&mut self, problem: &Problem, now: WallTime) -> bool {
        let key = choices::key(problem);
        if self.problems().iter().any(|open| choices::key(open) == key) {
            self.ledger.acknowledge(problem.subject.as_slice());
            self.backups.acknowledge(problem.subject.as_slice());
            return true;
        }
        if choices::can_be_chosen(problem) && !self.choices.contains(&key) {
            self.choices.add(key, now);
            return true;
        }
        false
    }
}

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredIncidents {
    /// The node that has written the file. In a copy of a data directory, this is the source.
    pub owner: Option<(ClusterId, NodeId)>,
    #[serde(rename = "shared")]
    pub incidents: Incidents,
    /// The first timeline on which this data directory has taken part. A rebuilt node cannot tell what its predecessor has lost.
    pub first_timeline: Option<Timeline>,
    /// What this node has stated about the last term in which it led.
    pub last_statement: Option<LeaderTerm>,
}

impl StoredIncidents {
    /// The node that has written the file, if that node was a member of this cluster.
    pub fn node_in(&self, cluster: ClusterId) -> Option<NodeId> {
        let (own_cluster, node) = self.owner?;
        (own_cluster == cluster).then_some(node)
    }
}

#[cfg(test)]
mod tests;
