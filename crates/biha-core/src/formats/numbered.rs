//! Version 4 of the formats: version 3, followed by numbered fields. A new setting or message field takes the next number and the next
//! [`Revision`](crate::Revision), and needs no new version.
//!
//! A node keeps the fields of the configuration that it does not know, and passes them on. In other messages it ignores them. So these
//! must be optional, because a node that reads only version 3 gets the message without them. The exception is a forwarded setting: it is
//! refused unless the leader has announced a revision that knows it.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::codec::{self, WireError};
use super::positional::{ConfigV3, EnvelopeV3};
use crate::{ClusterConfig, Command, Envelope, Message, Setting, Settings};

/// Field of [`VoteRequest::accepts_loss`](crate::VoteRequest::accepts_loss).
const ACCEPTS_LOSS: u16 = 1;
/// Field of [`VoteReply::known_wal`](crate::VoteReply::known_wal).
const KNOWN_WAL: u16 = 2;
/// Field of [`HeartbeatAck::lacks_slots`](crate::HeartbeatAck::lacks_slots).
const LACKS_SLOTS: u16 = 3;
/// Field of [`Settings::durability`].
const DURABILITY: u16 = 4;
/// Field of [`Setting::Durability`] in a forwarded command.
const SET_DURABILITY: u16 = 5;
/// Field of [`HeartbeatAck::probe`](crate::HeartbeatAck::probe).
const PROBE_REPORT: u16 = 6;
/// Field of [`Heartbeat::probes`](crate::Heartbeat::probes).
const PROBE_SUMMARY: u16 = 7;
/// Field of [`VoteReply::is_promoted`](crate::VoteReply::is_promoted).
const IS_PROMOTED: u16 = 8;
/// Field of [`Settings::schedule`].
const SCHEDULE: u16 = 9;
/// Field of a forwarded [`Command::Schedule`].
const EDIT_SCHEDULE: u16 = 10;
/// Field of [`Settings::encryption`].
const ENCRYPTION: u16 = 11;
/// Field of [`Setting::Encryption`] in a forwarded command.
const SET_ENCRYPTION: u16 = 12;
/// Field of [`Message::Secrets`], which takes the place of the message in version 3.
const SECRETS: u16 = 13;
/// Field of the drain in a forwarded [`Command::SetLeaderWithDrain`].
const DRAIN: u16 = 14;
/// Field of [`Settings::max_loss`].
const MAX_LOSS: u16 = 15;
/// Field of [`Setting::MaxLoss`] in a forwarded command.
const SET_MAX_LOSS: u16 = 16;
/// Field of [`Heartbeat::sealed_at`](crate::Heartbeat::sealed_at).
const SEALED_AT: u16 = 17;
/// Field of [`HeartbeatAck::is_unverified`](crate::HeartbeatAck::is_unverified) and [`VoteReply::is_unverified`](crate::VoteReply::is_unverified).
const IS_UNVERIFIED: u16 = 18;
/// Field of [`Heartbeat::unverified`](crate::Heartbeat::unverified).
const UNVERIFIED: u16 = 19;
/// Field of [`VoteRequest::is_last_resort`](crate::VoteRequest::is_last_resort).
const IS_LAST_RESORT: u16 = 20;
/// Field of [`VoteReply::stands_instead`](crate::VoteReply::stands_instead).
const STANDS_INSTEAD: u16 = 21;
/// Field of [`Heartbeat::replicated`](crate::Heartbeat::replicated) and [`VoteReply::replicated`](crate::VoteReply::replicated).
const REPLICATED: u16 = 22;
/// Field of [`Message::Health`], which takes the place of the message in version 3.
const HEALTH: u16 = 23;
/// Field of [`Settings::switchover_from`].
const SWITCHOVER_FROM: u16 = 24;
/// Field of [`Settings::max_replay_lag`].
const MAX_REPLAY_LAG: u16 = 25;
/// Field of [`Setting::MaxReplayLag`] in a forwarded command.
const SET_MAX_REPLAY_LAG: u16 = 26;
/// Field of [`HeartbeatAck::replay`](crate::HeartbeatAck::replay).
const REPLAY_REPORT: u16 = 27;
/// Field of [`Heartbeat::replay`](crate::Heartbeat::replay).
const REPLAY_OUTLOOK: u16 = 28;
/// Field of [`LeaderWal::page`](crate::LeaderWal::page).
const PAGE: u16 = 29;
/// Field of [`Settings::restore`].
const RESTORE: u16 = 30;
/// Field of [`Settings::level_origin`].
const LEVEL_ORIGIN: u16 = 31;
/// Field of [`Settings::vote_transfer_in`].
const VOTE_TRANSFER_IN: u16 = 32;
/// Field of [`Settings::former_voters`].
const FORMER_VOTERS: u16 = 33;
/// Field of [`LogicalSlot::failover`](crate::LogicalSlot::failover), for all slots of a message.
const FAILOVER_FLAGS: u16 = 34;

/// Encoded values by their numbers. A field that has its default value is left out.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Fields(BTreeMap<u16, Vec<u8>>);

impl Fields {
    fn with<T: Serialize + Default + PartialEq>(mut self, number: u16, value: &T) -> Result<Self, WireError> {
        if *value != T::default() {
            self.0.insert(number, codec::pack(value)?);
        }
        Ok(self)
    }

    fn take<T: DeserializeOwned + Default>(&mut self, number: u16) -> Result<T, WireError> {
        self.0.remove(&number).map_or_else(|| Ok(T::default()), |bytes| codec::unpack(&bytes))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn of_settings(settings: &Settings) -> Result<Self, WireError> {
        Fields(settings.unknown.clone())
            .with(DURABILITY, &settings.durability)?
            .with(LEVEL_ORIGIN, &settings.level_origin)?
            .with(VOTE_TRANSFER_IN, &settings.vote_transfer_in)?
            .with(FORMER_VOTERS, &settings.former_voters)?
            .with(SCHEDULE, &settings.schedule)?
            .with(ENCRYPTION, &settings.encryption)?
            .with(SWITCHOVER_FROM, &settings.switchover_from)?
            .with(MAX_REPLAY_LAG, &settings.max_replay_lag)?
            .with(RESTORE, &settings.restore)?
            .with(MAX_LOSS, &settings.max_loss)
    }

    fn put_into_settings(mut self, settings: &mut Settings) -> Result<(), WireError> {
        settings.durability = self.take(DURABILITY)?;
        settings.level_origin = self.take(LEVEL_ORIGIN)?;
        settings.vote_transfer_in = self.take(VOTE_TRANSFER_IN)?;
        settings.former_voters = self.take(FORMER_VOTERS)?;
        settings.schedule = self.take(SCHEDULE)?;
        settings.encryption = self.take(ENCRYPTION)?;
        settings.max_loss = self.take(MAX_LOSS)?;
        settings.switchover_from = self.take(SWITCHOVER_FROM)?;
        settings.max_replay_lag = self.take(MAX_REPLAY_LAG)?;
        settings.restore = self.take(RESTORE)?;
        settings.unknown = self.0;
        Ok(())
    }

    pub(crate) fn of_message(message: &Message) -> Result<Self, WireError> {
        let none = Fields::default();
        match message {
            Message::Config(config) => Fields::of_settings(&config.settings),
            Message::PreVote(request) | Message::Vote(request) => {
                none.with(ACCEPTS_LOSS, &request.accepts_loss)?.with(IS_LAST_RESORT, &request.is_last_resort)
            }
            Message::PreVoteReply(reply) | Message::VoteReply(reply) => none
                .with(KNOWN_WAL, &reply.known_wal)?
                .with(IS_PROMOTED, &reply.is_promoted)?
                .with(IS_UNVERIFIED, &reply.is_unverified)?
                .with(STANDS_INSTEAD, &reply.stands_instead)?
                .with(REPLICATED, &reply.replicated),
            Message::Heartbeat(heartbeat) => none
                .with(PROBE_SUMMARY, &heartbeat.probes)?
                .with(REPLAY_OUTLOOK, &heartbeat.replay)?
                .with(SEALED_AT, &heartbeat.sealed_at)?
                .with(UNVERIFIED, &heartbeat.unverified)?
                .with(REPLICATED, &heartbeat.replicated),
            Message::HeartbeatAck(ack) => none
                .with(LACKS_SLOTS, &ack.lacks_slots)?
                .with(REPLAY_REPORT, &ack.replay)?
                .with(PROBE_REPORT, &ack.probe)?
                .with(IS_UNVERIFIED, &ack.is_unverified),
            Message::Forward { command: Command::Set(settings), .. } => {
                settings.iter().try_fold(none, |fields, setting| match *setting {
                    Setting::Durability(level, when) => fields.with(SET_DURABILITY, &Some((level, when))),
                    Setting::Encryption(encryption) => fields.with(SET_ENCRYPTION, &Some(encryption)),
                    Setting::MaxLoss(max_loss, when) => fields.with(SET_MAX_LOSS, &Some((max_loss, when))),
                    Setting::MaxReplayLag(bound) => fields.with(SET_MAX_REPLAY_LAG, &Some(bound)),
                    _ => Ok(fields),
                })
            }
            Message::Forward { command: Command::Schedule(edit, cause), .. } => {
                none.with(EDIT_SCHEDULE, &Some((edit.clone(), cause.clone())))
            }
            Message::Forward { command: Command::SetLeaderWithDrain(_, drain), .. } => {
                none.with(DRAIN, &Some(*drain))
            }
            Message::LeaderWal(wal) => {
                none.with(PAGE, &wal.page)?.with(FAILOVER_FLAGS, &wal.logical.failover_flags())
            }
            Message::Secrets(secrets) => none.with(SECRETS, &Some(secrets)),
            Message::Health(report) => none.with(HEALTH, &Some(report)),
            _ => Ok(none),
        }
    }

    fn put_into_message(mut self, message: &mut Message) -> Result<(), WireError> {
        match message {
            Message::Config(config) => self.put_into_settings(&mut config.settings)?,
            Message::PreVote(request) | Message::Vote(request) => {
                request.accepts_loss = self.take(ACCEPTS_LOSS)?;
                request.is_last_resort = self.take(IS_LAST_RESORT)?;
            }
            Message::PreVoteReply(reply) | Message::VoteReply(reply) => {
                reply.known_wal = self.take(KNOWN_WAL)?;
                reply.is_promoted = self.take(IS_PROMOTED)?;
                reply.is_unverified = self.take(IS_UNVERIFIED)?;
                reply.stands_instead = self.take(STANDS_INSTEAD)?;
                reply.replicated = self.take(REPLICATED)?;
            }
            Message::Heartbeat(heartbeat) => {
                heartbeat.probes = self.take(PROBE_SUMMARY)?;
                heartbeat.replay = self.take(REPLAY_OUTLOOK)?;
                heartbeat.sealed_at = self.take(SEALED_AT)?;
                heartbeat.unverified = self.take(UNVERIFIED)?;
                heartbeat.replicated = self.take(REPLICATED)?;
            }
            Message::HeartbeatAck(ack) => {
                ack.lacks_slots = self.take(LACKS_SLOTS)?;
                ack.replay = self.take(REPLAY_REPORT)?;
                ack.probe = self.take(PROBE_REPORT)?;
                ack.is_unverified = self.take(IS_UNVERIFIED)?;
            }
            Message::Forward { command, .. } if self.0.contains_key(&EDIT_SCHEDULE) => {
                if let Some((edit, cause)) = self.take(EDIT_SCHEDULE)? {
                    *command = Command::Schedule(edit, cause);
                }
            }
            Message::Forward { command, .. } if self.0.contains_key(&DRAIN) => {
                if let Some((target, drain)) = command.new_leader().zip(self.take(DRAIN)?) {
                    *command = Command::SetLeaderWithDrain(target, drain);
                }
            }
            Message::Forward { command: Command::Set(settings), .. } => {
                let durability: Option<_> = self.take(SET_DURABILITY)?;
                settings.extend(durability.map(|(level, when)| Setting::Durability(level, when)));
                settings.extend(self.take::<Option<_>>(SET_ENCRYPTION)?.map(Setting::Encryption));
                settings.extend(self.take::<Option<_>>(SET_MAX_REPLAY_LAG)?.map(Setting::MaxReplayLag));
                let max_loss: Option<_> = self.take(SET_MAX_LOSS)?;
                settings.extend(max_loss.map(|(max_loss, when)| Setting::MaxLoss(max_loss, when)));
            }
            Message::LeaderWal(wal) => {
                wal.page = self.take(PAGE)?;
                wal.logical.set_failover_flags(self.take(FAILOVER_FLAGS)?);
            }
            Message::ForwardReply { .. } => {
                if let Some(secrets) = self.take(SECRETS)? {
                    *message = Message::Secrets(secrets);
                } else if let Some(report) = self.take(HEALTH)? {
                    *message = Message::Health(report);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Version 4 of [`ClusterConfig`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ConfigV4 {
    v3: ConfigV3,
    fields: Fields,
}

impl TryFrom<&ClusterConfig> for ConfigV4 {
    type Error = WireError;

    fn try_from(config: &ClusterConfig) -> Result<Self, WireError> {
        Ok(ConfigV4 { v3: config.into(), fields: Fields::of_settings(&config.settings)? })
    }
}

impl TryFrom<ConfigV4> for ClusterConfig {
    type Error = WireError;

    fn try_from(config: ConfigV4) -> Result<Self, WireError> {
        let mut made = ClusterConfig::from(config.v3);
        config.fields.put_into_settings(&mut made.settings)?;
        Ok(made)
    }
}

/// Version 4 of [`Envelope`].
#[derive(Serialize, Deserialize)]
pub(crate) struct EnvelopeV4 {
    pub(crate) v3: EnvelopeV3,
    pub(crate) fields: Fields,
}

impl TryFrom<EnvelopeV4> for Envelope {
    type Error = WireError;

    fn try_from(envelope: EnvelopeV4) -> Result<Self, WireError> {
        let mut made = Envelope::from(envelope.v3);
        envelope.fields.put_into_message(&mut made.message)?;
        Ok(made)
    }
}
