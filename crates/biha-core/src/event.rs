//! Events that are recorded and shown by `biha.history()`.

use serde::{Deserialize, Serialize};

use crate::{Incarnation, Millis, NodeId, Position, Term};

/// What happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum EventKind {
    /// The controller started.
    Started,
    /// This node was elected after the last leader failed, and accepts writes.
    Failover,
    /// This node became leader by a hand-over, and accepts writes.
    Switchover,
    /// The leader was lost: it was not heard, or has proven to be dead.
    LeaderLost,
    /// The leader has stopped taking writes, but stays leader.
    Fenced,
    /// The leader accepts writes again without another election.
    Unfenced,
    /// The leader has given up its leadership.
    Demoted,
    /// The node must be rewound.
    Rewind,
    /// The node follows a new leader.
    Follow,
    /// The node entered NODE_ERROR or left it.
    NodeError,
    /// The configuration changed.
    Config,
    /// The node must be re-cloned.
    Reclone,
    /// A command or callback of the administrator's was run. It stays in this node's own history.
    Command,
    /// A damaged page was repaired, or could not be, an obstacle to streaming was removed, or a repair was verified.
    Repair,
}

impl EventKind {
    /// The name users see.
    pub fn name(self) -> &'static str {
        match self {
            EventKind::Started => "STARTED",
            EventKind::Failover => "FAILOVER",
            EventKind::Switchover => "SWITCHOVER",
            EventKind::LeaderLost => "LEADER_LOST",
            EventKind::Fenced => "FENCED",
            EventKind::Unfenced => "UNFENCED",
            EventKind::Demoted => "DEMOTED",
            EventKind::Rewind => "REWIND",
            EventKind::Follow => "FOLLOW",
            EventKind::NodeError => "NODE_ERROR",
            EventKind::Config => "CONFIG",
            EventKind::Reclone => "RECLONE",
            EventKind::Command => "COMMAND",
            EventKind::Repair => "REPAIR",
        }
    }
}

/// One timed step of an event.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Step {
    /// What was done.
    pub name: String,
    /// How long it took, in ms.
    pub ms: Millis,
}

/// Something that happened at this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Event {
    /// What happened.
    pub kind: EventKind,
    /// The term in which it happened.
    pub term: Term,
    /// The leader it concerns.
    pub leader: Option<NodeId>,
    /// The node's position, if known.
    pub position: Option<Position>,
    /// Why, in a sentence for the operator.
    pub cause: String,
    /// Its steps in order, if it was timed.
    pub steps: Vec<Step>,
}

impl Event {
    /// The cause of an election after a start of all nodes.
    pub const CLUSTER_STARTED: &str = "the cluster started";
    /// The cause of an election that the last leader has won after its restart.
    pub const LEADER_RETURNED: &str = "the leader is back";

    /// Whether a node has begun to accept writes in a new term.
    pub fn begins_leadership(&self) -> bool {
        matches!(self.kind, EventKind::Failover | EventKind::Switchover)
    }

    /// Whether this is an election after a start. The stored kind is that of any other election.
    pub fn follows_start(&self) -> bool {
        self.kind == EventKind::Failover
            && [Self::CLUSTER_STARTED, Self::LEADER_RETURNED].contains(&self.cause.as_str())
    }
}

/// An [`Event`] with its node and time. It is stored, and sent to the other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EventRecord {
    /// The node at which it happened.
    pub node: NodeId,
    /// The incarnation of that node.
    pub incarnation: Incarnation,
    /// Number of the event within that incarnation. Node, incarnation and this number identify an event in
    /// the whole cluster.
    pub seq: u32,
    /// Time by that node's clock, in microseconds since 1970-01-01 UTC.
    pub at: i64,
    /// What happened.
    pub event: Event,
}
