//! A host of the model: disk, controller, server and commit gate.

use std::collections::BTreeMap;

use biha_core::*;

use super::wal::Log;

/// What is on disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Disk {
    pub hard: HardState,
    pub config: ClusterConfig,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    #[default]
    Down,
    Standby,
    Production,
    /// The server shuts down: it has no backends any more, but its walsenders still send.
    Draining,
}

/// A commit whose client waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Waiting {
    pub number: u64,
    /// The end of its record.
    pub end: Lsn,
    /// Its timeline, which is the term of the leader that accepted it.
    pub timeline: Timeline,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Server {
    pub log: Log,
    pub mode: Mode,
    /// The node in primary_conninfo.
    pub receiver: Option<NodeId>,
    /// The last node that was in primary_conninfo.
    pub received_from: Option<NodeId>,
    pub streaming: bool,
    pub no_walsenders: bool,
    pub waiting: Vec<Waiting>,
    /// How far each standby has flushed the WAL that it received from this server.
    pub flushed: BTreeMap<NodeId, Lsn>,
    /// What the controller has stored in shared memory for the walsenders of consumers.
    pub consumer_rule: Option<ConsumerRule>,
}

impl Server {
    /// The position up to which `count` of these standbys have flushed the WAL.
    pub fn synced(&self, standbys: &[NodeId], count: usize) -> Lsn {
        let mut ends: Vec<Lsn> = standbys.iter().filter_map(|id| self.flushed.get(id).copied()).collect();
        ends.sort_unstable_by(|a, b| b.cmp(a));
        count.checked_sub(1).map_or(Lsn(u64::MAX), |at| ends.get(at).copied().unwrap_or_default())
    }

    pub fn status(&self) -> ServerStatus {
        let up = self.mode != Mode::Down;
        ServerStatus {
            written: Lsn(0),
            replay: Replay::Busy,
            in_production: self.mode == Mode::Production,
            consistent: up,
            min_recovery_point: self.log.end().lsn,
            streaming: self.streaming,
            checkpointed: self.mode == Mode::Production,
            position_hint: up.then(|| self.log.end()),
            ..ServerStatus::default()
        }
    }

    pub fn sends(&self) -> bool {
        self.mode != Mode::Down && !self.no_walsenders
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Host {
    pub id: NodeId,
    /// Counts the starts of the controller.
    pub life: u32,
    pub node: Option<Node>,
    pub disk: Disk,
    pub server: Server,
    /// The end of the lease in shared memory, by this host's clock.
    pub gate: Millis,
    /// What the agent is doing, and until when if it only waits.
    /// What commits wait for, as the core has output it.
    pub rule: CommitRule,
    pub order: Option<(OrderId, Order, Millis)>,
    pub told: ServerStatus,
    /// The newest incarnation that the transport has seen of each peer.
    pub met: BTreeMap<NodeId, Incarnation>,
    /// State files and WAL as they were at the beginning.
    pub copy: Option<Box<(Disk, Log)>>,
    /// What a mutation remembers: the earlier end of the lease, or the earlier hand-over.
    pub word_before: Millis,
    pub handover_before: Option<Handover>,
}

impl Host {
    pub fn new(id: NodeId, config: ClusterConfig) -> Self {
        Host {
            id,
            life: 0,
            node: None,
            disk: Disk { hard: HardState::new(ClusterId(1), 1, id), config },
            server: Server::default(),
            gate: 0,
            rule: CommitRule::default(),
            order: None,
            told: ServerStatus::default(),
            met: BTreeMap::new(),
            copy: None,
            word_before: 0,
            handover_before: None,
        }
    }

    pub fn term(&self) -> Term {
        self.disk.hard.term
    }

    /// How far enough synchronous standbys have flushed, by the rule that the node follows. `at_once` counts as many as
    /// its newest configuration has, whether a quorum knows that or not.
    pub fn synced(&self, at_once: bool) -> Lsn {
        let Some(node) = &self.node else { return Lsn(0) };
        if let Some(rule) = &self.rule.max_loss {
            return rule.replicated(|id| self.server.flushed.get(&id).copied());
        }
        let mut rule = self.rule.standbys.clone();
        if at_once && self.leads() {
            rule.standbys = node.config().settings.sync_standbys;
        }
        if self.server.mode != Mode::Production || self.server.flushed.is_empty() && rule.standbys > 0 {
            return Lsn(0);
        }
        self.server.synced(&rule.members, rule.standbys as usize)
    }

    pub fn state(&self) -> NodeState {
        self.node.as_ref().map_or(NodeState::Unknown, Node::state)
    }

    /// A summary for reading: node and start number, state, term, end of the WAL, and whether the lease
    /// lasts.
    pub fn summary(&self, local: Millis) -> String {
        let open = if self.gate > local { " open" } else { "" };
        let server = match self.server.mode {
            Mode::Standby => "",
            Mode::Production => " production",
            Mode::Draining => " draining",
            Mode::Down => " down",
        };
        let state = self.state().name();
        format!("n{}.{} {state} {} {}{server}{open}", self.id, self.life, self.term(), self.server.log.end())
    }

    pub fn leads(&self) -> bool {
        self.state().is_leader()
    }
}
