//! Version 1 of `biha.state`. It has the fields of [`HardState`], but only one kind of error for removed and for evicted nodes. The released
//! versions tell the two apart by the text of the error.
//! In the same way, a failed verification is stored as a failed rewind, for which the released versions also re-clone the node.

use crate::{HardState, NodeErrorKind};

/// The text that marks a node as removed. It is part of the format, and must never be reworded.
const REMOVED: &str = "this node was removed from the cluster";
/// The prefix that marks a failed verification. It is also part of the format.
const VERIFICATION_FAILED: &str = "VERIFICATION_FAILED: ";

/// The state as it is written.
pub(crate) fn to_v1(state: &HardState) -> HardState {
    let mut state = state.clone();
    if let Some(error) = &mut state.error {
        match error.kind {
            NodeErrorKind::Removed => REMOVED.clone_into(&mut error.text),
            NodeErrorKind::VerificationFailed => {
                error.kind = NodeErrorKind::RewindFailed;
                error.text.insert_str(0, VERIFICATION_FAILED);
            }
            NodeErrorKind::Evicted => {
                error.kind = NodeErrorKind::Removed;
                if error.text == REMOVED {
                    error.text.push_str(" with its site");
                }
            }
            _ => {}
        }
    }
    state
}

/// The state that was read, as the core uses it.
pub(crate) fn from_v1(mut state: HardState) -> Result<HardState, &'static str> {
    if let Some(error) = &mut state.error {
        match error.kind {
            NodeErrorKind::Removed if error.text != REMOVED => error.kind = NodeErrorKind::Evicted,
            NodeErrorKind::RewindFailed if error.text.starts_with(VERIFICATION_FAILED) => {
                error.kind = NodeErrorKind::VerificationFailed;
                error.text.drain(..VERIFICATION_FAILED.len());
            }
            NodeErrorKind::Evicted | NodeErrorKind::VerificationFailed => {
                return Err("unknown kind of node error");
            }
            _ => {}
        }
    }
    Ok(state)
}
