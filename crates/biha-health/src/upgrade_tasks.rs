//! How the leader recognizes that a task of a major upgrade is done. bihactl stores the tasks in the table `biha.upgrade_tasks`.

use serde::{Deserialize, Serialize};

/// The label of the base backups with which biha copies a node. They are not the operator's backups.
pub const COPY_LABEL: &str = "biha node copy";

/// A row of pg_class, as it was directly after the upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relation {
    pub oid: u32,
    /// 0 for a partitioned table, whose bounds only the operator can check.
    pub filenode: u32,
    pub tablespace: u32,
}

/// What shows that a task is done. Databases are given by their OIDs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Evidence {
    /// Only the operator can tell.
    Operator,
    /// The leader has a backup history file, which PostgreSQL keeps only while it archives.
    BaseBackup,
    /// The leader has archived a file.
    ArchivedWal,
    /// The leader has this replication slot.
    Slot(String),
    /// This replication origin has a position.
    Origin(String),
    /// This cluster parameter is not empty.
    Parameter(String),
    /// The extension is dropped, or has its default version.
    Extension { database: u32, name: String },
    /// Each index is dropped or rebuilt.
    Indexes { database: u32, relations: Vec<Relation> },
}
