//! Version 4 of the frames: version 3, followed by numbered fields. A node ignores the fields that it does not know.

use serde::{Deserialize, Serialize};

use super::positional::EnvelopeV3;
use crate::formats::Fields;
use crate::formats::codec::WireError;
use crate::{Command, Envelope, LeaderWal, Message, Setting};

/// Field of [`VoteRequest::accepts_loss`](crate::VoteRequest::accepts_loss).
const ACCEPTS_LOSS: u16 = 1;
/// Field of [`VoteReply::known_wal`](crate::VoteReply::known_wal).
const KNOWN_WAL: u16 = 2;
/// Field of [`HeartbeatAck::lacks_slots`](crate::HeartbeatAck::lacks_slots).
const LACKS_SLOTS: u16 = 3;
/// Field of [`Setting::Durability`] in a forwarded command.
const SET_DURABILITY: u16 = 5;
/// Field of [`HeartbeatAck::probe`](crate::HeartbeatAck::probe).
const PROBE_REPORT: u16 = 6;
/// Field of [`Heartbeat::probes`](crate::Heartbeat::probes).
const PROBE_SUMMARY: u16 = 7;
/// Field of [`VoteReply::is_promoted`](crate::VoteReply::is_promoted).
const IS_PROMOTED: u16 = 8;
/// Field of a forwarded [`Command::Schedule`].
const EDIT_SCHEDULE: u16 = 10;
/// Field of [`Setting::Encryption`] in a forwarded command.
const SET_ENCRYPTION: u16 = 12;
/// Field of [`Message::Secrets`], which takes the place of the message in version 3.
const SECRETS: u16 = 13;
/// Field of the drain in a forwarded [`Command::SetLeaderWithDrain`].
const DRAIN: u16 = 14;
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
/// Field of [`Setting::MaxReplayLag`] in a forwarded command.
const SET_MAX_REPLAY_LAG: u16 = 26;
/// Field of [`HeartbeatAck::replay`](crate::HeartbeatAck::replay).
const REPLAY_REPORT: u16 = 27;
/// Field of [`Heartbeat::replay`](crate::Heartbeat::replay).
const REPLAY_OUTLOOK: u16 = 28;
/// Field of [`LeaderWal::page`](crate::LeaderWal::page).
const PAGE: u16 = 29;
/// Field of [`LogicalSlot::failover`](crate::LogicalSlot::failover), for all slots of a message.
const FAILOVER_FLAGS: u16 = 34;

/// Version 4 of [`Envelope`].
#[derive(Serialize, Deserialize)]
pub(super) struct EnvelopeV4 {
    v3: EnvelopeV3,
    fields: Fields,
}

impl TryFrom<EnvelopeV4> for Envelope {
    type Error = WireError;

    fn try_from(envelope: EnvelopeV4) -> Result<Self, WireError> {
        let mut made = Envelope::from(envelope.v3);
        put_into_message(envelope.fields, &mut made.message)?;
        Ok(made)
    }
}

impl TryFrom<&Envelope> for EnvelopeV4 {
    type Error = WireError;

    fn try_from(envelope: &Envelope) -> Result<Self, WireError> {
        Ok(EnvelopeV4 { v3: envelope.into(), fields: fields_of(&envelope.message)? })
    }
}

fn failover_flags(wal: &LeaderWal) -> Vec<bool> {
    wal.logical.slots.iter().map_while(|slot| slot.failover).collect()
}

fn fields_of(message: &Message) -> Result<Fields, WireError> {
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
        Message::LeaderWal(wal) => none.with(PAGE, &wal.page)?.with(FAILOVER_FLAGS, &failover_flags(wal)),
        Message::Secrets(secrets) => none.with(SECRETS, &Some(secrets)),
        Message::Health(report) => none.with(HEALTH, &Some(report)),
        _ => Ok(none),
    }
}

fn put_into_message(mut fields: Fields, message: &mut Message) -> Result<(), WireError> {
    match message {
        Message::Config(config) => fields.put_into_settings(&mut config.settings)?,
        Message::PreVote(request) | Message::Vote(request) => {
            request.accepts_loss = fields.take(ACCEPTS_LOSS)?;
            request.is_last_resort = fields.take(IS_LAST_RESORT)?;
        }
        Message::PreVoteReply(reply) | Message::VoteReply(reply) => {
            reply.known_wal = fields.take(KNOWN_WAL)?;
            reply.is_promoted = fields.take(IS_PROMOTED)?;
            reply.is_unverified = fields.take(IS_UNVERIFIED)?;
            reply.stands_instead = fields.take(STANDS_INSTEAD)?;
            reply.replicated = fields.take(REPLICATED)?;
        }
        Message::Heartbeat(heartbeat) => {
            heartbeat.probes = fields.take(PROBE_SUMMARY)?;
            heartbeat.replay = fields.take(REPLAY_OUTLOOK)?;
            heartbeat.sealed_at = fields.take(SEALED_AT)?;
            heartbeat.unverified = fields.take(UNVERIFIED)?;
            heartbeat.replicated = fields.take(REPLICATED)?;
        }
        Message::HeartbeatAck(ack) => {
            ack.lacks_slots = fields.take(LACKS_SLOTS)?;
            ack.replay = fields.take(REPLAY_REPORT)?;
            ack.probe = fields.take(PROBE_REPORT)?;
            ack.is_unverified = fields.take(IS_UNVERIFIED)?;
        }
        Message::Forward { command, .. } if let Some((edit, cause)) = fields.take(EDIT_SCHEDULE)? => {
            *command = Command::Schedule(edit, cause);
        }
        Message::Forward { command, .. }
            if let Some((target, drain)) = command.new_leader().zip(fields.take(DRAIN)?) =>
        {
            *command = Command::SetLeaderWithDrain(target, drain);
        }
        Message::Forward { command: Command::Set(settings), .. } => {
            let durability: Option<_> = fields.take(SET_DURABILITY)?;
            settings.extend(durability.map(|(level, when)| Setting::Durability(level, when)));
            settings.extend(fields.take::<Option<_>>(SET_ENCRYPTION)?.map(Setting::Encryption));
            settings.extend(fields.take::<Option<_>>(SET_MAX_REPLAY_LAG)?.map(Setting::MaxReplayLag));
            let max_loss: Option<_> = fields.take(SET_MAX_LOSS)?;
            settings.extend(max_loss.map(|(max_loss, when)| Setting::MaxLoss(max_loss, when)));
        }
        Message::LeaderWal(wal) => {
            wal.page = fields.take(PAGE)?;
            let flags: Vec<bool> = fields.take(FAILOVER_FLAGS)?;
            for (slot, flag) in wal.logical.slots.iter_mut().zip(flags) {
                slot.failover = Some(flag);
            }
        }
        Message::ForwardReply { .. } => {
            if let Some(secrets) = fields.take(SECRETS)? {
                *message = Message::Secrets(secrets);
            } else if let Some(report) = fields.take(HEALTH)? {
                *message = Message::Health(report);
            }
        }
        _ => {}
    }
    Ok(())
}
