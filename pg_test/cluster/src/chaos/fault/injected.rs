//! What an injected fault did, and how it is undone.

use std::fmt;
use std::time::Instant;

use crate::chaos::fault::exit_watch::ExitWatch;
use crate::chaos::leadership::Interruption;
use crate::chaos::timing::unix_micros;

/// How a fault is undone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Nothing has to be done.
    None,
    /// These nodes are started again.
    Start(Vec<u32>),
    /// The frozen processes of this node go on (SIGCONT).
    Thaw(u32),
    /// All links between the nodes are restored.
    RestoreLinks,
    /// This node is removed from the cluster. The cluster refused that while another node was down.
    Remove(u32),
    /// This node is removed from the cluster, and a new one is added.
    MakeAnew(ManualRepair),
    /// What fills the disk of this node is deleted.
    FreeDisk(u32),
    /// The disk of this node answers again.
    ThawDisk(u32),
    /// These nodes are killed, their file systems are checked, and they are started again.
    CheckDisks(Vec<u32>),
    /// The wall clock of this node is set right.
    ResetClock(u32),
}

/// Something that an operator had to do for a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ManualRepair {
    /// The node was made anew because its state file had been damaged while it was down. No node may repair that by
    /// itself, as it cannot know what it has promised.
    DamagedState(u32),
    /// The node was made anew because its rewind had been cut short.
    HalfRewound(u32),
    /// This error of the node was reset.
    ErrorReset(u32, String),
}

impl ManualRepair {
    /// The node that was repaired.
    pub fn node(&self) -> u32 {
        match self {
            ManualRepair::DamagedState(id)
            | ManualRepair::HalfRewound(id)
            | ManualRepair::ErrorReset(id, _) => *id,
        }
    }
}

impl fmt::Display for ManualRepair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ManualRepair::DamagedState(id) => write!(f, "node {id} made anew, as its state file was damaged"),
            ManualRepair::HalfRewound(id) => write!(f, "node {id} made anew, as its rewind was cut short"),
            ManualRepair::ErrorReset(id, error) => write!(f, "error of node {id} reset: {error}"),
        }
    }
}

/// A fault that was injected.
#[derive(Debug)]
pub struct InjectedFault {
    /// The node that was hit; of a fault that hits all, the one that the plan named.
    pub node: u32,
    /// How the fault is undone.
    pub remedy: Remedy,
    /// When the fault kept nodes that may have led from taking writes.
    pub interruptions: Vec<Interruption>,
    /// Records when processes of the node end, until the fault is undone.
    pub exit_watch: Option<ExitWatch>,
    /// When the node was hit, for a fault whose injection goes on after that.
    pub hit_at: Option<Instant>,
    /// Clients are cut off from the node, so answers that it gave before may arrive late.
    pub cuts_clients: bool,
    /// The disk was sick, which may have ended the server or hindered a rewind.
    pub sick_disk: bool,
    /// The fault came too late to happen, for example because the program to be killed had ended.
    pub missed: bool,
    /// A change of the configuration that the cluster has confirmed, as a query in biha_db that must give true.
    pub promised: Option<String>,
    /// A broken promise that was found during the injection.
    pub violation: Option<String>,
    /// What came of it, for whoever reads the output.
    pub description: String,
}

impl InjectedFault {
    /// A fault of this node that has no further effects to be considered.
    pub fn new(node: u32, remedy: Remedy) -> InjectedFault {
        InjectedFault {
            node,
            remedy,
            interruptions: Vec::new(),
            exit_watch: None,
            hit_at: None,
            cuts_clients: false,
            sick_disk: false,
            missed: false,
            promised: None,
            violation: None,
            description: String::new(),
        }
    }

    /// Notes that the node was hit between `at` (microseconds since 1970) and now, and took no writes from then on.
    pub fn killed_at(self, at: i64) -> InjectedFault {
        self.killed_between(at, unix_micros())
    }

    /// Notes that the node was hit between `at` and `hit` (microseconds since 1970), and took no writes from then on.
    pub fn killed_between(mut self, at: i64, hit: i64) -> InjectedFault {
        self.interruptions.push(Interruption { node: self.node, at, hit, resumed: None });
        self
    }

    /// Notes that all these nodes were hit between `at` (microseconds since 1970) and now, and took no writes from then on.
    pub fn all_killed_at(mut self, nodes: &[u32], at: i64) -> InjectedFault {
        let hit = unix_micros();
        self.interruptions =
            nodes.iter().map(|&node| Interruption { node, at, hit, resumed: None }).collect();
        self
    }

    /// Notes that the node may have stopped taking writes at `at` (microseconds since 1970). [`undo`](super::undo())
    /// fills in when it went on.
    pub fn interrupted_at(mut self, at: i64) -> InjectedFault {
        let hit = unix_micros();
        self.interruptions.push(Interruption { node: self.node, at, hit, resumed: Some(i64::MAX) });
        self
    }

    /// Adds a text on what came of the fault.
    pub fn described(mut self, text: impl Into<String>) -> InjectedFault {
        self.description = text.into();
        self
    }
}
