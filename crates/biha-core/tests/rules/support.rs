//! Samples of everything that is written to disk or sent, and the golden files with which they are compared.

use std::collections::BTreeMap;
use std::path::PathBuf;

use biha_core::*;

/// Compares `bytes` with `tests/data/<name>.hex`. UPDATE=1 writes the file instead. Once a format is
/// released, that is allowed only for the golden file of a new version.
pub fn golden(name: &str, bytes: &[u8]) {
    let path = golden_path(name);
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, to_hex(bytes)).unwrap();
    }
    assert_eq!(to_hex(&read_golden(name)), to_hex(bytes), "{name}: the format has changed");
}

/// The bytes of a golden file.
pub fn read_golden(name: &str) -> Vec<u8> {
    let path = golden_path(name);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
    digits.chunks(2).map(|two| u8::from_str_radix(std::str::from_utf8(two).unwrap(), 16).unwrap()).collect()
}

fn golden_path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("data").join(format!("{name}.hex"))
}

fn to_hex(bytes: &[u8]) -> String {
    let line = |row: &[u8]| row.iter().map(|b| format!("{b:02x}")).collect::<Vec<_>>().join(" ") + "\n";
    bytes.chunks(16).map(line).collect()
}

/// Numbers to fill samples with, repeated as needed.
pub struct Numbers(pub Vec<u64>, pub usize);

impl Numbers {
    pub fn counting() -> Self {
        Numbers((1..=97).collect(), 0)
    }

    fn n(&mut self) -> u64 {
        self.1 += 1;
        self.0[(self.1 - 1) % self.0.len()]
    }

    fn small(&mut self) -> u32 {
        self.n() as u32
    }

    fn position(&mut self) -> Position {
        Position { timeline: self.small(), lsn: Lsn(self.n()) }
    }

    fn version(&mut self) -> ConfigVersion {
        let (term, counter, leader) = (Term(self.small()), self.n(), NodeId(self.small()));
        ConfigVersion { epoch: (counter >> 32) as u32, term, seq: counter as u32, leader }
    }

    fn maybe<T>(&mut self, value: T) -> Option<T> {
        (!self.n().is_multiple_of(5)).then_some(value)
    }

    fn member(&mut self) -> Member {
        Member {
            host: format!("node{}.example", self.n()),
            port: self.n() as u16,
            biha_port: self.n() as u16,
            mode: [Mode::Regular, Mode::Referee, Mode::RefereeWithWal][self.n() as usize % 3],
            can_be_leader: self.n().is_multiple_of(2),
            can_vote: self.n().is_multiple_of(2),
            priority: self.n() as i32,
            joining: self.n().is_multiple_of(2),
            site: String::new(),
        }
    }

    fn record(&mut self) -> EventRecord {
        let position = self.position();
        EventRecord {
            node: NodeId(self.small()),
            incarnation: Incarnation(self.n()),
            seq: self.small(),
            at: self.n() as i64,
            event: Event {
                kind: EventKind::Failover,
                term: Term(self.small()),
                leader: self.maybe(NodeId(2)),
                position: self.maybe(position),
                cause: format!("cause {}", self.n()),
                steps: vec![Step { name: "vote".to_owned(), ms: self.n() }],
            },
        }
    }

    pub fn request(&mut self) -> VoteRequest {
        VoteRequest {
            term: Term(self.small()),
            position: self.position(),
            config: self.version(),
            handover: self.maybe(4),
            accepts_loss: false,
            is_last_resort: false,
        }
    }

    pub fn reply(&mut self) -> VoteReply {
        let position = self.position();
        VoteReply {
            term: Term(self.small()),
            refusal: self.maybe(Refusal::LeaderAlive(1500)),
            position: self.maybe(position),
            highest_term: Term(self.small()),
            last_leader_term: self.maybe(Term(7)),
            known_wal: None,
            is_promoted: false,
            is_unverified: false,
            stands_instead: false,
            replicated: None,
        }
    }

    pub fn heartbeat(&mut self) -> Heartbeat {
        let position = self.position();
        Heartbeat {
            seq: self.n(),
            promise: self.n(),
            handover: Handover { number: self.small(), target: self.maybe(NodeId(3)) },
            config: self.version(),
            state: NodeState::LeaderRw,
            history: (0..2).map(|_| HistoryEntry { timeline: self.small(), fork: Lsn(self.n()) }).collect(),
            timeline_leaders: vec![(2, NodeId(1)), (7, NodeId(3))],
            rewind_ready: self.n().is_multiple_of(2),
            oldest_wal: Lsn(self.n()),
            position: Some(position),
            probes: ProbeSummary::default(),
            sealed_at: None,
            unverified: Default::default(),
            replay: Default::default(),
            replicated: None,
            peers: vec![PeerView {
                id: NodeId(self.small()),
                state: NodeState::Follower,
                online: true,
                since_heard: self.n(),
                position: self.maybe(position),
            }],
        }
    }

    pub fn ack(&mut self) -> HeartbeatAck {
        let position = self.position();
        HeartbeatAck {
            seq: self.n(),
            leader_incarnation: Incarnation(self.n()),
            handover: self.small(),
            config: self.version(),
            state: NodeState::Follower,
            position: self.maybe(position),
            streaming: self.n().is_multiple_of(2),
            lacks_slots: false,
            is_unverified: false,
            probe: None,
            replay: None,
        }
    }

    pub fn config(&mut self) -> ClusterConfig {
        ClusterConfig {
            version: self.version(),
            members: (1..=3).map(|id| (NodeId(id), self.member())).collect(),
            settings: Settings { nquorum: self.maybe(2), ..Settings::default() },
            stale_quorums: self.n().is_multiple_of(2),
            given_up: BTreeMap::new(),
        }
    }

    /// The same with service mode, for which version 1 of the formats has no room.
    pub fn config_in_service_mode(&mut self) -> ClusterConfig {
        let mut config = self.config();
        config.settings.service_mode = true;
        config
    }

    /// The same with sites, for which only version 3 has room.
    pub fn config_with_sites(&mut self) -> ClusterConfig {
        let mut config = self.config_in_service_mode();
        for (id, site) in [(1, "north"), (3, "south-2")] {
            if let Some(member) = config.members.get_mut(&NodeId(id)) {
                member.site = site.to_owned();
            }
        }
        config.settings.voting_site = "south-2".to_owned();
        (config.settings.sync_sites, config.settings.sync_sites_now) = (2, 1);
        config.settings.sync_sites_behind = true;
        config.given_up.insert(NodeId(4), Member { site: "east".to_owned(), ..self.member() });
        config
    }

    /// The same with a level of durability and a setting of a later release, for which only version 4 has room.
    pub fn config_with_numbered_fields(&mut self) -> ClusterConfig {
        let mut config = self.config_with_sites();
        config.settings.durability = Durability { level: Level::Site, standbys_overridden: true };
        config.settings.unknown.insert(60_000, vec![1, 2, 3]);
        config
    }

    pub fn state(&mut self) -> HardState {
        let position = self.position();
        let entry = TimelineEntry { term: Term(self.small()), leader: NodeId(2), fork: Lsn(self.n()) };
        HardState {
            incarnation: Incarnation(self.n()),
            term: Term(self.small()),
            voted_for: self.maybe(NodeId(2)),
            longest_promise: self.n(),
            timelines: BTreeMap::from([(self.small(), entry)]),
            lower_bound: self.maybe(position),
            error: Some(NodeError {
                kind: NodeErrorKind::Diverged,
                text: "WAL has parted".to_owned(),
                position: self.maybe(position),
                leader: self.maybe(NodeId(1)),
            }),
            rewind: RewindState::Requested(Term(7)),
            promotion: Some(PromotionIntent { timeline: 7, first_placeholder: 3 }),
            peer_memories: BTreeMap::from([(NodeId(3), self.met())]),
            ..HardState::new(ClusterId(self.n()), self.n(), NodeId(self.small()))
        }
    }

    fn met(&mut self) -> PeerMemory {
        PeerMemory {
            incarnation: Incarnation(self.n()),
            tag: self.small(),
            term: Term(self.small()),
            voted_for: self.maybe(NodeId(1)),
        }
    }

    /// The messages by the version of the frames that brought them.
    pub const MESSAGES: [fn(&mut Numbers) -> Vec<Message>; 4] = [
        Numbers::messages,
        Numbers::messages_of_version_2,
        Numbers::messages_of_version_3,
        Numbers::messages_of_version_4,
    ];

    /// One message of each kind.
    pub fn messages(&mut self) -> Vec<Message> {
        vec![
            Message::Hello(Hello { config: self.version(), state: NodeState::Startup }),
            Message::Heartbeat(Box::new(self.heartbeat())),
            Message::HeartbeatAck(self.ack()),
            Message::PreVote(self.request()),
            Message::PreVoteReply(self.reply()),
            Message::Vote(self.request()),
            Message::VoteReply(self.reply()),
            Message::Goodbye(Goodbye::CleanStop),
            Message::Config(Box::new(self.config())),
            Message::Forward { request: self.n(), command: Command::AddNode(NodeId(4), self.member()) },
            Message::ForwardReply {
                request: self.n(),
                result: Err(CommandError::Invalid { text: "no".to_owned(), hint: "do".to_owned() }),
            },
            Message::Event(Box::new(self.record())),
            Message::Refused(self.met()),
        ]
    }

    /// The messages of version 2.
    pub fn messages_of_version_2(&mut self) -> Vec<Message> {
        let command = Command::Set(vec![Setting::ServiceMode(true)]);
        vec![
            Message::Config(Box::new(self.config_in_service_mode())),
            Message::Forward { request: self.n(), command },
        ]
    }

    /// The messages of version 3.
    pub fn messages_of_version_3(&mut self) -> Vec<Message> {
        let slot = KeptSlot { name: "barman".to_owned(), restart_lsn: Lsn(self.n()) };
        let archived = Some((self.small(), self.n()));
        let logical = LogicalSlots {
            slots: vec![LogicalSlot {
                name: "subscriber".to_owned(),
                database: self.small(),
                plugin: "pgoutput".to_owned(),
                two_phase: true,
                two_phase_at: Lsn(self.n()),
                restart_lsn: Lsn(self.n()),
                catalog_xmin: self.small(),
                confirmed_flush: Lsn(self.n()),
                has_state: true,
                failover: None,
            }],
            states: vec![DecodingState { lsn: Lsn(self.n()), content: vec![1, 2, 3] }],
            rewritten: Lsn(self.n()),
            rows_kept: vec![(NodeId(self.small()), self.small())],
        };
        let command = Command::SetMember(NodeId(2), MemberSetting::Site("north".to_owned()));
        vec![
            Message::LeaderWal(LeaderWal { archived, slots: vec![slot], logical, page: None }),
            Message::Config(Box::new(self.config_with_sites())),
            Message::Forward { request: self.n(), command },
        ]
    }

    /// The messages of version 4, and the announcements.
    pub fn messages_of_version_4(&mut self) -> Vec<Message> {
        let (leader, term, end) = (NodeId(2), Term(self.small()), Some(self.position()));
        let known_wal = Some(KnownWal { leader, term, seq: self.n(), end, fate: LeaderFate::Stopped });
        let (reached, unreachable) = ([NodeId(1)].into(), [NodeId(3)].into());
        let report = ProbeReport { passes: true, failure: Some(ProbeFailure::Wal), reached, unreachable };
        let probes = ProbeSummary {
            failures: (1..).map(NodeId).zip(ProbeFailure::ALL).collect(),
            replaced_leaders: 2,
        };
        let mut messages = vec![
            Message::PreVote(VoteRequest { accepts_loss: true, ..self.request() }),
            Message::PreVoteReply(VoteReply { known_wal, ..self.reply() }),
            Message::HeartbeatAck(HeartbeatAck { lacks_slots: true, probe: Some(report), ..self.ack() }),
            Message::Config(Box::new(self.config_with_numbered_fields())),
            Message::Forward {
                request: self.n(),
                command: Command::Set(vec![Setting::Durability(Level::Node, WhenUnavailable::Continue)]),
            },
        ];
        messages.extend([3, 4].map(Message::Reads));
        // These draw their numbers from a copy, so that the golden files of the messages before them stay as they are.
        let mut copy = Numbers(self.0.clone(), self.1);
        messages.push(Message::VoteReply(VoteReply { is_promoted: true, ..copy.reply() }));
        messages.push(Message::Heartbeat(Box::new(Heartbeat { probes, ..copy.heartbeat() })));
        messages
    }

    pub fn envelope(&mut self, message: Message) -> Envelope {
        Envelope {
            cluster: ClusterId(self.n()),
            from: NodeId(self.small()),
            to: NodeId(self.small()),
            incarnation: Incarnation(self.n()),
            tag: self.small(),
            term: Term(self.small()),
            voted_for: self.maybe(NodeId(3)),
            message,
        }
    }
}

/// The kind of a message, which is the name of its golden file. There is no wildcard, so that no new kind can
/// be forgotten.
pub fn kind(message: &Message) -> &'static str {
    match message {
        Message::Hello(_) => "hello",
        Message::Heartbeat(_) => "heartbeat",
        Message::HeartbeatAck(_) => "heartbeat_ack",
        Message::PreVote(_) => "pre_vote",
        Message::PreVoteReply(_) => "pre_vote_reply",
        Message::Vote(_) => "vote",
        Message::VoteReply(_) => "vote_reply",
        Message::Goodbye(_) => "goodbye",
        Message::Config(_) => "config",
        Message::Forward { .. } => "forward",
        Message::ForwardReply { .. } => "forward_reply",
        Message::Event(_) => "event",
        Message::Refused(_) => "refused",
        Message::LeaderWal(_) => "leader_wal",
        Message::Reads(3) => "reads_3",
        Message::Reads(_) => "reads",
        Message::Address(_) => "address",
        Message::AddressReply(_) => "address_reply",
        Message::OwnSetting(_) => "own_setting",
        Message::OwnSettingReply(_) => "own_setting_reply",
        Message::EvictionAck(_) => "eviction_ack",
        Message::Secrets(_) => "secrets",
        Message::Health(_) => "health",
        Message::ReplayQuery => "replay_query",
        Message::ReplayReply(_) => "replay_reply",
    }
}
