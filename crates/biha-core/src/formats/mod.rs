//! The released formats of the configuration: in the file `biha.conf` ([`crate::image`]), and in the messages between
//! nodes ([`crate::wire`]).
//!
//! The core works with [`ClusterConfig`], which may change in each release. A released format never changes, because
//! nodes of other releases read it. So each version has types of its own here, with a conversion from and to the types
//! of the core. The codec writes the fields in their order and without names.
//!
//! Version 2 is version 1, followed by the settings that came later. Version 3 is version 2, followed by the sites of the
//! members, those that were evicted, and more settings. In a message the message [`LeaderWal`](crate::LeaderWal) comes before these, if it is one. Version 4 adds
//! [numbered fields](numbered). What is written has the lowest version that can represent it, so that nodes of biha 0.1.0 understand all that concerns them, and a node can go back to that release.

pub(crate) mod codec;
mod numbered;
mod positional;
pub(crate) mod state;

pub(crate) use self::numbered::{ConfigV4, EnvelopeV4, Fields};
use self::positional::{AddedV2, AddedV3, version_for_setting};
pub(crate) use self::positional::{ConfigV1, ConfigV2, ConfigV3, EnvelopeV1, EnvelopeV2, EnvelopeV3};
use crate::{ClusterConfig, Command, EventKind, MemberSetting, Message};

/// The lowest version that can represent a configuration.
pub(crate) fn version_for_config(config: &ClusterConfig) -> u16 {
    if !Fields::of_settings(&config.settings).is_ok_and(|fields| fields.is_empty()) {
        4
    } else if AddedV3::from(config) != AddedV3::default() {
        3
    } else if AddedV2::from(&config.settings) != AddedV2::default() {
        2
    } else {
        1
    }
}

/// The lowest version that can represent a message, without its optional fields.
pub(crate) fn version_for_message(message: &Message) -> u16 {
    match message {
        Message::Config(config) => version_for_config(config),
        Message::Forward { command: Command::Set(settings), .. } => {
            settings.iter().map(version_for_setting).max().unwrap_or(1)
        }
        Message::Forward { command: Command::Schedule(..), .. } => 4,
        Message::Forward { command: Command::SetLeaderWithDrain(_, drain), .. } if !drain.is_optional() => 4,
        Message::Forward { command: Command::SetMember(_, MemberSetting::Site(_)), .. }
        | Message::OwnSetting(MemberSetting::Site(_))
        | Message::LeaderWal(_) => 3,
        Message::Event(record) if record.event.kind == EventKind::Repair => 3,
        Message::Secrets(_) | Message::Health(_) => 4,
        _ => 1,
    }
}
