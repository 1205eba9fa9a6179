//! Versions 1 to 3 of the formats, in which a field is known only by its position.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    ClusterConfig, ClusterId, Command, CommandError, CommandResult, ConfigVersion, Envelope, EventRecord,
    Goodbye, Heartbeat, HeartbeatAck, Hello, Incarnation, LeaderWal, Lossless, Member, MemberSetting,
    Message, Mode, NodeId, PeerMemory, RequestId, Revision, Setting, Settings, Term, VoteReply, VoteRequest,
};

// Version 1 has no variants for the messages that came later. They travel as forwarded commands and replies with these reserved request
// numbers, which no user's request reaches: those count from 1.

/// [`Message::Address`] and its reply.
const ADDRESS: RequestId = RequestId::MAX;
/// [`Message::OwnSetting`] and its reply.
const OWN_SETTING: RequestId = RequestId::MAX - 1;
/// [`Message::Reads`] for revision 3. It is the reply to a request that nobody makes, so earlier releases ignore it.
const READS_3: RequestId = RequestId::MAX - 2;
/// [`Message::EvictionAck`].
const EVICTION_ACK: RequestId = RequestId::MAX - 3;
/// [`Message::Reads`] for a later revision has this number plus the revision.
const READS_LATER: RequestId = 1 << 62;

/// The number of [`Message::ReplayQuery`] to this node, and of its reply.
fn replay_query(target: NodeId) -> RequestId {
    (1 << 63) + u64::from(target.0)
}

/// The first version whose readers know a setting.
pub(super) fn version_for_setting(setting: &Setting) -> u16 {
    match setting {
        Setting::HeartbeatSendPeriod(_)
        | Setting::HeartbeatMaxLost(_)
        | Setting::Nquorum(_)
        | Setting::Minnodes(_)
        | Setting::NoWalOnFollower(_)
        | Setting::SyncStandbys(_)
        | Setting::SyncStandbysMin(_)
        | Setting::Lossless(_) => 1,
        Setting::ServiceMode(_) => 2,
        Setting::VotingSite(_) | Setting::SyncSites(_) => 3,
        Setting::Durability(..)
        | Setting::Encryption(_)
        | Setting::MaxLoss(..)
        | Setting::MaxReplayLag(_) => 4,
    }
}

/// Version 1 of [`ConfigVersion`], which all formats have. The epoch is the upper half of the counter. So a node of a release without
/// epochs, which only increments the counter, preserves it.
#[derive(Serialize, Deserialize)]
struct ConfigVersionV1 {
    term: Term,
    seq: u64,
    leader: NodeId,
}

impl Serialize for ConfigVersion {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ConfigVersion { epoch, term, seq, leader } = *self;
        ConfigVersionV1 { term, seq: (u64::from(epoch) << 32) | u64::from(seq), leader }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ConfigVersion {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let ConfigVersionV1 { term, seq, leader } = ConfigVersionV1::deserialize(deserializer)?;
        Ok(ConfigVersion { epoch: (seq >> 32) as u32, term, seq: seq as u32, leader })
    }
}

/// Version 1 of [`ClusterConfig`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ConfigV1 {
    version: ConfigVersion,
    members: BTreeMap<NodeId, MemberV1>,
    settings: SettingsV1,
    stale_quorums: bool,
}

impl From<&ClusterConfig> for ConfigV1 {
    fn from(config: &ClusterConfig) -> Self {
        // Version 3 adds the nodes that were evicted.
        let ClusterConfig { version, members, settings, stale_quorums, given_up: _ } = config;
        ConfigV1 {
            version: *version,
            members: members.iter().map(|(id, member)| (*id, member.into())).collect(),
            settings: settings.into(),
            stale_quorums: *stale_quorums,
        }
    }
}

impl From<ConfigV1> for ClusterConfig {
    fn from(config: ConfigV1) -> Self {
        let ConfigV1 { version, members, settings, stale_quorums } = config;
        ClusterConfig {
            version,
            members: members.into_iter().map(|(id, member)| (id, member.into())).collect(),
            settings: settings.into(),
            stale_quorums,
            given_up: BTreeMap::new(),
        }
    }
}

/// Version 1 of [`Member`].
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberV1 {
    host: String,
    port: u16,
    biha_port: u16,
    mode: Mode,
    can_be_leader: bool,
    can_vote: bool,
    priority: i32,
    joining: bool,
}

impl From<&Member> for MemberV1 {
    fn from(member: &Member) -> Self {
        // Version 3 adds the site.
        let Member { host, port, biha_port, mode, can_be_leader, can_vote, priority, joining, site: _ } =
            member.clone();
        MemberV1 { host, port, biha_port, mode, can_be_leader, can_vote, priority, joining }
    }
}

impl From<MemberV1> for Member {
    fn from(member: MemberV1) -> Self {
        let MemberV1 { host, port, biha_port, mode, can_be_leader, can_vote, priority, joining } = member;
        let site = String::new();
        Member { host, port, biha_port, mode, can_be_leader, can_vote, priority, joining, site }
    }
}

/// Version 1 of [`Settings`].
#[derive(Serialize, Deserialize)]
pub(crate) struct SettingsV1 {
    heartbeat_send_period: u32,
    heartbeat_max_lost: u32,
    nquorum: Option<u32>,
    minnodes: Option<u32>,
    no_wal_on_follower: u32,
    sync_standbys: u32,
    /// The minimum of relaxed mode. While a lower number of standbys is in force, this is minimum + [`LOWERED_FACTOR`] × the number
    /// that was set. Version 0.1.0 shows this number, and does nothing with it.
    sync_standbys_min: i32,
    lossless: Lossless,
}

/// See [`SettingsV1::sync_standbys_min`]. A cluster has far fewer members.
const LOWERED_FACTOR: i32 = 1000;

impl From<&Settings> for SettingsV1 {
    fn from(settings: &Settings) -> Self {
        let Settings {
            heartbeat_send_period,
            heartbeat_max_lost,
            nquorum,
            minnodes,
            no_wal_on_follower,
            sync_standbys,
            sync_standbys_min,
            sync_standbys_lowered_from,
            lossless,
            // Later versions add these.
            service_mode: _,
            voting_site: _,
            sync_sites: _,
            sync_sites_now: _,
            sync_sites_behind: _,
            durability: _,
            level_origin: _,
            vote_transfer_in: _,
            former_voters: _,
            schedule: _,
            switchover_from: _,
            encryption: _,
            max_loss: _,
            max_replay_lag: _,
            restore: _,
            unknown: _,
        } = *settings;
        let full = sync_standbys_lowered_from.and_then(|full| i32::try_from(full).ok()).unwrap_or(0);
        SettingsV1 {
            heartbeat_send_period,
            heartbeat_max_lost,
            nquorum,
            minnodes,
            no_wal_on_follower,
            sync_standbys,
            sync_standbys_min: sync_standbys_min.saturating_add(full.saturating_mul(LOWERED_FACTOR)),
            lossless,
        }
    }
}

impl From<SettingsV1> for Settings {
    fn from(settings: SettingsV1) -> Self {
        let SettingsV1 {
            heartbeat_send_period,
            heartbeat_max_lost,
            nquorum,
            minnodes,
            no_wal_on_follower,
            sync_standbys,
            sync_standbys_min,
            lossless,
        } = settings;
        // The minimum is -1 if relaxed mode was turned off while the number was lowered.
        let multiple = (sync_standbys_min.saturating_add(1) / LOWERED_FACTOR).max(0);
        let full = u32::try_from(multiple).ok().filter(|full| *full > 0);
        let min = sync_standbys_min - multiple * LOWERED_FACTOR;
        Settings {
            heartbeat_send_period,
            heartbeat_max_lost,
            nquorum,
            minnodes,
            no_wal_on_follower,
            sync_standbys,
            sync_standbys_min: min,
            sync_standbys_lowered_from: full,
            lossless,
            ..Settings::default()
        }
    }
}

/// Version 1 of [`Envelope`].
#[derive(Serialize, Deserialize)]
pub(crate) struct EnvelopeV1 {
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

/// What version 3 adds to the configuration.
#[derive(PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct AddedV3 {
    /// Members without a site are not listed.
    sites: BTreeMap<NodeId, String>,
    voting_site: String,
    sync_sites: u32,
    sync_sites_now: u32,
    sync_sites_behind: bool,
    /// Each with its site.
    given_up: BTreeMap<NodeId, (MemberV1, String)>,
}

impl From<&ClusterConfig> for AddedV3 {
    fn from(config: &ClusterConfig) -> Self {
        AddedV3 {
            sites: config.sites(),
            voting_site: config.settings.voting_site.clone(),
            sync_sites: config.settings.sync_sites,
            sync_sites_now: config.settings.sync_sites_now,
            sync_sites_behind: config.settings.sync_sites_behind,
            given_up: config
                .given_up
                .iter()
                .map(|(id, node)| (*id, (node.into(), node.site.clone())))
                .collect(),
        }
    }
}

impl AddedV3 {
    fn put_into(self, config: &mut ClusterConfig) {
        for (id, site) in self.sites {
            config.members.entry(id).and_modify(|member| member.site = site);
        }
        config.settings.voting_site = self.voting_site;
        config.settings.sync_sites = self.sync_sites;
        config.settings.sync_sites_now = self.sync_sites_now;
        config.settings.sync_sites_behind = self.sync_sites_behind;
        config.given_up = self
            .given_up
            .into_iter()
            .map(|(id, (node, site))| (id, Member { site, ..node.into() }))
            .collect();
    }
}

/// Version 3 of [`ClusterConfig`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ConfigV3 {
    v2: ConfigV2,
    added: AddedV3,
}

impl From<&ClusterConfig> for ConfigV3 {
    fn from(config: &ClusterConfig) -> Self {
        ConfigV3 { v2: config.into(), added: config.into() }
    }
}

impl From<ConfigV3> for ClusterConfig {
    fn from(config: ConfigV3) -> Self {
        let mut made = ClusterConfig::from(config.v2);
        config.added.put_into(&mut made);
        made
    }
}

/// Version 3 of [`Envelope`].
#[derive(Serialize, Deserialize)]
pub(crate) struct EnvelopeV3 {
    v2: EnvelopeV2,
    /// It takes the place of the message in `v2`.
    leader_wal: Option<LeaderWal>,
    /// It belongs to the configuration in the message, if there is one.
    added: AddedV3,
}

impl From<&Envelope> for EnvelopeV3 {
    fn from(envelope: &Envelope) -> Self {
        let leader_wal = match &envelope.message {
            Message::LeaderWal(wal) => Some(wal.clone()),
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
            made.message = Message::LeaderWal(wal);
        }
        if let Message::Config(config) = &mut made.message {
            envelope.added.put_into(config);
        }
        made
    }
}

/// Version 1 of [`Message`]. Most messages have no types of their own here, because they are as they were in the first
/// release. One that is to be changed needs them first.
#[derive(Serialize, Deserialize)]
enum MessageV1 {
    Hello(Hello),
    Heartbeat(Box<Heartbeat>),
    HeartbeatAck(HeartbeatAck),
    PreVote(VoteRequest),
    PreVoteReply(VoteReply),
    Vote(VoteRequest),
    VoteReply(VoteReply),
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
            Message::Heartbeat(heartbeat) => MessageV1::Heartbeat(heartbeat),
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
            // A release that does not know the query takes it for an order to stand for election. It refuses, because it hears a leader.
            Message::ReplayQuery => {
                MessageV1::Forward { request: replay_query(to), command: CommandV1::SetLeader(to) }
            }
            // A reply has no field for a position other than the text of an error.
            Message::ReplayReply(replayed) => MessageV1::ForwardReply {
                request: replay_query(from),
                result: Err(
                    replayed.map_or(CommandError::NoLeader, |lsn| CommandError::Failed(lsn.to_string()))
                ),
            },
        }
    }

    fn into_message(self, from: NodeId, to: NodeId) -> Message {
        match self {
            MessageV1::Hello(hello) => Message::Hello(hello),
            MessageV1::Heartbeat(heartbeat) => Message::Heartbeat(heartbeat),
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
            MessageV1::ForwardReply { request, result } if request == replay_query(from) => {
                Message::ReplayReply(match result {
                    Err(CommandError::Failed(text)) => text.parse().ok(),
                    _ => None,
                })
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
            Command::Set(settings) => CommandV1::Set(
                settings.into_iter().filter(|setting| version_for_setting(setting) < 4).collect(),
            ),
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

/// The settings that a later version has after those of version 1. Each has its default where version 1 is read.
pub(crate) trait Added: Default + Eq + for<'a> From<&'a Settings> {
    fn put_into(self, settings: &mut Settings);
}

/// What version 2 adds.
#[derive(PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct AddedV2 {
    service_mode: bool,
}

impl From<&Settings> for AddedV2 {
    fn from(settings: &Settings) -> Self {
        AddedV2 { service_mode: settings.service_mode }
    }
}

impl Added for AddedV2 {
    fn put_into(self, settings: &mut Settings) {
        settings.service_mode = self.service_mode;
    }
}

/// A later version: version 1, followed by the settings that were added.
#[derive(Serialize, Deserialize)]
pub(crate) struct Later<V1, A> {
    v1: V1,
    added: A,
}

/// Version 2 of [`ClusterConfig`].
pub(crate) type ConfigV2 = Later<ConfigV1, AddedV2>;
/// Version 2 of [`Envelope`]. The added settings belong to the configuration in the message, if there is one.
pub(crate) type EnvelopeV2 = Later<EnvelopeV1, AddedV2>;

impl<A: Added> From<&ClusterConfig> for Later<ConfigV1, A> {
    fn from(config: &ClusterConfig) -> Self {
        Later { v1: config.into(), added: (&config.settings).into() }
    }
}

impl<A: Added> From<Later<ConfigV1, A>> for ClusterConfig {
    fn from(config: Later<ConfigV1, A>) -> Self {
        let mut made = ClusterConfig::from(config.v1);
        config.added.put_into(&mut made.settings);
        made
    }
}

impl<A: Added> From<&Envelope> for Later<EnvelopeV1, A> {
    fn from(envelope: &Envelope) -> Self {
        let added = match &envelope.message {
            Message::Config(config) => (&config.settings).into(),
            _ => A::default(),
        };
        Later { v1: envelope.into(), added }
    }
}

impl<A: Added> From<Later<EnvelopeV1, A>> for Envelope {
    fn from(envelope: Later<EnvelopeV1, A>) -> Self {
        let mut made = Envelope::from(envelope.v1);
        if let Message::Config(config) = &mut made.message {
            envelope.added.put_into(&mut config.settings);
        }
        made
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lowered_number_is_stored_where_version_1_has_the_minimum() {
        for (stored, min, full) in [
            (-1, -1, None),
            (0, 0, None),
            (2, 2, None),
            (1000, 0, Some(1)),
            (3002, 2, Some(3)),
            (999, -1, Some(1)),
            (1999, -1, Some(2)),
        ] {
            let settings =
                Settings { sync_standbys_min: min, sync_standbys_lowered_from: full, ..Settings::default() };
            let written = SettingsV1::from(&settings);
            assert_eq!(written.sync_standbys_min, stored);
            assert_eq!(Settings::from(written), settings);
        }
    }
}
