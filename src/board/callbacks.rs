//! What the agent and the workers that call registered functions tell each other.

use biha_core::{Millis, NodeId, Term};
use pgrx::{PgLwLock, pg_shmem_init};
use serde::{Deserialize, Serialize};

use super::shared::{Shared, SharedValue};

/// A member, with the host and port of its server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// The member.
    pub id: NodeId,
    /// Host of its server.
    pub host: String,
    /// Port of its server.
    pub port: u16,
}

/// Something that has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// This node was elected.
    CandidateToLeader,
    /// This node has led, and follows now.
    LeaderToFollower,
    /// This node follows, for the first time since its start.
    OfferedToFollower,
    /// There is another leader, or the first one since this node's start.
    LeaderChanged(Server),
    /// The leader accepts writes.
    LeaderStateIsRw(Server),
    /// The term has risen.
    TermChanged(Term),
    /// There is a new member.
    NodeAdded(Server),
    /// A member was removed.
    NodeRemoved(NodeId),
}

impl Event {
    /// Its name in `biha.callbacks`.
    pub fn name(&self) -> &'static str {
        match self {
            Event::CandidateToLeader => "CANDIDATE_TO_LEADER",
            Event::LeaderToFollower => "LEADER_TO_FOLLOWER",
            Event::OfferedToFollower => "OFFERED_TO_FOLLOWER",
            Event::LeaderChanged(_) => "LEADER_CHANGED",
            Event::LeaderStateIsRw(_) => "LEADER_STATE_IS_RW",
            Event::TermChanged(_) => "TERM_CHANGED",
            Event::NodeAdded(_) => "NODE_ADDED",
            Event::NodeRemoved(_) => "NODE_REMOVED",
        }
    }
}

/// A function that is called at each event of a type: a row of `biha.callbacks`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Callback {
    pub id: i32,
    /// Name of the type of event.
    pub event: String,
    /// The function's name, quoted where necessary.
    pub function: String,
    /// The database in which it is.
    pub database: String,
}

/// The task of a worker, which replaces it by its answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CallbackTask {
    /// Read `biha.callbacks`. The answer is [`CallbackTask::Found`].
    Read,
    /// What is in the table.
    Found(Vec<Callback>),
    /// Call a function because of an event, and end the call if it takes longer than this. The answer is
    /// [`CallbackTask::Called`].
    Call(Callback, Event, Millis),
    /// The function was called.
    Called,
}

// SAFETY: no other library uses this name.
static TASK: Shared<CallbackTask, 32768> = unsafe { PgLwLock::new(c"biha callbacks") };

/// Stores a task or an answer. False if it is too long.
pub fn put(task: &CallbackTask) -> bool {
    TASK.try_store(task)
}

/// The task or answer that was stored last.
pub fn get() -> Option<CallbackTask> {
    TASK.load()
}

pub(super) fn register() {
    pg_shmem_init!(TASK);
}
