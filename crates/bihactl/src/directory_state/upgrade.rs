//! How far a major upgrade of a data directory has come.

use std::path::Path;

use biha_io::record::{Class, Record};
use biha_pgdata::paths;
use serde::{Deserialize, Serialize};

use crate::ui;

/// The file remains after the upgrade, because a host that was absent reads the decision there.
pub const JOURNAL_FILE: &str = paths::UPGRADE_JOURNAL;

/// The last step that a host has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The checks have passed, and there is no plan yet.
    Checked,
    /// The leader has proposed a plan, or a follower has adopted that plan.
    Joined,
    /// The leader has shut down cleanly.
    Stopped,
    /// The leader has run pg_upgrade, and offers the new catalogs.
    Bundled,
    /// A follower has started and checked its new database, and can no longer abort alone.
    Prepared,
    /// The vote for the new version.
    Accepted,
    /// The vote for the old version.
    Renounced,
    /// The decision is for the old version.
    Aborted,
    RolledBack,
    /// The decision is for the new version, but this host keeps its old database.
    HeldBack,
    /// The decision is for the new version.
    Committed,
    /// The old database's files have left the data directory.
    Cleared,
    /// The new database's files are in the data directory.
    Installed,
    Done,
    /// The new database never starts again, because the cluster returns to the node that was held back.
    Abandoned,
}

impl Stage {
    /// The name in the journal and in JSON output.
    pub fn name(self) -> String {
        serde_json::json!(self).as_str().unwrap_or_default().to_owned()
    }

    /// Whether the upgrade has begun and has not ended.
    pub fn is_open(self) -> bool {
        !matches!(self, Stage::Checked | Stage::RolledBack | Stage::Done)
    }

    pub fn is_committed(self) -> bool {
        self >= Stage::HeldBack
    }

    /// The stage of a host that no longer wants the upgrade, unless that host has voted already.
    pub fn withdrawn(self) -> Option<Stage> {
        match self {
            Stage::Checked | Stage::Joined | Stage::Stopped | Stage::Bundled => Some(Stage::Aborted),
            Stage::Prepared => Some(Stage::Renounced),
            _ => None,
        }
    }
}

/// The part of the journal that every command reads.
#[derive(Serialize, Deserialize)]
struct Progress {
    stage: Stage,
}

/// The stage in the journal; `None` if there is no readable journal. The lock file, and not the journal, keeps a partly upgraded server
/// stopped, so a damaged journal only causes a warning.
pub(super) fn stage(pgdata: &Path) -> Option<Stage> {
    match Record::<Progress>::json(JOURNAL_FILE, Class::Evidence).within(pgdata).read() {
        Ok(progress) => progress.map(|progress| progress.stage),
        Err(unreadable) => {
            ui::warn(&unreadable.to_string(), "If no major upgrade is in progress, remove the file.");
            None
        }
    }
}
