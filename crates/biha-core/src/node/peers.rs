//! What this node knows about the others: whether they are heard, what they remember, and whether they are
//! dead.

use std::hash::{Hash, Hasher};

use crate::config::{ConfigVersion, Mode};
use crate::event::EventKind;
use crate::hardstate::{HardState, NodeErrorKind, PeerMemory};
use crate::message::{Envelope, Goodbye, Hello, Message, NodeState};
use crate::step::{Disconnect, Output};
use crate::{Incarnation, Millis, NodeId, Position, Revision, Term, wire};

use super::{Node, Role};

/// What is known about another node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Peer {
    pub heard_at: Option<Millis>,
    /// UNKNOWN after its good-bye, and while the leader does not hear it. It is changed only through [`Peer::set_state`].
    pub state: NodeState,
    last_known: LastKnown,
    pub position: Option<Position>,
    pub config: ConfigVersion,
    pub disconnected: bool,
    /// There is proof that its controller has ended, and it was not heard since.
    pub ended: bool,
    /// See [`VoteReply::is_promoted`](crate::VoteReply::is_promoted). It is that of the last answer to this node's candidacy.
    pub is_promoted: bool,
    /// Its last repair is not verified, according to its last answer or the last heartbeat.
    pub is_unverified: bool,
}

impl Default for Peer {
    fn default() -> Self {
        Peer {
            heard_at: None,
            state: NodeState::Unknown,
            last_known: LastKnown(NodeState::Unknown),
            position: None,
            config: ConfigVersion::default(),
            disconnected: true,
            ended: false,
            is_promoted: false,
            is_unverified: false,
        }
    }
}

impl Peer {
    pub(super) fn set_state(&mut self, state: NodeState) {
        self.state = state;
        if state != NodeState::Unknown {
            self.last_known = LastKnown(state);
        }
    }

    /// The last state that the member reported. It is only shown: no decision may depend on it.
    pub(super) fn last_known_state(&self) -> NodeState {
        self.last_known.0
    }
}

/// See [`Peer::last_known_state`]. All values are equal, so that the model checker does not tell nodes apart that behave alike.
#[derive(Clone, Copy, Debug)]
struct LastKnown(NodeState);

impl PartialEq for LastKnown {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for LastKnown {}

impl Hash for LastKnown {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Node {
    /// The first message on every new connection to another node.
    pub fn hello(&self, to: NodeId) -> Envelope {
        self.envelope(to, Message::Hello(Hello { config: self.config.version, state: self.state() }))
    }

    /// Where nobody stands for election no messages are sent. So a node that has lost its leader and leaves the next one to
    /// an operator tells the others that it is there: in service mode, and if it has data and may not lead or its site is behind.
    pub(super) fn greet_if_operator_decides(&mut self) {
        if self.in_service_mode() || self.is_unelectable_data_node(self.hard.node) {
            for to in self.other_members() {
                self.outputs.push(Output::Send(Box::new(self.hello(to))));
            }
        }
    }

    /// Puts a message into an envelope, with the memory of this node.
    pub fn envelope(&self, to: NodeId, message: Message) -> Envelope {
        let PeerMemory { incarnation, tag, term, voted_for } = self.memory();
        let HardState { cluster, node: from, .. } = self.hard;
        Envelope { cluster, from, to, incarnation, tag, term, voted_for, message }
    }

    /// What this node tells the others of its own memory.
    pub fn memory(&self) -> PeerMemory {
        let HardState { incarnation, term, voted_for, .. } = self.hard;
        PeerMemory { incarnation, tag: self.tag, term, voted_for }
    }

    /// Does this message come from a node that has been removed, and has not heard of it?
    pub fn is_of_removed_member(&self, from: NodeId, message: &Message) -> bool {
        let theirs = match message {
            Message::Hello(hello) => hello.config,
            Message::PreVote(request) => request.config,
            Message::Heartbeat(heartbeat) => heartbeat.config,
            _ => return false,
        };
        theirs < self.config.version && !self.config.members.contains_key(&from)
    }

    /// A removed node that has not heard of its removal gets the newest configuration.
    pub(super) fn on_nonmember_message(&mut self, from: NodeId, message: &Message) {
        self.track_former_member(from, message);
        if self.is_of_removed_member(from, message) {
            let config = Box::new(self.config.clone());
            self.send(from, Message::Config(config));
        }
    }

    /// Compares what the sender says of its memory with what it said before. Returns false if the message
    /// comes from an earlier incarnation, or if the sender has forgotten something.
    pub(super) fn check_peer_memory(&mut self, from: NodeId, memory: PeerMemory) -> bool {
        let known = self.hard.peer_memories.get(&from).copied().unwrap_or_default();
        if !memory.remembers(&known) {
            self.send(from, Message::Refused(known));
            return false;
        }
        let now = self.now;
        let peer = self.peers.entry(from).or_default();
        peer.heard_at = Some(now);
        peer.disconnected = false;
        let newest = known.updated_by(memory);
        if newest == known {
            return true;
        }
        self.hard.peer_memories.insert(from, newest);
        if memory.incarnation > known.incarnation {
            self.persist();
            self.on_newer_incarnation(from, memory.incarnation);
        } else {
            // No election depends on this. It is written together with the next vote, or after an election
            // timeout.
            self.persist_by = self.persist_by.min(now + self.election_timeout());
        }
        true
    }

    /// Another member remembers more about this node than the node itself: its data directory is an old copy,
    /// or one of two.
    pub(super) fn on_memory_refused(&mut self, from: NodeId, known: PeerMemory) {
        if self.memory().remembers(&known) {
            return;
        }
        let text = format!(
            "node {from} knows of a later incarnation of this node, or of a vote that this node does not remember: its data \
             directory was restored from an older copy, or is in use by two servers"
        );
        if matches!(self.role, Role::Leader(_)) {
            self.set_gate(0);
            self.record_event(EventKind::Demoted, &text, Vec::new());
        }
        self.become_follower();
        self.enter_node_error(NodeErrorKind::MemoryOlder, text);
    }

    /// Whether another data directory may be the member that this node claims to be. Such a node must not connect to the
    /// others: it would displace the real member as soon as that restarts.
    pub fn is_refused_copy(&self) -> bool {
        let is_refused =
            self.hard.error.as_ref().is_some_and(|error| error.kind == NodeErrorKind::MemoryOlder);
        is_refused && self.own_member().is_some_and(|member| !member.joining)
    }

    /// Forgets what is known about nodes that are no members.
    pub(super) fn forget_nonmembers(&mut self) {
        self.peers.retain(|id, _| self.config.members.contains_key(id));
        self.hard.peer_memories.retain(|id, _| self.config.members.contains_key(id));
    }

    /// A newer incarnation of a node has been heard. That proves that the older one is dead, and its gate
    /// shut.
    fn on_newer_incarnation(&mut self, from: NodeId, incarnation: Incarnation) {
        if self
            .vote_promise
            .is_some_and(|promise| promise.leader == from && promise.incarnation < incarnation)
        {
            self.vote_promise = None;
        }
        if self.known_leader.as_ref().is_some_and(|known| known.id == from && known.incarnation < incarnation)
        {
            self.on_leader_death(false, "its controller was restarted");
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.drop_member(from);
        }
    }

    fn is_unelectable_data_node(&self, id: NodeId) -> bool {
        let member = self.config.members.get(&id);
        member.is_some_and(|member| {
            member.mode == Mode::Regular && (!member.is_electable() || self.config.is_site_behind(id))
        })
    }

    pub(super) fn on_hello(&mut self, from: NodeId, term: Term, hello: &Hello) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.set_state(hello.state);
            peer.config = hello.config;
        }
        // The sender may have evicted this node. Then the terms from its own on are not for this side.
        if hello.config.epoch <= self.config.version.epoch {
            self.observe_term(term);
        }
        self.send_config_if_older(from, hello.config);
        if matches!(self.role, Role::Leader(_)) {
            self.send_heartbeats();
        } else if self.is_unelectable_data_node(from) && !self.is_unelectable_data_node(self.hard.node) {
            self.outputs.push(Output::Send(Box::new(self.hello(from))));
        }
    }

    /// The newest formats that this node is known to read.
    pub(super) fn revision_of(&self, id: NodeId) -> Revision {
        if id == self.hard.node {
            return wire::REVISION;
        }
        let current = self.hard.peer_memories.get(&id).map(|memory| memory.incarnation);
        self.revisions.of(id, current)
    }

    pub(super) fn on_goodbye(&mut self, from: NodeId, goodbye: Goodbye) {
        let clean = goodbye == Goodbye::CleanStop;
        let incarnation = self.hard.peer_memories.get(&from).map(|m| m.incarnation);
        if self
            .vote_promise
            .is_some_and(|promise| promise.leader == from && Some(promise.incarnation) == incarnation)
        {
            self.vote_promise = None;
        }
        if self
            .known_leader
            .as_ref()
            .is_some_and(|known| known.id == from && Some(known.incarnation) == incarnation)
        {
            let why = match goodbye {
                Goodbye::PostmasterDied => "its postmaster died",
                Goodbye::CleanStop => "it is being stopped",
                Goodbye::Fault => "its controller failed",
            };
            self.on_leader_death(clean, why);
        }
        let timeout = self.election_timeout();
        if let Role::Leader(leader) = &mut self.role {
            leader.drop_member(from);
            // The stream outlives a controller that has failed.
            if goodbye != Goodbye::Fault {
                leader.note_stopped(from, self.now, timeout);
            }
        }
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.set_state(NodeState::Unknown);
        }
        if clean {
            self.answer_goodbye();
        }
        // A controller that has failed is started again by its postmaster.
        self.note_end(from, goodbye != Goodbye::Fault);
    }

    pub(super) fn on_disconnected(&mut self, from: NodeId, how: Disconnect) {
        if !self.config.members.contains_key(&from) {
            return;
        }
        let peer = self.peers.entry(from).or_default();
        let refused_after_end = peer.disconnected && how != Disconnect::Closed;
        peer.disconnected = true;
        peer.ended |= refused_after_end && (how == Disconnect::RefusedHere || self.options.trust_refused);
        self.forget_wal_holder(from);
        if let Role::Leader(leader) = &mut self.role {
            leader.drop_member(from);
        }
        if refused_after_end && self.options.trust_refused {
            if self.vote_promise.is_some_and(|promise| promise.leader == from) {
                self.vote_promise = None;
            }
            if self.known_leader.as_ref().is_some_and(|known| known.id == from) {
                self.on_leader_death(false, "its host refuses connections");
            }
        }
    }
}
