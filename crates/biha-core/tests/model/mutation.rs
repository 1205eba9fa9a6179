//! Mutations: each switches off one rule. The core itself is not changed. Instead, one of its outputs is not
//! carried out, or one of its inputs is altered.

use biha_core::*;

use super::happen::Turn;

/// The rules that can be switched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// WAL that a voter is said to have counts as fetched, although none has arrived.
    FetchBelieved,
    /// The state file is written only after the message that depends on it was sent.
    ToldBeforeWritten,
    /// A node that has lost its state file starts as a new one.
    MemoryLost,
    /// Messages of an older incarnation than the newest known are accepted.
    OldLivesHeard,
    /// Messages of another incarnation with the same number are accepted.
    SecondCopiesHeard,
    /// A restarted node forgets what other members have said of their memories.
    MetForgotten,
    /// A heartbeat makes no promise to whoever hears it.
    StickinessOff,
    /// A restarted node ignores the promises that it gave before.
    PromisesForgotten,
    /// The lease is longer than the election timeout.
    LeaseTooLong,
    /// The lease is as long as the promise, which leaves no margin for clocks that run at different rates.
    LeaseWithoutMargin,
    /// The WAL receiver is not stopped before a vote.
    ReceiverNotStopped,
    /// A server starts with its last primary_conninfo.
    ReceiverKeptOverStart,
    /// A node that does not lead is not told that its server is in production.
    ProductionHidden,
    /// A voter does not compare its position with the candidate's.
    PositionNotCompared,
    /// Positions are compared by LSN alone.
    TimelineNotCompared,
    /// A promotion takes the next free timeline number.
    NextFreeTimeline,
    /// A leader of a new term goes on with the server and the timeline of an older one.
    TimelineGoesOn,
    /// WAL on an unelected timeline counts like any other, also for the candidate itself.
    UnelectedWalForgotten,
    /// A voter does not compare its configuration with the candidate's.
    ConfigNotCompared,
    /// A new leader's configuration counts as settled before any other node has it.
    RepublishNotAwaited,
    /// The gate stays open after the controller's good-bye.
    GateOutlivesController,
    /// A controller that starts leaves the gate open.
    WordKeptOverStart,
    /// A controller that starts continues the leadership of its last incarnation.
    LeadershipResumed,
    /// A refused connection counts as proof that the leader is dead (`biha.trust_refused`).
    RefusalTrusted,
    /// A configuration counts as lossless although it is not, because referees are left out.
    RefereesNotCounted,
    /// A voter believes a candidate which says that the leader is dead.
    ClaimBelieved,
    /// A cancelled hand-over restores the lease from before it.
    CancelledHandoverReopens,
    /// A voter releases the target from its promise although the hand-over was cancelled.
    CancelledExemptionKept,
    /// Relaxed mode lets commits wait for fewer standbys before a quorum knows that.
    RelaxedAtOnce,
    /// A standby that was lost in relaxed mode gets its vote back before it has everything.
    ReturnedAtOnce,
    /// A consumer outside of the cluster gets WAL that no follower has yet.
    ConsumerNotHeldBack,
    /// A consumer does not wait for a member that the leader does not hear.
    ConsumerAwaitsOnlyLiveMembers,
    /// A consumer gets all WAL from a leader that is shutting down.
    ConsumerReleasedAtShutdown,
    /// A consumer stops waiting for a member before a quorum knows that the member has lost its vote.
    ConsumerTrustsUnsettledConfig,
    /// A commit is acknowledged before another site has it.
    SiteCopyNotAwaited,
    /// A commit is acknowledged although it is beyond `max_loss`.
    BoundNotAwaited,
    /// A leader does not report the end of its WAL.
    EndUnreported,
}

impl Mutation {
    /// Does the mutation change something that happens before the checking begins?
    pub fn remembers(self) -> bool {
        use Mutation::*;
        matches!(
            self,
            CancelledHandoverReopens
                | CancelledExemptionKept
                | MetForgotten
                | ReturnedAtOnce
                | ConsumerAwaitsOnlyLiveMembers
                | ConsumerTrustsUnsettledConfig
        )
    }
}

/// Takes the promise out of a heartbeat. A leader that takes no writes would not be followed then.
fn bind_nobody(beat: &mut Heartbeat) {
    (beat.promise, beat.state) = (0, NodeState::LeaderRw);
}

impl Turn<'_> {
    /// Alters a message as the mutation demands.
    pub(super) fn arriving(&mut self, mut envelope: Envelope) -> Envelope {
        let to = envelope.to;
        if !self.model.leases
            && let Message::Heartbeat(beat) = &mut envelope.message
        {
            bind_nobody(beat);
        }
        let Some(mutation) = self.model.mutation else { return envelope };
        let version = self.state.host(to).disk.config.version;
        match (&mut envelope.message, mutation) {
            (Message::Heartbeat(beat), Mutation::StickinessOff) => bind_nobody(beat),
            (Message::Heartbeat(beat), Mutation::EndUnreported) => beat.position = None,
            (Message::PreVote(r) | Message::Vote(r), Mutation::PositionNotCompared) => {
                r.position = Position { timeline: Timeline::MAX, lsn: Lsn(u64::MAX) };
            }
            (Message::PreVote(r) | Message::Vote(r), Mutation::ConfigNotCompared) => r.config = version,
            (Message::Heartbeat(beat), Mutation::CancelledExemptionKept) => {
                let before = &mut self.state.host_mut(to).handover_before;
                match *before {
                    Some(announced) if beat.handover.target.is_none() => beat.handover = announced,
                    _ if beat.handover.target.is_some_and(|t| t != to) => *before = Some(beat.handover),
                    _ => {}
                }
            }
            (_, Mutation::OldLivesHeard | Mutation::SecondCopiesHeard) => {
                let met = &self.state.host(to).disk.hard.peer_memories;
                let known = met.get(&envelope.from).copied().unwrap_or_default();
                let second = envelope.incarnation == known.incarnation;
                let older = envelope.incarnation < known.incarnation;
                if if mutation == Mutation::OldLivesHeard { older } else { second } {
                    (envelope.incarnation, envelope.tag) = (known.incarnation, known.tag);
                }
            }
            _ => {}
        }
        envelope
    }

    /// Additional messages that the receiver gets before this one, although nobody has sent them.
    pub(super) fn forge(&mut self, envelope: &Envelope) {
        let (from, to) = (envelope.from, envelope.to);
        if self.model.has(Mutation::ClaimBelieved)
            && matches!(envelope.message, Message::PreVote(_) | Message::Vote(_))
        {
            let leader = self.state.host(to).node.as_ref().and_then(|n| n.view().leader);
            if let Some(leader) = leader.filter(|l| *l != to && *l != from) {
                self.hear(leader, to, Message::Goodbye(Goodbye::PostmasterDied));
            }
        }
    }

    /// `to` hears `message` as if `from` had said it.
    pub fn hear(&mut self, from: NodeId, to: NodeId, message: Message) {
        let hard = &self.state.host(from).disk.hard;
        let (cluster, incarnation, voted_for) = (hard.cluster, hard.incarnation, hard.voted_for);
        let (term, tag) = (hard.term.max(self.state.host(to).term()), self.state.host(from).life);
        let said = Envelope { cluster, from, to, incarnation, tag, term, voted_for, message };
        self.step(to, Input::Message(said));
    }

    /// A leader was elected, and all members seem to have its configuration.
    pub(super) fn elected(&mut self, id: NodeId) {
        if !self.model.has(Mutation::RepublishNotAwaited) {
            return;
        }
        let disk = &self.state.host(id).disk;
        let (leader_incarnation, config) = (disk.hard.incarnation, disk.config.version);
        for peer in self.state.ids() {
            if peer != id {
                let ack = HeartbeatAck {
                    seq: 1,
                    leader_incarnation,
                    handover: 0,
                    config,
                    state: NodeState::Follower,
                    position: None,
                    streaming: false,
                    lacks_slots: false,
                    replay: None,
                    is_unverified: false,
                    probe: None,
                };
                self.hear(peer, id, Message::HeartbeatAck(ack));
            }
        }
    }

    /// The server's status as the core is told.
    pub(super) fn status(&self, id: NodeId) -> ServerStatus {
        let host = self.state.host(id);
        // If commits wait for no standby, PostgreSQL does not know how far any has come.
        let sync_flushed = Some(host.synced(false)).filter(|end| *end != Lsn(u64::MAX)).unwrap_or_default();
        let mut status = ServerStatus { sync_flushed, ..host.server.status() };
        match self.model.mutation {
            Some(Mutation::ProductionHidden | Mutation::TimelineGoesOn) => {
                status.in_production &= host.leads()
            }
            Some(Mutation::ReturnedAtOnce) => status.sync_flushed = Lsn(u64::MAX),
            Some(Mutation::TimelineNotCompared) => {
                status.position_hint = status.position_hint.map(|p| Position { timeline: 1, ..p });
            }
            _ => {}
        }
        status
    }

    /// The outputs of a step in the order in which they are carried out.
    pub(super) fn ordered(&self, mut outputs: Vec<Output>) -> Vec<Output> {
        if self.model.has(Mutation::ToldBeforeWritten) {
            outputs.sort_by_key(|output| matches!(output, Output::Persist(_)));
        }
        outputs
    }

    /// The state file that a controller reads when it starts.
    pub(super) fn remembered(&self, id: NodeId) -> HardState {
        let host = self.state.host(id);
        let mut hard = host.disk.hard.clone();
        match self.model.mutation {
            Some(Mutation::PromisesForgotten) => hard.longest_promise = 0,
            Some(Mutation::MemoryLost) if host.life > 0 => {
                let incarnation = hard.incarnation;
                hard = HardState { incarnation, ..HardState::new(hard.cluster, hard.system_identifier, id) };
            }
            Some(Mutation::MetForgotten) => hard.peer_memories.clear(),
            Some(Mutation::UnelectedWalForgotten) => hard.timelines.retain(|_, entry| entry.term != Term(0)),
            _ => {}
        }
        hard
    }

    /// The end of the lease as it is written to the gate.
    pub(super) fn word(&mut self, id: NodeId, until: Millis) -> Millis {
        let local = self.local(id);
        let host = self.state.host(id);
        let promise = host.disk.config.settings.election_timeout();
        match self.model.mutation {
            Some(Mutation::LeaseTooLong) if until > 0 => until + promise,
            Some(Mutation::LeaseWithoutMargin) if until > 0 => until + promise - lease_for_promise(promise),
            Some(Mutation::CancelledHandoverReopens) => {
                let (word, before, leads) = (host.gate, host.word_before, host.leads());
                let cancelled = until == 0 && word == 0 && leads && before > local;
                self.state.host_mut(id).word_before = if word > 0 { word } else { before };
                if cancelled { before } else { until }
            }
            _ => until,
        }
    }

    /// A controller has started or said good-bye. `word` is the end of the lease from before.
    pub(super) fn word_kept(&mut self, id: NodeId, word: Millis) {
        let starts = self.state.host(id).node.is_some();
        if self.model.has(if starts { Mutation::WordKeptOverStart } else { Mutation::GateOutlivesController })
        {
            self.state.host_mut(id).gate = word;
        }
    }

    /// The peers learn of a new incarnation, while the leadership continues.
    pub(super) fn leadership_goes_on(&mut self, id: NodeId) -> bool {
        if !self.model.has(Mutation::LeadershipResumed) {
            return false;
        }
        for peer in self.state.ids() {
            let host = self.state.host(id);
            let Some(mut hello) = host.node.as_ref().map(|n| n.hello(peer)) else { return false };
            hello.incarnation.0 += 1;
            if peer != id {
                self.step(peer, Input::Message(hello));
            }
        }
        true
    }
}
