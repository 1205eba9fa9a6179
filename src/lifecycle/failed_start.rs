//! The postmaster's part in the probation of cluster parameters (`files/probation.rs`): a start that fails is repeated with the previous values.

use std::fs::File;

use parking_lot::Mutex;

use super::messages::{log, warn_could_not};
use crate::files::probation::{Probation, Stage};

/// How many file descriptors are kept for undoing the values, because a start can fail by using up all others.
const SPARE_DESCRIPTORS: usize = 4;

static SPARE: Mutex<Vec<File>> = Mutex::new(Vec::new());

/// To be called at each real start.
pub fn note_start() {
    let Some(probation) = Probation::read() else { return };
    if probation.is_withdrawn() {
        return Probation::end()
            .unwrap_or_else(|error| warn_could_not("update the cluster parameters", &error));
    }
    SPARE.lock().extend((0..SPARE_DESCRIPTORS).filter_map(|_| File::open("/dev/null").ok()));
    advance(|stage| match stage {
        Stage::Pending => Some(Stage::Started),
        Stage::Undone(reason) => Some(Stage::Confirming(reason.clone())),
        _ => None,
    });
}

/// To be called when the postmaster exits with an error. Returns whether it is to start again.
pub fn undo_parameters() -> bool {
    SPARE.lock().clear();
    let entered = advance(|stage| match stage {
        Stage::Started => Some(Stage::Undone("the server did not start; its log has the error".to_owned())),
        Stage::Confirming(_) => Some(Stage::Pending),
        _ => None,
    });
    let is_undone = matches!(entered, Some(Stage::Undone(_)));
    if is_undone {
        log("the server has failed with new cluster parameters, and returns to the previous values", None);
    }
    is_undone
}

/// Returns the stage that was entered.
fn advance(next: impl FnOnce(&Stage) -> Option<Stage>) -> Option<Stage> {
    let probation = Probation::read()?;
    let stage = next(&probation.stage)?;
    probation
        .enter(stage.clone())
        .inspect_err(|error| warn_could_not("update the cluster parameters", error))
        .ok()
        .map(|()| stage)
}
