//! A scenario: the cluster that is checked, and how much may happen to it.

use std::collections::{BTreeSet, VecDeque};

use biha_core::*;

use super::happen::Turn;
use super::host::Host;
use super::mutation::Mutation;
use super::shared::Shared;
use super::state::{Item, Left, Seen, State};

/// How many ms a slow and a fast clock count in an instant of 1000 ms. They differ by the 10 % by which a
/// lease is shorter than a promise.
pub const SLOW: u64 = 950;
pub const FAST: u64 = 1050;

/// Which faults may happen.
#[derive(Clone, Copy, Debug)]
pub struct Faults {
    pub late: bool,
    pub twice: bool,
    pub crash: bool,
    pub kill: bool,
    pub isolate: bool,
    pub part: bool,
    pub freeze: bool,
    /// Links that were cut may be repaired.
    pub heal: bool,
    pub early: bool,
    pub refuse: bool,
    pub split: bool,
    /// Nothing may pass any more from one site to the others.
    pub one_way: bool,
    pub respawn: bool,
    pub promote: bool,
    /// This node may be put back to an old copy of its files, although all know a later incarnation.
    pub put_back: Option<NodeId>,
}

impl Faults {
    /// No faults.
    pub const NONE: Faults = Faults {
        late: false,
        twice: false,
        crash: false,
        kill: false,
        isolate: false,
        part: false,
        freeze: false,
        heal: false,
        early: false,
        refuse: false,
        split: false,
        one_way: false,
        respawn: false,
        promote: false,
        put_back: None,
    };
    /// Whole nodes and links fail, but not single messages.
    pub const COARSE: Faults =
        Faults { kill: true, isolate: true, part: true, freeze: true, heal: true, ..Faults::NONE };
    /// What happens to nodes and networks.
    pub const USUAL: Faults = Faults { late: true, twice: true, crash: true, early: true, ..Faults::COARSE };
}

/// A cluster and its bounds.
#[derive(Clone)]
pub struct Scenario {
    pub name: &'static str,
    pub config: ClusterConfig,
    pub options: Options,
    /// How many ms each node's clock counts in an instant.
    pub rates: Vec<u64>,
    pub faults: Faults,
    pub left: Left,
    /// Commands that are given in this order, each once, at a node that leads.
    pub commands: Vec<Command>,
    /// If false, heartbeats contain no promise, and every server in production accepts and acknowledges
    /// commits.
    pub leases: bool,
    /// A consumer outside of the cluster streams from each server.
    pub consumer: bool,
    /// A node that waits for the end of the leader's WAL believes at once that it has received all of it.
    pub impatient: bool,
    /// Begins with nodes that have just been started, instead of a leader that all follow.
    pub cold: bool,
    /// What must be reachable.
    pub reaches: &'static [&'static str],
    pub mutation: Option<Mutation>,
    /// Whether an agent seals the WAL when it may. Otherwise it chooses a fast shutdown.
    pub seals: bool,
    /// What has happened before the model begins.
    pub before: fn(&mut Turn),
}

impl Scenario {
    /// Nodes 1 to `count`; node 1 leads and its clock is slow, the others' are fast.
    pub fn new(name: &'static str, count: u32) -> Self {
        let settings = Settings {
            heartbeat_send_period: 667,
            heartbeat_max_lost: 3,
            sync_standbys: 1,
            ..Settings::default()
        };
        let members = (1..=count).map(|id| (NodeId(id), member(Mode::Regular))).collect();
        Scenario {
            name,
            config: ClusterConfig { members, settings, ..ClusterConfig::default() },
            options: Options { autorewind: true, autoreclone: false, trust_refused: false },
            rates: std::iter::once(SLOW).chain(std::iter::repeat(FAST)).take(count as usize).collect(),
            faults: Faults::USUAL,
            left: Left::default(),
            commands: Vec::new(),
            leases: true,
            consumer: false,
            impatient: false,
            cold: false,
            reaches: &[],
            mutation: None,
            seals: false,
            before: |_| {},
        }
    }

    pub fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// A host's clock: off by its own amount, and running at its own rate.
    pub fn local(&self, id: NodeId, now: u32) -> Millis {
        1_000_000 * u64::from(id.0) + u64::from(now) * self.rates[id.0 as usize - 1]
    }

    /// The state in which the checking begins: all nodes follow node 1, unless the scenario is `cold`, and
    /// what `before` describes has happened.
    pub fn beginning(&self) -> State {
        let hosts = self.config.members.keys().map(|id| Shared::new(Host::new(*id, self.config.clone())));
        let state = State {
            now: 0,
            hosts: hosts.collect(),
            queue: VecDeque::new(),
            late: Vec::new(),
            cut: BTreeSet::new(),
            frozen: None,
            left: Left { instants: 100, commits: 100, commands: self.commands.len() as u8, faults: 0 },
            seen: Shared::new(Seen::default()),
        };
        // The mutation takes effect only later, because this part must succeed.
        let whole = Scenario { mutation: self.mutation.filter(|m| m.remembers()), ..self.clone() };
        let mut turn = Turn::new(&whole, state);
        for id in turn.state.ids() {
            turn.start(id, None);
        }
        if !self.cold {
            turn.run_until(|turn| turn.steady());
        }
        for id in turn.state.ids() {
            let host = turn.state.host_mut(id);
            host.copy = Some(Box::new((host.disk.clone(), host.server.log.clone())));
        }
        (self.before)(&mut turn);
        turn.state.left = Left { commands: turn.state.left.commands, ..self.left };
        turn.state
    }
}

impl Turn<'_> {
    /// Lets events happen without faults until `done` is true.
    pub fn run_until(&mut self, done: impl Fn(&Turn) -> bool) {
        while !done(self) {
            assert!(self.state.left.instants > 0, "{}: it never comes to that", self.model.name);
            self.next();
        }
    }

    /// Lets the next event happen without a fault.
    pub fn next(&mut self) {
        match self.state.take_head() {
            Some(item) => self.happen(item),
            None => self.time_passes(),
        }
    }

    /// The scenario's next command is given at this node.
    pub fn command(&mut self, id: NodeId) {
        let place = self.model.commands.len() - self.state.left.commands as usize;
        self.state.left.commands -= 1;
        self.step(id, Input::Command(place as RequestId, self.model.commands[place].clone()));
    }

    /// Drops the messages that this node has sent and that have not arrived yet.
    pub fn lose_messages_of(&mut self, id: NodeId) {
        self.state.queue.retain(|item| !matches!(item, Item::Deliver(_, envelope) if envelope.from == id));
    }

    pub fn isolate(&mut self, id: NodeId) {
        for peer in self.state.ids() {
            self.cut(id, peer);
        }
    }

    /// Does one node take writes while all others stream, and is nothing else due?
    pub fn steady(&self) -> bool {
        let open = self.state.open_gates(self.model) == 1;
        let all_stream = self.state.hosts.iter().all(|h| {
            let referee = self.model.config.members.get(&h.id).is_some_and(|m| m.mode == Mode::Referee);
            referee || h.leads() || h.server.streaming
        });
        open && all_stream && self.state.queue.is_empty()
    }
}

/// A member that nobody connects to.
pub fn member(mode: Mode) -> Member {
    Member {
        host: "h".to_owned(),
        port: 1,
        biha_port: 2,
        mode,
        can_be_leader: true,
        can_vote: true,
        priority: -1,
        joining: false,
        site: String::new(),
    }
}
