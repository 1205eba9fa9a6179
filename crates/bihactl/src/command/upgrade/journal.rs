//! A host's durable record of the upgrade. The hosts coordinate by reading each other's journals.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use biha_core::{NodeId, Position};
use biha_io::record::{self, Class, Record};
use serde::{Deserialize, Serialize};

use super::control_file::Checkpoint;
use super::host::{ArchiveCommands, Host};
use super::inventory::Inventory;
use super::losses::Loss;
use super::tasks::Task;
use crate::directory_state::upgrade::{JOURNAL_FILE, Stage};

const RECORD: Record<Journal> = Record::with_format(
    JOURNAL_FILE,
    Class::Evidence,
    |journal| Ok(serde_json::to_vec_pretty(journal)?),
    record::decode_json,
);

/// A random number that distinguishes one attempt from the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt(pub u64);

/// The leader's proposal, of which every host keeps a copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    pub attempt: Attempt,
    pub leader: NodeId,
    pub held_back: Option<NodeId>,
    /// The operator had enabled service mode, so the upgrade leaves that mode enabled.
    pub keeps_service_mode: bool,
    pub archive: ArchiveCommands,
    /// The names of the losses that the operator has accepted.
    #[serde(default)]
    pub accepted: Vec<String>,
}

/// The leader's description of the file with the new catalogs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Bundle {
    pub bytes: u64,
    pub sha256: Vec<u8>,
    /// The checkpoint with which the new database begins.
    pub start: Position,
}

/// A member's host, PostgreSQL port and control port.
pub type Address = (String, u16, u16);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Journal {
    pub stage: Stage,
    pub biha_version: String,
    pub host: Host,
    pub members: BTreeMap<NodeId, Address>,
    pub plan: Option<Plan>,
    /// The last attempt that this host has aborted.
    pub aborted: Option<Attempt>,
    /// Why this host has withdrawn or aborted.
    pub failure: Option<String>,
    /// The leader's values of ALTER ROLE ALL SET.
    pub global_defaults: Option<Vec<String>>,
    /// The old leader's shutdown checkpoint.
    pub checkpoint: Option<Checkpoint>,
    pub bundle: Option<Bundle>,
    /// This node was held back, and all other nodes have been abandoned.
    pub is_sole_survivor: bool,
    /// The old server's last inventory; `None` on a referee.
    #[serde(default)]
    pub inventory: Option<Inventory>,
    /// What a follower has found when it joined, for the leader to judge.
    #[serde(default)]
    pub losses: Vec<Loss>,
    /// What remains for the operator to do after the upgrade.
    pub tasks: Vec<Task>,
    /// The data directory's path when the upgrade began.
    pub first_pgdata: PathBuf,
}

impl Journal {
    pub fn read(pgdata: &Path) -> Result<Option<Journal>> {
        let record = RECORD.within(pgdata);
        let stored = record.read().map_err(|unreadable| unreadable.cause);
        stored.with_context(|| format!("could not read \"{}\"", record.path().display()))
    }

    pub fn write(&self) -> Result<()> {
        let record = RECORD.within(&self.host.pgdata);
        record.store(self).with_context(|| format!("could not write \"{}\"", record.path().display()))
    }

    pub fn plan(&self) -> Result<&Plan> {
        self.plan.as_ref().context("the journal has no plan")
    }

    /// Whether a repeated command continues this journal instead of beginning another attempt.
    pub fn is_open(&self) -> bool {
        self.stage.is_open()
    }

    /// `None` if the host has not taken part in that attempt.
    pub fn stage_in(&self, attempt: Attempt) -> Option<Stage> {
        let is_current = self.plan.as_ref().is_some_and(|plan| plan.attempt == attempt);
        is_current.then_some(self.stage).or((self.aborted == Some(attempt)).then_some(Stage::RolledBack))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_of_0_5_0_is_readable() {
        let tools = |version: u32| serde_json::json!({"bindir": "/bin", "version": version});
        let host = serde_json::json!({
            "id": 1, "mode": biha_core::Mode::Regular, "pgdata": "/d", "config_file": "/d/postgresql.conf", "log": "/log",
            "old": tools(15), "new": tools(18), "superuser": "postgres", "options": [], "library_settings": [], "archive": {},
            "is_supervised": false, "relocation": null, "old_tablespace_directory": "PG_15_1", "new_tablespace_directory": "PG_18_2",
        });
        let text = serde_json::json!({
            "stage": "stopped", "biha_version": "0.5.0", "host": host, "members": {"1": ["db1", 5432, 5433]},
            "plan": {"attempt": 7, "leader": 1, "held_back": null, "keeps_service_mode": false, "archive": {}},
            "aborted": null, "failure": null, "global_defaults": null, "checkpoint": null, "bundle": null,
            "is_sole_survivor": false, "tasks": [], "first_pgdata": "/d",
        });
        let journal: Journal = serde_json::from_str(&text.to_string()).unwrap();
        assert_eq!(journal.stage_in(Attempt(7)), Some(Stage::Stopped));
        assert!(journal.inventory.is_none() && journal.plan().unwrap().accepted.is_empty());
    }
}
