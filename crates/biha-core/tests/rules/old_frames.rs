//! The frames of biha 0.7.0. The golden files are what that release sends, and are never written again.

use biha_core::wire::{self, OLDEST_REVISION};
use biha_core::*;

use crate::support::{Numbers, kind, read_golden};

fn round_trip(envelope: &Envelope) -> Vec<u8> {
    let bytes = wire::encode_for(envelope, OLDEST_REVISION).unwrap();
    assert_eq!(wire::decode(&bytes), Ok(Some((envelope.clone(), bytes.len()))));
    bytes
}

#[test]
fn every_kind_is_read_in_the_version_in_which_it_was_released() {
    let mut numbers = Numbers::counting();
    for (version, messages) in (1..).zip(Numbers::MESSAGES) {
        for message in messages(&mut numbers) {
            let version = if matches!(message, Message::Reads(_)) { 1 } else { version };
            let name = format!("wire-v{version}-{}", kind(&message));
            let (envelope, released) = (numbers.envelope(message), read_golden(&name));
            let written = round_trip(&envelope);
            assert!(version < 4 || written == released, "{name}");
            assert_eq!(wire::decode(&released), Ok(Some((envelope, released.len()))), "{name}");
        }
    }
}

#[test]
fn the_later_fields_are_written_as_released() {
    for name in ["drain", "integrity", "max_loss", "replay-lag", "schedule", "seal", "slot-pages"] {
        let mut rest = &read_golden(&format!("wire-v4-{name}"))[..];
        while !rest.is_empty() {
            let (envelope, used) = wire::decode(rest).unwrap().unwrap();
            assert_eq!(round_trip(&envelope), rest[..used], "{name}");
            // Version 5 loses nothing of it either.
            assert_eq!(wire::decode(&wire::encode(&envelope).unwrap()).unwrap().unwrap().0, envelope);
            rest = &rest[used..];
        }
    }
    round_trip(&Numbers::counting().envelope(Message::Health(b"{}".to_vec())));
}

/// That release sends and expects these messages as forwarded commands and replies.
#[test]
fn later_messages_have_the_bytes_of_reserved_requests() {
    let (from, to) = (NodeId(2), NodeId(3));
    let envelope = |message| Envelope { from, to, ..Numbers::counting().envelope(message) };
    let ask = |request, command| Message::Forward { request, command };
    let reply = |request, result| Message::ForwardReply { request, result };
    let own = Member::new("db2".to_owned(), 5432, 5433, Mode::Regular);
    let (vote, site) = (MemberSetting::CanVote(false), MemberSetting::Site("north".to_owned()));
    let busy = Err(CommandError::Busy);
    let position = Err(CommandError::Failed("1/2A".to_owned()));
    for (message, released) in [
        (Message::Address(own.clone()), ask(u64::MAX, Command::AddNode(from, own.clone()))),
        (Message::AddressReply(busy.clone()), reply(u64::MAX, busy)),
        (Message::OwnSetting(vote.clone()), ask(u64::MAX - 1, Command::SetMember(from, vote))),
        (Message::OwnSetting(site.clone()), ask(u64::MAX - 1, Command::SetMember(from, site))),
        (Message::OwnSettingReply(Ok(())), reply(u64::MAX - 1, Ok(()))),
        (Message::EvictionAck(own.clone()), ask(u64::MAX - 3, Command::AddNode(from, own))),
        (Message::ReplayQuery, ask((1 << 63) + 3, Command::SetLeader(to))),
        (Message::ReplayReply(Lsn(0x1_0000_002A)), reply((1 << 63) + 2, position)),
    ] {
        assert_eq!(
            Ok(round_trip(&envelope(message))),
            wire::encode_for(&envelope(released), OLDEST_REVISION)
        );
    }
}
