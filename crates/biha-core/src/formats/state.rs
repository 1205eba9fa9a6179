//! Version 1 of `biha.state`. It has the fields of [`HardState`], but only one kind of error for removed and for evicted nodes. The released
//! versions tell the two apart by the text of the error.
//! In the same way, a failed verification is stored as a failed rewind, for which the released versions also re-clone the node. An
//! undecided verification is stored as diverged WAL, for which they wait for an operator.

use crate::{HardState, NodeErrorKind};

/// The text that marks a node as removed. It is part of the format, and must never be reworded.
const REMOVED: &str = "this node was removed from the cluster";
/// Each later kind, the kind as which it is stored, and the prefix of its text. The prefixes are also part of the format.
const MARKED: [(NodeErrorKind, NodeErrorKind, &str); 2] = [
    (NodeErrorKind::VerificationFailed, NodeErrorKind::RewindFailed, "VERIFICATION_FAILED: "),
    (NodeErrorKind::VerificationUndecided, NodeErrorKind::Diverged, "VERIFICATION_UNDECIDED: "),
];

/// The state as it is written.
pub(crate) fn to_v1(state: &HardState) -> HardState {
    let mut state = state.clone();
    if let Some(error) = &mut state.error {
        match error.kind {
            NodeErrorKind::Removed => REMOVED.clone_into(&mut error.text),
            NodeErrorKind::Evicted => {
                error.kind = NodeErrorKind::Removed;
                if error.text == REMOVED {
                    error.text.push_str(" with its site");
                }
            }
            kind => {
                if let Some((_, stored, prefix)) = MARKED.into_iter().find(|(later, ..)| *later == kind) {
                    error.kind = stored;
                    error.text.insert_str(0, prefix);
                }
            }
        }
    }
    state
}

/// The state that was read, as the core uses it.
pub(crate) fn from_v1(mut state: HardState) -> Result<HardState, &'static str> {
    if let Some(error) = &mut state.error {
        match error.kind {
            NodeErrorKind::Removed if error.text != REMOVED => error.kind = NodeErrorKind::Evicted,
            kind if kind == NodeErrorKind::Evicted || kind.is_difference() => {
                return Err("unknown kind of node error");
            }
            kind => {
                let mut marked = MARKED.into_iter();
                if let Some((later, _, prefix)) =
                    marked.find(|(_, stored, prefix)| *stored == kind && error.text.starts_with(prefix))
                {
                    error.kind = later;
                    error.text.drain(..prefix.len());
                }
            }
        }
    }
    Ok(state)
}
