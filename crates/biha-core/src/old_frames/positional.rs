//! Versions 1 to 3 of the frames, in which a field is known only by its position.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::frozen::{HeartbeatAckV1, HeartbeatV1, LeaderWalV3, VoteReplyV1, VoteRequestV1};
use crate::formats::{AddedV2, AddedV3, ConfigV1, MemberV1};
use crate::{
    ClusterId, Command, CommandError, CommandResult, Envelope, EventRecord, Goodbye, Heartbeat, HeartbeatAck,
    Hello, Incarnation, MemberSetting, Message, NodeId, PeerMemory, RequestId, Revision, Setting, Term,
    VoteReply, VoteRequest,
};

// Version 1 has no variants for the messages that came later. They travel as forwarded commands and replies with these reserved request
// numbers, which no user's request reaches: those count from 1.

/// [`Message::Address`] and its reply.
const ADDRESS: RequestId = RequestId::MAX;
/// [`Message::OwnSetting`] and its reply.
const OWN_SETTING: RequestId = RequestId::MAX - 1;
/// [`Message::Reads`] for revision 3.
const READS_3: RequestId = RequestId::MAX - 2;
/// [`Message::EvictionAck`].
const EVICTION_ACK: RequestId = RequestId::MAX - 3;
/// [`Message::Reads`] for a later revision has this number plus the revision.
const READS_LATER: RequestId = 1 << 62;

/// The number of [`Message::ReplayQuery`] to this node, and of its reply.
fn replay_query(target: NodeId) -> RequestId {
    (1 << 63) + u64::from(target.0)
}

fn is_positional(setting: &Setting) -> bool {
    !matches!(
        setting,
        Setting::Durability(..) | Setting::Encryption(_) | Setting::MaxLoss(..) | Setting::MaxReplayLag(_)
    )
}

/// Version 1 of [`Envelope`].
#[derive(Serialize, Deserialize)]
pub(super) struct EnvelopeV1 {
    cluster: ClusterId,
    from: NodeId,
    to: NodeId,
    incarnation: Incarnation,
    tag: u32,
    term: Term,
    voted_for: Option<NodeId>,
    message: MessageV1,
}

impl From<&Envelope> for EnvelopeV1 {
    fn from(envelope: &Envelope) -> Self {
        let Envelope { cluster, from, to, incarnation, tag, term, voted_for, ref message } = *envelope;
        let message = MessageV1::new(message, from, to);
        EnvelopeV1 { cluster, from, to, incarnation, tag, term, voted_for, message }
    }
}

impl From<EnvelopeV1> for Envelope {
    fn from(envelope: EnvelopeV1) -> Self {
        let EnvelopeV1 { cluster, from, to, incarnation, tag, term, voted_for, message } = envelope;
        Envelope {
            cluster,
            from,
            to,
            incarnation,
            tag,
            term,
            voted_for,
            message: message.into_message(from, to),
        }
    }
}

/// Version 2 of [`Envelope`].
#[derive(Serialize, Deserialize)]
pub(super) struct EnvelopeV2 {
    v1: EnvelopeV1,
    /// It belongs to the configuration in the message, if there is one.
    added: AddedV2,
}

impl From<&Envelope> for EnvelopeV2 {
    fn from(envelope: &Envelope) -> Self {
        let added = match &envelope.message {
            Message::Config(config) => config.as_ref().into(),
            _ => AddedV2::default(),
        };
        EnvelopeV2 { v1: envelope.into(), added }
    }
}

impl From<EnvelopeV2> for Envelope {
    fn from(envelope: EnvelopeV2) -> Self {
        let mut made = Envelope::from(envelope.v1);
        if let Message::Config(config) = &mut made.message {
            envelope.added.put_into(config);
        }
        made
    }
}

/// Version 3 of [`Envelope`].
#[derive(Serialize, Deserialize)]
pub(super) struct EnvelopeV3 {
    v2: EnvelopeV2,
    /// It takes the place of the message in `v2`.
    leader_wal: Option<LeaderWalV3>,
    /// It belongs to the configuration in the message, if there is one.
    added: AddedV3,
}

impl From<&Envelope> for EnvelopeV3 {
    fn from(envelope: &Envelope) -> Self {
        let leader_wal = match &envelope.message {
            Message::LeaderWal(wal) => Some(wal.clone().into()),
            _ => None,
        };
        let added = match &envelope.message {
            Message::Config(config) => config.as_ref().into(),
            _ => AddedV3::default(),
        };
        EnvelopeV3 { v2: envelope.into(), leader_wal, added }
    }
}

impl From<EnvelopeV3> for Envelope {
    fn from(envelope: EnvelopeV3) -> Self {
        let mut made = Envelope::from(envelope.v2);
        if let Some(wal) = envelope.leader_wal {
            made.message = Message::LeaderWal(wal.into());
        }
        if let Message::Config(config) = &mut made.message {
            envelope.added.put_into(config);
        }
        made
    }
}

/// Version 1 of [`Message`]. A type that is used here as it is needs a definition in [`super::frozen`] before it may change.
#[derive(Serialize, Deserialize)]
enum MessageV1 {
    Hello(Hello),
    Heartbeat(#[serde(with = "HeartbeatV1")] Heartbeat),
    HeartbeatAck(#[serde(with = "HeartbeatAckV1")] HeartbeatAck),
    PreVote(#[serde(with = "VoteRequestV1")] VoteRequest),
    PreVoteReply(#[serde(with = "VoteReplyV1")] VoteReply),
    Vote(#[serde(with = "VoteRequestV1")] VoteRequest),
    VoteReply(#[serde(with = "VoteReplyV1")] VoteReply),
    Goodbye(Goodbye),
    Config(Box<ConfigV1>),
    Forward { request: RequestId, command: CommandV1 },
    ForwardReply { request: RequestId, result: CommandResult },
    Event(Box<EventRecord>),
    Refused(PeerMemory),
}

impl MessageV1 {
    fn new(message: &Message, from: NodeId, to: NodeId) -> Self {
        match message.clone() {
            Message::Hello(hello) => MessageV1::Hello(hello),
            Message::Heartbeat(heartbeat) => MessageV1::Heartbeat(*heartbeat),
            Message::HeartbeatAck(ack) => MessageV1::HeartbeatAck(ack),
            Message::PreVote(request) => MessageV1::PreVote(request),
            Message::PreVoteReply(reply) => MessageV1::PreVoteReply(reply),
            Message::Vote(request) => MessageV1::Vote(request),
            Message::VoteReply(reply) => MessageV1::VoteReply(reply),
            Message::Goodbye(goodbye) => MessageV1::Goodbye(goodbye),
            Message::Config(config) => MessageV1::Config(Box::new((&*config).into())),
            Message::Forward { request, command } => MessageV1::Forward { request, command: command.into() },
            Message::ForwardReply { request, result } => MessageV1::ForwardReply { request, result },
            Message::Event(record) => MessageV1::Event(record),
            Message::Refused(memory) => MessageV1::Refused(memory),
            // Version 1 cannot represent them. This fills their place in later versions.
            Message::LeaderWal(_) | Message::Secrets(_) | Message::Health(_) => {
                MessageV1::ForwardReply { request: 0, result: Ok(()) }
            }
            Message::Reads(revision) => MessageV1::ForwardReply {
                request: if revision == 3 { READS_3 } else { READS_LATER + u64::from(revision) },
                result: Err(CommandError::Failed(format!(
                    "this node reads version {revision} of the frames"
                ))),
            },
            Message::Address(own) => {
                MessageV1::Forward { request: ADDRESS, command: CommandV1::AddNode(from, (&own).into()) }
            }
            Message::AddressReply(result) => MessageV1::ForwardReply { request: ADDRESS, result },
            Message::OwnSetting(setting) => {
                MessageV1::Forward { request: OWN_SETTING, command: CommandV1::SetMember(from, setting) }
            }
            Message::OwnSettingReply(result) => MessageV1::ForwardReply { request: OWN_SETTING, result },
            Message::EvictionAck(own) => {
                MessageV1::Forward { request: EVICTION_ACK, command: CommandV1::AddNode(from, (&own).into()) }
            }
            Message::ReplayQuery => {
                MessageV1::Forward { request: replay_query(to), command: CommandV1::SetLeader(to) }
            }
            // A reply has no field for a position other than the text of an error.
            Message::ReplayReply(replayed) => MessageV1::ForwardReply {
                request: replay_query(from),
                result: Err(CommandError::Failed(replayed.to_string())),
            },
        }
    }

    fn into_message(self, from: NodeId, to: NodeId) -> Message {
        match self {
            MessageV1::Hello(hello) => Message::Hello(hello),
            MessageV1::Heartbeat(heartbeat) => Message::Heartbeat(Box::new(heartbeat)),
            MessageV1::HeartbeatAck(ack) => Message::HeartbeatAck(ack),
            MessageV1::PreVote(request) => Message::PreVote(request),
            MessageV1::PreVoteReply(reply) => Message::PreVoteReply(reply),
            MessageV1::Vote(request) => Message::Vote(request),
            MessageV1::VoteReply(reply) => Message::VoteReply(reply),
            MessageV1::Goodbye(goodbye) => Message::Goodbye(goodbye),
            MessageV1::Config(config) => Message::Config(Box::new((*config).into())),
            MessageV1::Forward { request, command } => match (request, command.into()) {
                (ADDRESS, Command::AddNode(id, own)) if id == from => Message::Address(own),
                (OWN_SETTING, Command::SetMember(id, setting)) if id == from => Message::OwnSetting(setting),
                (EVICTION_ACK, Command::AddNode(id, own)) if id == from => Message::EvictionAck(own),
                _ if request == replay_query(to) => Message::ReplayQuery,
                (_, command) => Message::Forward { request, command },
            },
            MessageV1::ForwardReply { request: ADDRESS, result } => Message::AddressReply(result),
            MessageV1::ForwardReply { request: OWN_SETTING, result } => Message::OwnSettingReply(result),
            MessageV1::ForwardReply { request, result: Err(CommandError::Failed(text)) }
                if request == replay_query(from)
                    && let Ok(replayed) = text.parse() =>
            {
                Message::ReplayReply(replayed)
            }
            MessageV1::ForwardReply { request: READS_3, .. } => Message::Reads(3),
            MessageV1::ForwardReply { request, result } => {
                match request.checked_sub(READS_LATER).map(Revision::try_from) {
                    Some(Ok(revision)) => Message::Reads(revision),
                    _ => Message::ForwardReply { request, result },
                }
            }
            MessageV1::Event(record) => Message::Event(record),
            MessageV1::Refused(memory) => Message::Refused(memory),
        }
    }
}

/// Version 1 of [`Command`]. Nodes send each other only the first five.
#[derive(Serialize, Deserialize)]
enum CommandV1 {
    SetLeader(NodeId),
    AddNode(NodeId, MemberV1),
    RemoveNode(NodeId),
    Set(Vec<Setting>),
    SetMember(NodeId, MemberSetting),
    ResetNodeError,
    Reclone,
    ForceQuorum(BTreeSet<NodeId>, String),
    CallOff(RequestId),
    AcceptLoss(String),
    RecloneFollower,
}

impl From<Command> for CommandV1 {
    fn from(command: Command) -> Self {
        match command {
            // The drain travels as a numbered field.
            Command::SetLeader(id) | Command::SetLeaderWithDrain(id, _) => CommandV1::SetLeader(id),
            Command::AddNode(id, member) => CommandV1::AddNode(id, (&member).into()),
            Command::RemoveNode(id) => CommandV1::RemoveNode(id),
            // Later settings travel as numbered fields.
            Command::Set(settings) => CommandV1::Set(settings.into_iter().filter(is_positional).collect()),
            Command::SetMember(id, setting) => CommandV1::SetMember(id, setting),
            Command::ResetNodeError => CommandV1::ResetNodeError,
            Command::Reclone => CommandV1::Reclone,
            Command::RecloneFollower => CommandV1::RecloneFollower,
            Command::ForceQuorum(remaining, reason) => CommandV1::ForceQuorum(remaining, reason),
            Command::CallOff(request) => CommandV1::CallOff(request),
            Command::AcceptLoss(reason) => CommandV1::AcceptLoss(reason),
            // A schedule travels as a numbered field, and a restore is never sent. This fills their place.
            Command::Schedule(..) | Command::Restore(_) => CommandV1::Set(Vec::new()),
        }
    }
}

impl From<CommandV1> for Command {
    fn from(command: CommandV1) -> Self {
        match command {
            CommandV1::SetLeader(id) => Command::SetLeader(id),
            CommandV1::AddNode(id, member) => Command::AddNode(id, member.into()),
            CommandV1::RemoveNode(id) => Command::RemoveNode(id),
            CommandV1::Set(settings) => Command::Set(settings),
            CommandV1::SetMember(id, setting) => Command::SetMember(id, setting),
            CommandV1::ResetNodeError => Command::ResetNodeError,
            CommandV1::Reclone => Command::Reclone,
            CommandV1::RecloneFollower => Command::RecloneFollower,
            CommandV1::ForceQuorum(remaining, reason) => Command::ForceQuorum(remaining, reason),
            CommandV1::CallOff(request) => Command::CallOff(request),
            CommandV1::AcceptLoss(reason) => Command::AcceptLoss(reason),
        }
    }
}
