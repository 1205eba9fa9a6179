//! The simulated network: cut links, latency, connections between controllers.

use std::collections::{BTreeMap, BTreeSet};

use biha_core::*;

use super::{Cluster, LATENCY, RETRY_CONNECT, What, say};

/// Links and connections.
#[derive(Debug, Default)]
pub struct Net {
    /// Pairs of nodes where nothing passes from the first to the second.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Pairs of nodes where only the control channel is interrupted.
    cut_control: BTreeSet<(NodeId, NodeId)>,
    /// Pairs of nodes where only WAL does not pass.
    cut_wal: BTreeSet<(NodeId, NodeId)>,
    /// Links of limited bandwidth: how many ms 64 kB of WAL take from the first node to the second.
    pub slow: BTreeMap<(NodeId, NodeId), Millis>,
    /// Connections between controllers, with the start number of the controller on each side.
    connections: BTreeMap<(NodeId, NodeId), (u64, u64)>,
    /// Pairs of nodes where the first one's DNS leads to another machine for the second one, and until when.
    pub misled: BTreeMap<(NodeId, NodeId), Millis>,
    /// The nodes of another site, and how many ms longer everything takes on the line between them and the others.
    pub line: (BTreeSet<NodeId>, Millis),
    /// When the last message of a connection over that line arrives. Later ones do not overtake it.
    arrival: BTreeMap<(NodeId, NodeId), Millis>,
    /// When the next attempt to connect is made; one for each direction is enough.
    dialling: BTreeMap<(NodeId, NodeId), Millis>,
}

impl Net {
    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
    }

    /// Interrupts the control channel only, as a firewall does that blocks biha's port.
    pub fn cut_control(&mut self, a: NodeId, b: NodeId) {
        self.cut_control.extend([(a, b), (b, a)]);
    }

    /// Interrupts streaming only.
    pub fn cut_wal(&mut self, a: NodeId, b: NodeId) {
        self.cut_wal.extend([(a, b), (b, a)]);
    }

    /// Does WAL pass?
    pub fn streams(&self, a: NodeId, b: NodeId) -> bool {
        self.open(a, b) && !self.cut_wal.contains(&(a, b))
    }

    /// Can controllers talk, both ways?
    pub fn control_open(&self, a: NodeId, b: NodeId) -> bool {
        self.open(a, b) && !self.cut_control.contains(&(a, b))
    }

    pub fn heal(&mut self, from: NodeId, to: NodeId) {
        self.cut.remove(&(from, to));
    }

    pub fn heal_all(&mut self) {
        self.cut.clear();
        self.cut_control.clear();
        self.cut_wal.clear();
        self.slow.clear();
        self.misled.clear();
    }

    /// Does anything pass in this direction?
    pub fn passes(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.is_empty() || !self.cut.contains(&(from, to))
    }

    /// How long something takes from one node to the other, in ms.
    pub fn latency(&self, a: NodeId, b: NodeId) -> Millis {
        let (site, more) = &self.line;
        if site.contains(&a) == site.contains(&b) { LATENCY } else { LATENCY + more }
    }

    /// Can the two talk, both ways?
    pub fn open(&self, a: NodeId, b: NodeId) -> bool {
        self.passes(a, b) && self.passes(b, a)
    }

    pub fn connect(&mut self, a: (NodeId, u64), b: (NodeId, u64)) {
        let (a, b) = if a.0 < b.0 { (a, b) } else { (b, a) };
        self.connections.insert((a.0, b.0), (a.1, b.1));
    }

    /// Are these two starts of the controllers connected?
    pub fn connected(&self, a: (NodeId, u64), b: (NodeId, u64)) -> bool {
        let (a, b) = if a.0 < b.0 { (a, b) } else { (b, a) };
        self.connections.get(&(a.0, b.0)) == Some(&(a.1, b.1))
    }

    pub fn exists(&self, a: NodeId, b: NodeId) -> bool {
        self.connections.contains_key(&(a.min(b), a.max(b)))
    }

    pub fn drop_connection(&mut self, a: NodeId, b: NodeId) {
        self.connections.remove(&(a.min(b), a.max(b)));
    }
}

impl Cluster {
    pub(super) fn send(&mut self, id: NodeId, envelope: Box<Envelope>) {
        self.check_word(id, &envelope);
        let to = envelope.to;
        self.trace_message(id, &envelope);
        let Some(peer) = self.hosts.get(&to) else { return };
        let lives = ((id, self.host(id).life), (to, peer.life));
        let passes = self.net.passes(id, to) && !self.net.cut_control.contains(&(id, to));
        if !passes || !self.net.connected(lives.0, lives.1) || !self.host(id).place.reached.contains(&to) {
            return;
        }
        let chaos = self.chaos;
        // The first message on a connection arrives, or the connection ends.
        let is_first = matches!(envelope.message, Message::Hello(_));
        if self.rng.of_1000(chaos.loss) && !is_first {
            return;
        }
        if self.rng.of_1000(chaos.duplicates) {
            let again = envelope.clone();
            self.deliver(lives.1.1, again);
        }
        self.deliver(lives.1.1, envelope);
    }

    fn deliver(&mut self, life: u64, envelope: Box<Envelope>) {
        let jitter = self.chaos.jitter;
        let late = if jitter > 0 { self.rng.below(jitter) } else { 0 };
        let latency = self.net.latency(envelope.from, envelope.to);
        if latency == LATENCY {
            self.after(LATENCY + late, What::Deliver(life, envelope));
            return;
        }
        let at = self.now + latency + late + self.rng.below(latency / 6);
        let last = self.net.arrival.entry((envelope.from, envelope.to)).or_default();
        *last = at.max(*last);
        let delay = *last - self.now;
        self.after(delay, What::Deliver(life, envelope));
    }

    /// Plans an attempt of `id` to connect to `peer`, unless there is one already.
    pub(super) fn dial(&mut self, id: NodeId, peer: NodeId, delay: Millis) {
        let (now, due) = (self.now, self.now + delay);
        let known = self.net.dialling.get(&(id, peer));
        if known.is_none_or(|known| *known < now || *known > due) {
            self.net.dialling.insert((id, peer), due);
            self.after(delay, What::Connect(id, peer));
        }
    }

    /// An attempt of `id` to reach `peer`.
    pub(super) fn connect(&mut self, id: NodeId, peer: NodeId) {
        if self.net.dialling.get(&(id, peer)).is_none_or(|due| *due > self.now) {
            return;
        }
        self.net.dialling.remove(&(id, peer));
        let (mine, its) = (self.host(id), self.host(peer));
        let connected = self.net.connected((id, mine.life), (peer, its.life));
        if mine.controller.is_none() || connected && mine.place.reached.contains(&peer) {
            return;
        }
        let (from, to) = ((id, mine.life), (peer, its.life));
        if !its.power || its.frozen || !self.net.control_open(id, peer) {
            return;
        }
        if its.controller.is_none() {
            self.after(LATENCY, What::Lost(id, peer, Disconnect::RefusedHere));
            self.dial(id, peer, RETRY_CONNECT);
            return;
        }
        if its.hangs() {
            if its.writing.is_some() {
                self.dial(id, peer, RETRY_CONNECT);
            }
            return;
        }
        if !self.finds(id, peer) {
            self.look_again(id, peer);
            return;
        }
        if !connected {
            self.net.connect(from, to);
            for (at, other) in [(id, peer), (peer, id)] {
                if self.host_mut(at).place.reached.remove(&other) {
                    self.step(at, Input::Unreached(other));
                }
            }
        }
        self.reached(id, peer);
        self.dial(peer, id, 0);
    }

    /// Connects `id` with all other nodes.
    pub fn reconnect(&mut self, id: NodeId) {
        for peer in self.ids() {
            if peer != id {
                self.dial(id, peer, LATENCY);
                self.dial(peer, id, LATENCY);
            }
        }
    }

    /// Both sides see the connection end, and make a new one.
    pub fn reset_connection(&mut self, a: NodeId, b: NodeId) {
        if !self.net.exists(a, b) {
            return;
        }
        self.net.drop_connection(a, b);
        self.after(LATENCY, What::Lost(a, b, Disconnect::Closed));
        self.after(LATENCY, What::Lost(b, a, Disconnect::Closed));
        self.dial(a, b, RETRY_CONNECT);
    }

    /// All links work again.
    pub fn heal(&mut self) {
        self.net.heal_all();
        let ids = self.ids();
        for a in &ids {
            for b in ids.iter().filter(|b| *b > a) {
                self.healed(*a, *b);
            }
        }
    }

    /// A link works again: streaming continues, and connections of earlier controllers are replaced.
    pub fn healed(&mut self, a: NodeId, b: NodeId) {
        let lives = ((a, self.host(a).life), (b, self.host(b).life));
        if self.net.exists(a, b) && !self.net.connected(lives.0, lives.1) {
            self.net.drop_connection(a, b);
            self.after(LATENCY, What::Lost(a, b, Disconnect::Closed));
            self.after(LATENCY, What::Lost(b, a, Disconnect::Closed));
        }
        self.dial(a, b, LATENCY + 1);
        self.dial(b, a, LATENCY + 1);
        self.after(LATENCY, What::Pull(a));
        self.after(LATENCY, What::Pull(b));
    }
}
