//! The state machine of one node.
//!
//! ```text
//!             no leader heard, or proven dead            votes of a quorum
//!  Follower ---------------------------------> Candidate ------------------> Leader
//!     ^  ^--- a leader heard, or the vote lost ----'                            |
//!     '------ a higher term, or handed over: the server restarts as a standby --'
//! ```
//!
//! [`Node::step`] takes one [`Input`], changes the state and returns the [`Output`]s. It ends with
//! [`Node::drive`], which compares what the server should be doing with the last order that it was given. No
//! other function gives orders.
//!
//! Each subject has a module that adds its methods to [`Node`]. State that only one subject changes is a type of that module with private
//! fields, such as [`Orders`] and [`stall::StreamWatch`].
//!
//! **Architecture invariant:** no clock, no randomness, no input or output here. Time comes in with each
//! step, randomness as the seed of a generator.

mod barrier;
mod commit;
mod doubts;
mod drive;
mod election;
mod follow;
mod handover;
mod jitter;
mod known_terms;
mod lead;
mod membership;
mod orders;
mod origin;
mod peers;
mod readers;
mod repair;
mod replay_lag;
mod requests;
mod restore;
mod revisions;
mod service_mode;
mod sites;
mod stall;
mod verification;
mod view;
mod wal_loss;

use std::collections::{BTreeMap, VecDeque};

use crate::command::{Command, CommandError};
use crate::config::{ClusterConfig, Mode};
use crate::event::{Event, EventKind, Step};
use crate::hardstate::{HardState, NodeError, NodeErrorKind, RepairFailure, Repaired};
use crate::message::{Envelope, Goodbye, Handover, Heartbeat, Message};
use crate::step::{Input, Output, ServerStatus};
use crate::wal::history::HistoryEntry;
use crate::{Incarnation, Millis, MissingWal, NodeId, Position, Term, Timeline};

use barrier::{FlushBarrier, InheritedWal};
use commit::admission::{Admission, FormerCount};
pub use commit::rule::{CommitRule, LossRule};
pub use commit::sync::SyncRule;
use election::by_operator::ElectionOrder;
use election::candidacy::{Candidacy, Cause};
use election::elect::Candidate;
use election::planned_stop::ObservedLeader;
use handover::OngoingHandover;
use handover::readiness::AwaitedTarget;
use handover::watchdog::LeaderWatch;
use jitter::Jitter;
use known_terms::KnownTerms;
use lead::{Ack, HeartbeatRound};
use membership::addresses::Addresses;
use membership::config_change::ConfigChange;
use membership::own_settings::OwnSettings;
use orders::Orders;
use origin::Origin;
use peers::Peer;
use requests::forward::Forwarded;
pub use sites::sync_sites::SiteRule;
use sites::voting_site;
pub use view::{MemberView, View};

/// This node's own settings, which need not be the same on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Options {
    /// `biha.autorewind`.
    pub autorewind: bool,
    /// `biha.autoreclone`.
    pub autoreclone: bool,
    /// `biha.trust_refused`.
    pub trust_refused: bool,
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Node {
    now: Millis,
    started: Millis,
    hard: HardState,
    config: ClusterConfig,
    options: Options,
    role: Role,
    server: ServerStatus,
    /// Since when a disk of this node accepts no writes.
    disk_sick_since: Option<Millis>,
    probes: handover::watchdog::Probes,
    wal: Wal,
    wal_watch: wal_loss::WalWatch,
    /// The leader of the current term, once a heartbeat of it has arrived.
    known_leader: Option<KnownLeader>,
    vote_promise: Option<VotePromise>,
    stream: stall::StreamWatch,
    /// If the server was promoted without an election: where the WAL of elected leaders ends, if that is certain.
    elected_end: Option<Position>,
    /// The newest leader that has been heard since the start: its term, and the target if it hands over.
    last_leader: Option<(Term, Option<NodeId>)>,
    /// What is known about the WAL of the last leader, unless this node has led since.
    observed: Option<ObservedLeader>,
    /// Until then an operator's acceptance of a loss ends the waits for missing WAL and replication slots.
    loss_accepted_until: Millis,
    /// Before this moment the node neither votes nor stands for election, because of promises that it gave
    /// before it was restarted.
    silent_until: Millis,
    known_terms: KnownTerms,
    peers: BTreeMap<NodeId, Peer>,
    behind: sites::cascade::Behind,
    revisions: revisions::AnnouncedRevisions,
    orders: Orders,
    restarting: bool,
    stopping: bool,
    pending_requests: Vec<PendingRequest>,
    /// An operator has ordered that this node shall lead, while nobody led.
    election_order: Option<ElectionOrder>,
    own_settings: OwnSettings,
    addresses: Addresses,
    /// It was recorded that this node must be rewound, and that the rewind is postponed.
    rewind_put_off: bool,
    repair_check: verification::RepairCheckState,
    doubts: doubts::DoubtRecord,
    replay: replay_lag::Reports,
    jitter: Jitter,
    /// The [`tag`](crate::PeerMemory::tag) of this incarnation.
    tag: u32,
    /// When the hard state must be written at the latest, because what other members have said of their
    /// memory has changed.
    persist_by: Millis,
    /// The rule that was output last.
    commit_rule: Option<CommitRule>,
    outputs: Vec<Output>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Role {
    Follower(Follower),
    Candidate(Box<Candidate>),
    Leader(Box<Leader>),
}

/// The state of a node that leads its term.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Leader {
    term: Term,
    /// The number of the last heartbeat round.
    seq: u64,
    next_heartbeat: Millis,
    /// The last heartbeat rounds that were sent.
    rounds: VecDeque<HeartbeatRound>,
    acks: BTreeMap<NodeId, Ack>,
    /// Until then this leader asks the others for promises. A quorum's answers extend it.
    asks_until: Millis,
    /// When each standby last worked (`commit/standbys.rs`).
    streamed: BTreeMap<NodeId, Millis>,
    /// Since when every standby is expected to stream.
    standbys_expected_since: Millis,
    /// The history of the timeline that this leader has opened; empty until it is promoted.
    history: Vec<HistoryEntry>,
    /// The end of the lease as last written to the commit gate; 0 if the gate is shut.
    gate_open_until: Millis,
    /// The leader has been LEADER_RW in this term.
    was_writable: bool,
    /// When the gate was shut; `None` while it is open.
    gate_shut_since: Option<Millis>,
    /// The walsenders have been ended since the gate was shut.
    walsenders_ended: bool,
    handover: Handover,
    ongoing_handover: Option<OngoingHandover>,
    /// After a hand-over was cancelled, the leader starts no automatic hand-over before this moment.
    no_handover_before: Millis,
    /// The disk has been healthy at some time in this term.
    disk_was_healthy: bool,
    watch: LeaderWatch,
    change: Option<ConfigChange>,
    admission: Option<Admission>,
    former_count: Option<FormerCount>,
    /// What the other sites must have before they are not behind any more.
    sites_barrier: FlushBarrier,
    /// The user whose command ended a configuration that allowed two leaders, and until when that user waits
    /// for every member to know it.
    single_leader_waiter: Option<(Origin, Millis)>,
    inherited_wal: InheritedWal,
    votes: voting_site::Progress,
    /// The WAL without which this leader was elected.
    discarded_wal: Option<MissingWal>,
    /// Where the former leader has sealed its WAL, if it has.
    predecessors_seal: Option<Position>,
    cause: Cause,
    leader_lost_at: Millis,
    step_started: Millis,
    steps: Vec<Step>,
}

/// A command that is not answered yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingRequest {
    /// When there is something to do for it.
    deadline: Millis,
    what: Pending,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Pending {
    /// It was forwarded, and its user waits for the outcome.
    Forwarded(Forwarded),
    /// This node leads, and a switchover waits for its target.
    Target(AwaitedTarget),
}

/// The state of a node that follows a leader, or waits for one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
struct Follower {
    /// When to stand for election if no leader is heard, and why.
    candidacy: Option<Candidacy>,
    /// A vote that is given as soon as the WAL receiver has stopped.
    pending_vote: Option<(NodeId, crate::VoteRequest)>,
    /// The WAL receiver reports a higher position than a candidate has. That is not exact, so the receiver is
    /// stopped and the position read.
    must_read_position: bool,
    /// The node has already postponed its own candidacy for another candidate since it lost the leader.
    has_deferred: bool,
    /// Until then this node leaves it to a node of the last leader's site to stand for election; 0 if none has asked.
    gives_way_until: Millis,
}

/// What is known about the WAL on this node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Wal {
    /// It has not been read since the start.
    Unknown,
    /// No WAL is being received, and it ends at this position.
    Stopped { position: Position },
    /// WAL is being fetched from a voter that cannot lead, so that this node can be elected.
    Fetching,
    /// WAL is being received from this leader of this term. With `failed` the order to do so failed, and it
    /// is not known whether WAL arrives.
    Receiving { leader: NodeId, term: Term, advanced_at: Millis, last_hint: Option<Position>, failed: bool },
}

/// The leader of the current term, as known from its last heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct KnownLeader {
    id: NodeId,
    incarnation: Incarnation,
    heard_at: Millis,
    heartbeat: Heartbeat,
    /// Set when there is proof that the leader is dead: it has said good-bye, a newer incarnation of it
    /// was heard, or its host has refused a connection and `biha.trust_refused` is on. Its gate is shut for good.
    death: Option<LeaderDeath>,
    /// In service mode: it was recorded that the leader is not heard any more.
    silence_recorded: bool,
}

/// The proof that a leader is dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct LeaderDeath {
    at: Millis,
    /// The leader was stopped properly. Its WAL stream ends with a shutdown checkpoint, which is worth
    /// waiting for.
    clean: bool,
}

/// The promise to a leader neither to vote for another node nor to stand against it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct VotePromise {
    leader: NodeId,
    incarnation: Incarnation,
    until: Millis,
}

impl Node {
    /// A node at the start of its controller. `hard` is the content of the state file. `rewound` is the
    /// result of a rewind or re-clone, if the server was restarted for one. The first outputs make the new
    /// incarnation durable. `seed` is random; if its lower half is 0, delays have no random part.
    pub fn new(
        now: Millis,
        seed: u64,
        mut hard: HardState,
        config: ClusterConfig,
        options: Options,
        rewound: Option<Result<Repaired, RepairFailure>>,
    ) -> (Node, Vec<Output>) {
        let silent_until = if hard.longest_promise > 0 { now + hard.longest_promise } else { now };
        let timeline = hard.timelines.keys().next_back().copied().unwrap_or(0);
        let known_terms = KnownTerms::new(hard.term, timeline);
        let observed = hard.at_stop.take().map(ObservedLeader::restored);
        hard.incarnation.0 += 1;
        let orders = Orders::new(hard.incarnation);
        let mut node = Node {
            now,
            started: now,
            hard,
            config,
            options,
            role: Role::Follower(Follower::default()),
            server: ServerStatus::default(),
            disk_sick_since: None,
            probes: Default::default(),
            wal: Wal::Unknown,
            wal_watch: Default::default(),
            known_leader: None,
            vote_promise: None,
            stream: Default::default(),
            elected_end: None,
            last_leader: None,
            observed,
            loss_accepted_until: 0,
            silent_until,
            known_terms,
            peers: BTreeMap::new(),
            behind: BTreeMap::new(),
            revisions: Default::default(),
            orders,
            restarting: false,
            stopping: false,
            pending_requests: Vec::new(),
            election_order: None,
            own_settings: OwnSettings::default(),
            addresses: Addresses::default(),
            rewind_put_off: false,
            repair_check: verification::RepairCheckState::new(),
            doubts: Default::default(),
            replay: replay_lag::Reports::default(),
            jitter: Jitter::new(seed),
            tag: (seed >> 32) as u32,
            persist_by: Millis::MAX,
            commit_rule: None,
            outputs: Vec::new(),
        };
        node.hard.promotion = None;
        node.forget_nonmembers();
        node.note_terms_left_out();
        node.set_gate(0);
        let failed = node.take_rewind_result(rewound);
        node.persist();
        node.record_event(EventKind::Started, "the controller started", Vec::new());
        if let Some((kind, text)) = failed {
            node.record_event(kind, &text, Vec::new());
        }
        node.schedule_candidacy();
        node.dial();
        node.output_commit_rule();
        let outputs = std::mem::take(&mut node.outputs);
        (node, outputs)
    }

    /// Handles one input and returns what is to be done, in order. `now` must never go back.
    pub fn step(&mut self, now: Millis, input: Input) -> Vec<Output> {
        self.now = self.now.max(now);
        // After its good-bye a node must say nothing more. Another message would renew the promises that the
        // good-bye has released.
        if self.stopping {
            if let Input::Message(envelope) = &input
                && self.awaits_leaders_answer()
            {
                self.on_message_after_goodbye(envelope);
            }
            return std::mem::take(&mut self.outputs);
        }
        self.begin_step();
        match input {
            Input::Tick => {}
            Input::Message(envelope) => self.on_message(envelope),
            Input::Connected(peer) => self.on_connected(peer),
            Input::Unreached(peer) => self.on_unreached(peer),
            Input::Found(peer, host, port) => self.on_found(peer, &(host, port)),
            Input::Disconnected(peer, how) => self.on_disconnected(peer, how),
            Input::Server(status) => self.on_server(status),
            Input::Probe { report, last_commit_at } => self.on_probe(report, last_commit_at),
            Input::Replay(report) => self.replay.own = Some(report),
            Input::RepairCheck(check) => self.on_repair_check(check),
            Input::Doubts(change) => self.change_doubts(&change),
            Input::Done(id, result) => self.on_done(id, result),
            Input::Command(request, command) => {
                self.on_command(Origin::User(self.hard.node, request), command)
            }
            Input::OwnSettings(settings) => self.own_settings.note(settings),
            Input::OwnAddress(address) => self.on_own_address(address),
            Input::Stop(goodbye) => self.on_stop(goodbye),
        }
        if !self.stopping {
            self.tick();
            self.drive();
            self.output_commit_rule();
        }
        self.check_invariants();
        std::mem::take(&mut self.outputs)
    }

    fn on_message(&mut self, envelope: Envelope) {
        let memory = envelope.memory();
        let Envelope { cluster, from, to, incarnation, term, message, .. } = envelope;
        if cluster != self.hard.cluster || to != self.hard.node || from == self.hard.node {
            return;
        }
        // Only the memories of members are compared: a removed node that is added again begins with a new
        // memory.
        let member = self.config.members.contains_key(&from);
        if !matches!(message, Message::Goodbye(_)) {
            self.note_end(from, false);
        }
        // A refusal must not be refused in turn, or two nodes would exchange refusals forever.
        if member && !matches!(message, Message::Refused(_)) && !self.check_peer_memory(from, memory) {
            return;
        }
        match message {
            // A node may say so before it is a member, and it does not repeat it.
            Message::Reads(revision) => self.revisions.note(from, incarnation, revision),
            // Those that the others evicted may have elected a leader of their own.
            Message::Heartbeat(_) if self.is_of_removed_member(from, &message) => {
                self.on_nonmember_message(from, &message);
            }
            Message::Heartbeat(heartbeat) => self.on_heartbeat(from, incarnation, term, *heartbeat),
            Message::Config(config) => self.on_config(from, *config),
            Message::EvictionAck(_) => self.take_back(from),
            // A node that is not in the newest configuration must not influence terms or votes.
            _ if !member => self.on_nonmember_message(from, &message),
            Message::Hello(hello) => self.on_hello(from, term, &hello),
            Message::HeartbeatAck(ack) => self.on_heartbeat_ack(from, term, &ack),
            Message::PreVote(request) => self.on_pre_vote(from, &request),
            Message::PreVoteReply(reply) => self.on_pre_vote_reply(from, term, &reply),
            Message::Vote(request) => self.on_vote(from, request),
            Message::VoteReply(reply) => self.on_vote_reply(from, term, &reply),
            Message::Goodbye(goodbye) => self.on_goodbye(from, goodbye),
            Message::Forward { request, command } => self.on_forward(Origin::User(from, request), command),
            Message::ForwardReply { request, result } => {
                self.on_forward_reply(Origin::User(to, request), result)
            }
            Message::OwnSetting(setting) => {
                self.on_forward(Origin::OwnSetting(from), Command::SetMember(from, setting))
            }
            Message::OwnSettingReply(result) => self.on_forward_reply(Origin::OwnSetting(to), result),
            Message::Address(its) => self.on_announced_address(from, incarnation, its),
            Message::AddressReply(_) => self.on_address_confirmed(),
            Message::ReplayQuery => self.send(from, Message::ReplayReply(self.server.min_recovery_point)),
            Message::ReplayReply(replayed) => self.on_replay_reply(from, replayed),
            Message::Event(record) => self.outputs.push(Output::PeerEvent(record)),
            Message::Refused(known) => self.on_memory_refused(from, known),
            // The controller passes them on.
            Message::LeaderWal(_) | Message::Secrets(_) | Message::Health(_) => {}
        }
    }

    /// Replaces this node's own settings.
    pub fn set_options(&mut self, options: Options) {
        self.options = options;
    }

    /// The durable state of this node.
    pub fn hard(&self) -> &HardState {
        &self.hard
    }

    /// The newest configuration that this node has.
    pub fn config(&self) -> &ClusterConfig {
        &self.config
    }

    /// What must hold after every step. It is checked in every build.
    fn check_invariants(&self) {
        assert!(self.known_terms.highest() >= self.hard.term, "a known term is never below the own");
        if let Role::Leader(leader) = &self.role {
            assert!(leader.term == self.hard.term, "a leader leads its current term only");
            assert!(self.hard.voted_for == Some(self.hard.node), "a leader has voted for itself");
            assert!(self.known_leader.is_none(), "a leader hears no other leader in its term");
        }
        if let Some(known) = &self.known_leader {
            assert!(known.id != self.hard.node, "a node does not follow itself");
        }
    }

    fn tick(&mut self) {
        match &self.role {
            Role::Follower(_) => self.tick_follower(),
            Role::Candidate(_) => self.tick_candidate(),
            Role::Leader(_) => self.tick_leader(),
        }
        // After [`Node::resign`] nothing is written any more: the good-bye must go out even if the disk
        // hangs.
        if self.now >= self.persist_by && !self.stopping {
            self.persist();
        }
        self.shorten_former_promise();
        self.remember_stopped_leader();
        self.tick_repair_check();
        self.tick_cascades();
        self.tick_stall();
        self.end_reclone_limit();
        self.tick_election_order();
        self.tick_requests();
        self.tick_own_settings();
        // Only now, so that the messages before still reach a member that was removed.
        self.tick_addresses();
    }

    /// When [`Input::Tick`] must come at the latest.
    pub fn next_deadline(&self) -> Millis {
        let role = match &self.role {
            Role::Follower(f) => f.candidacy.map_or(Millis::MAX, |candidacy| candidacy.at),
            Role::Candidate(c) => c.deadline(),
            Role::Leader(l) => l.deadline(),
        };
        let requests =
            self.pending_requests.iter().map(|request| request.deadline).min().unwrap_or(Millis::MAX);
        let requests = requests.min(self.election_order.as_ref().map_or(Millis::MAX, |order| order.deadline));
        let order = self.orders.pause_end(self.now).unwrap_or(Millis::MAX);
        let settings = self.own_settings.deadline(self.now);
        role.min(requests)
            .min(order)
            .min(settings)
            .min(self.addresses_deadline())
            .min(self.persist_by)
            .min(self.sync_deadline())
            .max(self.now + 1)
    }

    fn on_server(&mut self, mut status: ServerStatus) {
        status.position_hint =
            status.position_hint.map(|hint| self.with_received_timeline(hint, status.requested_timeline));
        let starts_streaming = status.streaming && !self.server.streaming;
        let disk_health_changed = status.disk_sick != self.server.disk_sick;
        let before = std::mem::replace(&mut self.server, status);
        self.note_stream_progress(&before);
        self.advance_wal_marks();
        self.known_terms.note_timeline(status.archived_timeline);
        let now = self.now;
        if disk_health_changed {
            self.on_disk_health_change(status.disk_sick);
        }
        if status.in_production && !matches!(self.role, Role::Leader(_)) {
            self.record_unelected_promotion();
        }
        if let Wal::Receiving { last_hint, advanced_at, .. } = &mut self.wal
            && *last_hint != status.position_hint
        {
            *last_hint = status.position_hint;
            *advanced_at = now;
            self.note_wal_arrival();
        }
        if starts_streaming {
            // The leader learns at once that this node streams, and not only with the answer to its next
            // heartbeat.
            self.acknowledge_again();
        }
    }

    /// A disk of this node has become sick or healthy again.
    fn on_disk_health_change(&mut self, sick: bool) {
        self.disk_sick_since = sick.then_some(self.now);
        match &mut self.role {
            Role::Leader(leader) => leader.disk_was_healthy |= !sick,
            // The delay before a candidacy depends on the health of the disk.
            Role::Follower(follower) if follower.candidacy.is_some() => self.schedule_candidacy(),
            Role::Follower(_) | Role::Candidate(_) => {}
        }
    }

    /// Ends the leadership by ending this process, because nothing else can end it.
    fn resign(&mut self, why: &str, goodbye: Goodbye) {
        self.record_event(EventKind::Demoted, why, Vec::new());
        self.on_stop(goodbye);
    }

    /// Has this node resigned? Its process must end then.
    pub fn has_resigned(&self) -> bool {
        self.stopping
    }

    /// The server is being stopped. Shuts the gate for good and says good-bye to all members, before anything
    /// else is done.
    fn on_stop(&mut self, goodbye: Goodbye) {
        self.stopping = true;
        self.set_gate(0);
        if goodbye == Goodbye::CleanStop {
            self.send_last_heartbeats();
        }
        for peer in self.other_members() {
            self.send(peer, Message::Goodbye(goodbye));
        }
        if goodbye == Goodbye::CleanStop {
            self.remember_leader_wal();
        }
    }

    /// Takes note of a term. A higher one than the own ends the role that this node had.
    fn observe_term(&mut self, term: Term) {
        self.known_terms.note_term(term);
        if term <= self.hard.term {
            return;
        }
        if matches!(self.role, Role::Leader(_)) {
            self.set_gate(0);
            self.record_event(EventKind::Demoted, "a higher term was seen", Vec::new());
        }
        self.hard.term = term;
        self.hard.voted_for = None;
        self.known_leader = None;
        self.persist();
        match &self.role {
            // The vote that waits for the WAL receiver to stop may be for this very term, so it is kept.
            Role::Follower(f) if f.pending_vote.as_ref().is_some_and(|(_, r)| r.term >= term) => {}
            _ => self.become_follower(),
        }
    }

    fn become_follower(&mut self) {
        if let Role::Leader(leader) = &self.role
            && leader.is_open()
        {
            self.set_gate(0);
        }
        self.abandon_requests();
        self.role = Role::Follower(Follower::default());
        self.schedule_candidacy();
    }

    fn enter_node_error(&mut self, kind: NodeErrorKind, text: String) {
        let (position, leader) = (self.position(), self.known_leader.as_ref().map(|known| known.id));
        if self.hard.record_error(NodeError { kind, text: text.clone(), position, leader }) {
            self.record_event(EventKind::NodeError, &text, Vec::new());
            self.persist();
        }
    }

    fn set_gate(&mut self, until: Millis) {
        if until > 0 {
            self.output_commit_rule();
        }
        self.outputs.push(Output::Gate(until));
    }

    fn own_member(&self) -> Option<&crate::Member> {
        self.config.members.get(&self.hard.node)
    }

    fn record_event(&mut self, kind: EventKind, cause: &str, steps: Vec<Step>) {
        let leader = match &self.role {
            Role::Leader(_) => Some(self.hard.node),
            _ => self.known_leader.as_ref().map(|known| known.id),
        };
        self.outputs.push(Output::Event(Event {
            kind,
            term: self.hard.term,
            leader,
            position: self.position(),
            cause: cause.to_owned(),
            steps,
        }));
    }

    /// All members but this one.
    fn other_members(&self) -> Vec<NodeId> {
        self.config.members.keys().copied().filter(|id| *id != self.hard.node).collect()
    }

    fn persist(&mut self) {
        self.persist_by = Millis::MAX;
        self.outputs.push(Output::Persist(Box::new(self.hard.clone())));
    }

    /// Where this node's WAL ends. This is exact only while no WAL is being received.
    fn position(&self) -> Option<Position> {
        match self.wal {
            Wal::Stopped { position } if !self.server.in_production => Some(position),
            _ => self.server.position_hint,
        }
    }

    fn send(&mut self, to: NodeId, message: Message) {
        let envelope = self.envelope(to, message);
        self.outputs.push(Output::Send(Box::new(envelope)));
    }

    fn election_timeout(&self) -> Millis {
        self.config.settings.election_timeout()
    }

    /// Does this node store WAL? All members but referees do.
    fn stores_wal(&self) -> bool {
        self.own_member().is_none_or(|m| m.mode != Mode::Referee)
    }
}

/// So many timelines are remembered. No node needs the older ones.
const MAX_TIMELINES: usize = 64;

fn prune_timelines<V>(map: &mut BTreeMap<Timeline, V>) {
    while map.len() > MAX_TIMELINES {
        map.pop_first();
    }
}

fn invalid(text: impl Into<String>, hint: impl Into<String>) -> CommandError {
    CommandError::Invalid { text: text.into(), hint: hint.into() }
}
