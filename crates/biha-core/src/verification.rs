//! Whether a node's data has been verified since its last repair.

use serde::{Deserialize, Serialize};

/// The state of the comparison that follows a rewind or any other cut of the WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RepairCheck {
    /// No repair has awaited its verification since this server started.
    #[default]
    NotNeeded,
    /// The comparison has not finished.
    Pending,
    /// The comparison cannot finish at present, for this reason. The node works without restrictions meanwhile.
    Postponed(String),
    /// No difference was found. The text says what was compared.
    Passed(String),
    /// This node's data differs. The text names the first difference and the file with the evidence.
    Failed(String),
}

impl RepairCheck {
    /// Must the node's data be kept from readers and from other nodes?
    pub fn is_unverified(&self) -> bool {
        matches!(self, RepairCheck::Pending | RepairCheck::Failed(_))
    }
}
