//! What the workers that repair corrupt pages answer to the sessions that have started them.

use biha_core::NodeId;
use pgrx::{PgLwLock, pg_shmem_init};
use serde::{Deserialize, Serialize};

use super::shared::{Shared, SharedValue};

/// What was repaired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    /// The nodes whose page was damaged, and what was wrong with it.
    pub damaged: Vec<(NodeId, String)>,
    /// The node whose page all have now; `None` for a map that is empty now, and is filled by the next VACUUM.
    pub source: Option<NodeId>,
}

/// Why nothing was repaired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The relation has no files, as a view.
    NoStorage,
    /// No relation of the database has these files: they were left by a crash, or it has others by now.
    NoRelation,
    /// Only one session can use the relation.
    Temporary,
    /// Other nodes do not have the relation's content.
    Unlogged,
    /// The relation's file ends before the block.
    BeyondTheEnd,
    /// All nodes that have answered can read it. The others are named with the reason.
    NotDamaged(Vec<(NodeId, String)>),
    /// This node cannot read it, and no other has given a page.
    NoCopy {
        /// What is wrong with this node's page.
        damage: String,
        others: Vec<(NodeId, String)>,
    },
    /// This node accepts no writes.
    NotLeading,
    /// Others change the page all the time.
    Busy,
}

/// A worker's answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The number that the session has given to its request.
    pub request: u64,
    pub result: Result<Repair, Refusal>,
}

/// How many answers are kept for sessions that have not taken them yet.
const KEPT: usize = 16;

// SAFETY: no other library uses this name.
static ANSWERS: Shared<Vec<Answer>, 32768> = unsafe { PgLwLock::new(c"biha block repairs") };

fn answers() -> Vec<Answer> {
    ANSWERS.load().unwrap_or_default()
}

/// Stores an answer. If it does not fit, the session sees that its worker has ended without an answer.
pub fn answer(answer: Answer) {
    let is_stored = ANSWERS.try_edit(|all| {
        all.push(answer);
        all.drain(..all.len().saturating_sub(KEPT));
    });
    if !is_stored {
        ANSWERS.warn_of_overflow();
    }
}

/// The answer to a request, if there is one.
pub fn answer_to(request: u64) -> Option<Result<Repair, Refusal>> {
    answers().into_iter().find(|answer| answer.request == request).map(|answer| answer.result)
}

pub(super) fn register() {
    pg_shmem_init!(ANSWERS);
}
