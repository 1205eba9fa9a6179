//! A state of the model, and the actions that can follow.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use biha_core::*;

use super::host::Host;
use super::shared::Shared;

/// An event in the queue. Events happen in order unless a fault changes that.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Item {
    /// A message arrives. The number says for which start of the receiver's controller it is meant.
    Deliver(u32, Shared<Envelope>),
    /// A deadline of the controller has come.
    Tick(NodeId, u32),
    /// The agent has carried out an order that the controller gave after its start of the first number.
    Done(NodeId, u32, OrderId),
    /// WAL arrives.
    Pull(NodeId),
    /// Server and controller start, after a rewind against this node.
    Start(NodeId, u32, Option<NodeId>),
}

/// Shown for reading.
impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Item::Deliver(_, frame) => {
                let text = format!("{:?}", frame.message);
                let kind = text.split(['(', ' ']).next().unwrap_or_default();
                write!(f, "n{} to n{}: {kind} in {}", frame.from, frame.to, frame.term)
            }
            Item::Tick(id, _) => write!(f, "n{id}: deadline"),
            Item::Done(id, _, number) => write!(f, "n{id}: order {} done", number & 0xffff_ffff),
            Item::Pull(id) => write!(f, "n{id}: WAL"),
            Item::Start(id, _, rewind) => write!(f, "n{id}: start, rewound against {rewind:?}"),
        }
    }
}

impl Item {
    /// Does it happen on another host than this one?
    pub fn is_not_for(&self, id: NodeId) -> bool {
        self.host() != id
    }

    /// The host on which it happens.
    fn host(&self) -> NodeId {
        match self {
            Item::Deliver(_, envelope) => envelope.to,
            Item::Tick(id, _) | Item::Done(id, ..) | Item::Pull(id) | Item::Start(id, ..) => *id,
        }
    }
}

/// What the scheduler of the model may choose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// The first event in the queue happens. If there is none, time passes.
    Next,
    /// The first event in the queue is delayed: from now on it may happen at any time, or never.
    Hold,
    /// The first event in the queue happens, and may happen again at any time.
    Twice,
    /// The first event in the queue happens, and its host crashes after so many outputs.
    Crash(usize),
    /// A delayed event happens.
    Release(usize),
    /// Time passes before everything in the queue has happened.
    Early,
    /// A postmaster is killed, and its controller says good-bye.
    Kill(NodeId),
    /// A host can reach nobody and nobody it.
    Isolate(NodeId),
    /// Two hosts cannot reach each other.
    Part(NodeId, NodeId),
    /// A host is frozen, and its events wait.
    Freeze(NodeId),
    /// The frozen host runs again.
    Thaw,
    /// All links work again.
    Heal,
    /// A client commits.
    Commit(NodeId),
    /// The scenario's next command is given at this node.
    Command(NodeId),
    /// A host is told that a living node's host refuses connections.
    Refuse(NodeId, NodeId),
    /// The nodes of this set (a bit each) and the others cannot reach each other.
    Split(u8),
    /// Nothing passes from this node's site to the others.
    Mute(NodeId),
    /// Only the controller dies and starts anew; the server goes on.
    Respawn(NodeId),
    /// Somebody promotes this server by hand.
    Promote(NodeId),
    /// A host comes back with the state files it had at the beginning.
    PutBack(NodeId),
}

/// How many of each kind of fault may still happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Left {
    pub instants: u32,
    pub faults: u8,
    pub commits: u8,
    pub commands: u8,
}

/// What has happened so far, as far as the properties need it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Seen {
    /// The leaders of each term, each with the start number of its controller.
    pub leaders: BTreeMap<Term, BTreeSet<(NodeId, u32)>>,
    /// Who wrote on each timeline, and in which term.
    pub written: BTreeMap<Timeline, BTreeSet<(NodeId, Term)>>,
    /// The highest term that each node has sent in a message.
    pub terms: BTreeMap<NodeId, Term>,
    /// The votes that were sent, by voter and term.
    pub votes: BTreeMap<(NodeId, Term), BTreeSet<NodeId>>,
    /// A message said something that was not on its sender's disk.
    pub unwritten: bool,
    /// Acknowledged commits, with the term of the leader that acknowledged.
    pub acknowledged: BTreeMap<u64, Term>,
    /// Commits that a consumer outside of the cluster has, with the timeline of the server that sent them.
    pub consumed: BTreeMap<u64, Term>,
    /// Acknowledged changes by their place in the scenario, with the term of the leader that acknowledged.
    pub settled: BTreeMap<usize, Term>,
    /// A step of the core ended in a panic.
    pub panicked: bool,
    /// A server streams from another one although their WAL has diverged.
    pub parted: bool,
    /// What has been reached so far; see `properties::reachable`.
    pub lease_ended: bool,
    pub handed_over: bool,
    pub rewound: bool,
}

/// A state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// Instants since the beginning.
    pub now: u32,
    pub hosts: Vec<Shared<Host>>,
    pub queue: VecDeque<Item>,
    pub late: Vec<Item>,
    /// Directions in which nothing passes.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    pub frozen: Option<NodeId>,
    pub left: Left,
    pub seen: Shared<Seen>,
}

impl State {
    pub fn host(&self, id: NodeId) -> &Host {
        &self.hosts[id.0 as usize - 1]
    }

    pub fn host_mut(&mut self, id: NodeId) -> &mut Host {
        self.hosts[id.0 as usize - 1].change()
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.hosts.iter().map(|h| h.id).collect()
    }

    /// Can the two reach each other?
    pub fn linked(&self, a: NodeId, b: NodeId) -> bool {
        !self.cut.contains(&(a, b)) && !self.cut.contains(&(b, a))
    }

    /// Where in the queue the next item is that can happen.
    pub fn head(&self) -> Option<usize> {
        self.queue.iter().position(|item| self.frozen.is_none_or(|frozen| item.host() != frozen))
    }

    /// Takes the next item that can happen out of the queue.
    pub fn take_head(&mut self) -> Option<Item> {
        self.head().and_then(|at| self.queue.remove(at))
    }

    pub fn push(&mut self, item: Item) {
        self.queue.push_back(item);
    }

    /// Delays an event. Delayed events are sorted, so that states are equal in whatever order they were
    /// delayed.
    pub fn hold(&mut self, item: Item) {
        self.late.push(item);
        self.late.sort_by_cached_key(|item| Shared::new(item.clone()).fingerprint());
    }
}
