//! The messages between nodes. The names of the fields and variants are part of the format ([`crate::wire`]).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::command::{Command, CommandResult, MemberSetting, RequestId};
use crate::config::{ClusterConfig, ConfigVersion, Member};
use crate::event::EventRecord;
use crate::hardstate::PeerMemory;
use crate::leader_wal::LeaderWal;
use crate::wal::history::HistoryEntry;
use crate::{
    ClusterId, Incarnation, KnownWal, Lsn, Millis, NodeId, Position, ProbeReport, ProbeSummary,
    ReplayOutlook, ReplayReport, ReplicatedWal, Term, Timeline,
};

/// A message with its addresses and the memory of its sender.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Envelope {
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The incarnation of the sender.
    pub incarnation: Incarnation,
    /// A random number for each incarnation.
    pub tag: u32,
    /// The sender's current term.
    pub term: Term,
    /// The sender's vote in that term.
    pub voted_for: Option<NodeId>,
    /// The message itself.
    pub message: Message,
}

impl Envelope {
    /// What the envelope says about its sender's memory.
    pub fn memory(&self) -> PeerMemory {
        PeerMemory {
            incarnation: self.incarnation,
            tag: self.tag,
            term: self.term,
            voted_for: self.voted_for,
        }
    }
}

/// The kinds of messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Message {
    /// The first message on every new connection, from both sides.
    Hello(Hello),
    /// From the leader to all members, once in a period.
    Heartbeat(Box<Heartbeat>),
    /// Answer to a heartbeat.
    HeartbeatAck(HeartbeatAck),
    /// Asks whether the receiver would vote for the sender. It raises no term (Ongaro 2014, §9.6).
    PreVote(VoteRequest),
    /// The answer to a pre-vote.
    PreVoteReply(VoteReply),
    /// Asks for a vote.
    Vote(VoteRequest),
    /// The answer to a vote request.
    VoteReply(VoteReply),
    /// The last message of a controller.
    Goodbye(Goodbye),
    /// A configuration that is newer than the receiver's.
    Config(#[serde(with = "crate::formats::as_stored")] Box<ClusterConfig>),
    /// A user's command, from the node where it was given to the leader.
    Forward {
        /// Number of the request at the sender.
        request: RequestId,
        /// The command.
        command: Command,
    },
    /// The leader's answer to [`Message::Forward`].
    ForwardReply {
        /// Number of the request at the receiver.
        request: RequestId,
        /// The result of the command.
        result: CommandResult,
    },
    /// An event that was recorded at the sender.
    Event(Box<EventRecord>),
    /// The receiver does not remember what it has said before, according to this memory. So its data
    /// directory is not the one that it had.
    Refused(PeerMemory),
    /// From the leader: which WAL is still needed outside the cluster.
    LeaderWal(LeaderWal),
    /// Follows the hello: the sender reads the formats up to this revision.
    Reads(Revision),
    /// The sender's own address and ports. A member may correct its address in this way, whereas a user who adds a node under an ID
    /// that is in use is refused.
    Address(Member),
    /// The answer to [`Message::Address`]. It is sent only after the member was reached at that address.
    AddressReply(CommandResult),
    /// Asks the leader to apply a setting from the sender's own configuration files to the sender.
    OwnSetting(MemberSetting),
    /// The answer to [`Message::OwnSetting`].
    OwnSettingReply(CommandResult),
    /// The sender knows that it was evicted, and no longer takes part in its old cluster. It is to rejoin as this member.
    EvictionAck(Member),
    /// The leader asks the target of a switchover how far it has replayed.
    ReplayQuery,
    /// The answer to [`Message::ReplayQuery`].
    ReplayReply(Lsn),
    /// The sender's copy of the cluster's secrets. The core ignores it.
    Secrets(Confidential),
    /// The sender's problems, and its copy of what all nodes remember of incidents. The core ignores it.
    Health(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// Bytes that must not appear in a log.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Confidential(#[serde(with = "serde_bytes")] pub Vec<u8>);

impl std::fmt::Debug for Confidential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Confidential").finish_non_exhaustive()
    }
}

/// Which messages a node understands. A release that adds a message or a rule takes the next number.
pub type Revision = u16;

/// The first message on a connection. A hello from a newer incarnation of the leader proves that the older
/// one is dead and its gate shut.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hello {
    /// Version of the sender's configuration.
    pub config: ConfigVersion,
    /// The sender's state.
    pub state: NodeState,
}

/// The states that users see in `biha.status_v`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NodeState {
    /// The controller has started, and the server's state is not known yet.
    PreStartup,
    /// The server replays its own WAL. Its position is not known yet.
    Startup,
    /// No leader has been heard since the start.
    Forming,
    /// A leader was heard, and the node finds out whether it can follow, or is being rewound.
    FollowerOffered,
    /// The node receives WAL from the leader.
    Follower,
    /// The node asks for votes.
    Candidate,
    /// The node is elected, but does not accept writes.
    LeaderRo,
    /// The node is elected and accepts writes.
    LeaderRw,
    /// The node only votes.
    Referee,
    /// The node takes no part until an operator or a rewind has solved the error.
    NodeError,
    /// The node was not heard.
    Unknown,
}

impl NodeState {
    /// The name users see.
    pub fn name(self) -> &'static str {
        match self {
            NodeState::PreStartup => "PRESTARTUP",
            NodeState::Startup => "STARTUP",
            NodeState::Forming => "CSTATE_FORMING",
            NodeState::FollowerOffered => "FOLLOWER_OFFERED",
            NodeState::Follower => "FOLLOWER",
            NodeState::Candidate => "CANDIDATE",
            NodeState::LeaderRo => "LEADER_RO",
            NodeState::LeaderRw => "LEADER_RW",
            NodeState::Referee => "REFEREE",
            NodeState::NodeError => "NODE_ERROR",
            NodeState::Unknown => "UNKNOWN",
        }
    }

    /// Is this one of the two leader states?
    pub fn is_leader(self) -> bool {
        matches!(self, NodeState::LeaderRo | NodeState::LeaderRw)
    }
}

/// The state of a hand-over. Its number rises when a hand-over begins and when it is cancelled. A voter
/// releases the target from its promise only in the hand-over whose number it has last heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Handover {
    /// Counts how often a hand-over was begun or cancelled in this term.
    pub number: u32,
    /// The node that shall lead next; `None` while there is no hand-over. A leader that is shut down may name itself.
    pub target: Option<NodeId>,
}

/// The leader's view of one member. It is sent to all, so that every node can show it and knows the ranking
/// of candidates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerView {
    /// The member's number.
    pub id: NodeId,
    /// The state that it last reported.
    pub state: NodeState,
    /// It was heard within the election timeout.
    pub online: bool,
    /// How long ago it was heard, in ms.
    pub since_heard: Millis,
    /// The end of its WAL, as it last reported it.
    pub position: Option<Position>,
}

/// From the leader to all members, once in a period.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Number of the heartbeat within the leader's term and incarnation.
    pub seq: u64,
    /// For so many ms after it has received this, the receiver neither votes for another node nor stands for
    /// election.
    pub promise: Millis,
    /// The state of a hand-over.
    pub handover: Handover,
    /// Version of the leader's configuration.
    pub config: ConfigVersion,
    /// LEADER_RO or LEADER_RW.
    pub state: NodeState,
    /// The leader's timeline history, oldest first; empty until it has promoted.
    pub history: Vec<HistoryEntry>,
    /// The leaders that were elected to open the timelines of that history, oldest first, as far as the
    /// sender knows them.
    pub timeline_leaders: Vec<(Timeline, NodeId)>,
    /// Can a node be rewound with the leader as its source now?
    pub rewind_ready: bool,
    /// Start of the oldest WAL that the leader has; 0 if not known.
    pub oldest_wal: Lsn,
    /// End of the leader's WAL.
    pub position: Option<Position>,
    /// The leader's view of the members.
    pub peers: Vec<PeerView>,
    /// The results of the members' probes.
    pub probes: ProbeSummary,
    /// The leader has sealed its WAL at this position, so no shutdown checkpoint will follow.
    pub sealed_at: Option<Position>,
    /// The members whose data is not trusted, which may include the leader.
    pub unverified: BTreeSet<NodeId>,
    /// The replay of the followers that could lead next.
    pub replay: ReplayOutlook,
    /// The WAL that every later leader must have.
    pub replicated: Option<ReplicatedWal>,
}

/// The answer to a heartbeat. It also reports the sender's state.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HeartbeatAck {
    /// The number of the heartbeat.
    pub seq: u64,
    /// The incarnation of the leader that sent the heartbeat.
    pub leader_incarnation: Incarnation,
    /// The hand-over number in the heartbeat.
    pub handover: u32,
    /// Version of the newest configuration on the sender's disk.
    pub config: ConfigVersion,
    /// The sender's state.
    pub state: NodeState,
    /// The end of the sender's WAL, which is not exact while it receives.
    pub position: Option<Position>,
    /// The sender streams from this leader and its disks accept writes, so it could take over.
    pub streaming: bool,
    /// Consumers of the leader's replication slots could not continue at the sender.
    pub lacks_slots: bool,
    /// The result of the sender's probe; `None` if it has no probe.
    pub probe: Option<ProbeReport>,
    /// The sender's replay; `None` from a referee.
    pub replay: Option<ReplayReport>,
    /// The sender's data is not trusted.
    pub is_unverified: bool,
}

/// A request for a vote or a pre-vote.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The term in which the candidate wants to be elected.
    pub term: Term,
    /// The candidate's position.
    pub position: Position,
    /// Version of the candidate's configuration.
    pub config: ConfigVersion,
    /// Number of the hand-over in which the candidate is the target, if that is why it stands.
    pub handover: Option<u32>,
    /// An operator has accepted that the election does without missing WAL.
    pub accepts_loss: bool,
    /// The candidate's data is not trusted, or its replay is slow, so it would leave the election to a better node.
    pub is_last_resort: bool,
}

/// The answer to a [`VoteRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct VoteReply {
    /// The term of the request.
    pub term: Term,
    /// The reason for a refusal; `None` if the voter agrees.
    pub refusal: Option<Refusal>,
    /// The voter's position, if it stores WAL and knows where it ends.
    pub position: Option<Position>,
    /// The highest term or timeline number that the voter knows.
    pub highest_term: Term,
    /// Term of the last leader that the voter has heard since it started. It is left out after a hand-over to
    /// another node than the candidate.
    pub last_leader_term: Option<Term>,
    /// What the voter knows about the WAL of the last leader.
    pub known_wal: Option<KnownWal>,
    /// The WAL that the next leader must have, as far as the voter knows.
    pub replicated: Option<ReplicatedWal>,
    /// The voter's server was promoted without an election, so the voter does not stand. `position` is where it left the WAL of
    /// elected leaders.
    pub is_promoted: bool,
    /// The candidate is a last resort, and the voter stands for election in its place.
    pub stands_instead: bool,
    /// The voter's data is not trusted.
    pub is_unverified: bool,
}

/// Why a vote was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Refusal {
    /// The voter still hears a leader. The candidate may ask again after so many ms.
    LeaderAlive(Millis),
    /// The voter was restarted, and keeps the promises that it gave before for so many ms.
    Silent(Millis),
    /// The voter has more WAL than the candidate.
    PositionBehind,
    /// The voter has a newer configuration, which it sends in a message of its own.
    ConfigOlder,
    /// The voter has voted for another node in this term.
    AlreadyVoted,
    /// The voter knows a term or timeline number that is not lower than the requested one.
    TermTooLow,
    /// The voter's server is out of recovery. It must become a standby first.
    InProduction,
    /// The voter does not know its own position yet, must be rewound, or is in NODE_ERROR. Or, for a pre-vote, its agent hangs.
    NotReady,
    /// The candidate may not become leader according to the voter's configuration.
    NotElectable,
    /// The voter is the target of a hand-over, or a candidate that comes first in the ranking. This is an answer to pre-votes only,
    /// and for a limited time.
    Outranked,
}

/// Why a controller says good-bye. In each case its commit gate is shut for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Goodbye {
    /// The postmaster is dead. Followers may lack the last WAL.
    PostmasterDied,
    /// The server is being stopped or restarted properly. Its WAL stream will end with a shutdown checkpoint, or at
    /// [`Heartbeat::sealed_at`].
    CleanStop,
    /// The controller gives up because of an error.
    Fault,
}
