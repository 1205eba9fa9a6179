//! Whether a node's data has been verified since its last repair.

use serde::{Deserialize, Serialize};

use crate::NodeErrorKind;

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
    /// The copies differ, and no other copy is known to be right. The text is as for [`RepairCheck::Failed`].
    Undecided(String),
}

impl RepairCheck {
    /// The state after an operator has reset [`NodeErrorKind::VerificationUndecided`].
    pub fn accepted_by_operator() -> RepairCheck {
        RepairCheck::Passed("the copies differ, and an operator has declared this node intact".to_owned())
    }

    /// Must the node's data be kept from readers and from other nodes?
    pub fn is_unverified(&self) -> bool {
        *self == RepairCheck::Pending || self.difference().is_some()
    }

    /// The difference that the comparison has found, and the error that follows from that difference.
    pub fn difference(&self) -> Option<(NodeErrorKind, &str)> {
        match self {
            RepairCheck::Failed(text) => Some((NodeErrorKind::VerificationFailed, text)),
            RepairCheck::Undecided(text) => Some((NodeErrorKind::VerificationUndecided, text)),
            _ => None,
        }
    }
}
