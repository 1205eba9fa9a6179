//! The format of frames: a released version never changes, and no received bytes can do harm.

use crate::support::Numbers;
use biha_core::wire::{self, HEADER_SIZE, Header, MAX_BODY, PROTOCOL_VERSION, Welcome, WireError};
use biha_core::*;
use proptest::collection::vec;
use proptest::prelude::*;

fn frames(numbers: &mut Numbers) -> Vec<(Envelope, Vec<u8>)> {
    let mut frames = Vec::new();
    for messages in Numbers::MESSAGES {
        for message in messages(numbers) {
            let envelope = numbers.envelope(message);
            let bytes = wire::encode(&envelope).unwrap();
            frames.push((envelope, bytes));
        }
    }
    frames
}

fn with_crc(mut frame: Vec<u8>) -> Vec<u8> {
    let crc = crc32c::crc32c_append(crc32c::crc32c(&frame[..18]), &frame[HEADER_SIZE..]);
    frame[18..22].copy_from_slice(&crc.to_le_bytes());
    frame
}

/// The names of fields and variants are part of the format.
#[test]
fn the_messages_have_their_golden_frames() {
    let all: Vec<u8> = frames(&mut Numbers::counting()).into_iter().flat_map(|(_, bytes)| bytes).collect();
    crate::support::golden("wire-v5", &all);
}

#[test]
fn a_field_of_a_later_release_is_ignored() {
    let envelope = Numbers::counting().envelope(Message::ReplayQuery);
    let mut bytes = wire::encode(&envelope).unwrap();
    // The head of the envelope's map has the number of its entries. The new entry is "new": [1, "x"].
    bytes[HEADER_SIZE] += 1;
    bytes.extend(b"\x63new\x82\x01\x61x");
    let length = (bytes.len() - HEADER_SIZE) as u32;
    bytes[6..10].copy_from_slice(&length.to_le_bytes());
    let bytes = with_crc(bytes);
    assert_eq!(wire::decode(&bytes), Ok(Some((envelope, bytes.len()))));
}

#[test]
fn a_greeting_proves_a_supported_revision() {
    let mut numbers = Numbers::counting();
    let hello = numbers.messages().remove(0);
    let hello = numbers.envelope(hello);
    for reader in [wire::OLDEST_REVISION, wire::REVISION] {
        let greeting = wire::encode_greeting(&hello, reader).unwrap();
        assert_eq!(greeting[4], if reader == wire::REVISION { 5 } else { 4 });
        assert_eq!(wire::announced_revision(&greeting), Some(wire::REVISION));
    }
    let old = |message| wire::encode_for(&Envelope { message, ..hello }, wire::OLDEST_REVISION).unwrap();
    for (revision, proven) in [(3, None), (5, None), (6, Some(6))] {
        let frames = [hello.message.clone(), Message::Reads(3), Message::Reads(revision)].map(old).concat();
        assert_eq!(wire::announced_revision(&frames), proven);
    }
}

#[test]
fn the_epoch_is_the_upper_half_of_the_counter() {
    let version = ConfigVersion { epoch: 2, term: Term(7), seq: 5, leader: NodeId(3) };
    let released = wire::pack(&(Term(7), 0x2_0000_0005_u64, NodeId(3))).unwrap();
    assert_eq!(wire::unpack(&released), Ok(version));
    assert_eq!(wire::pack(&version), Ok(released));
}

#[test]
fn welcome_has_its_golden_frame() {
    let welcome = Welcome { node: NodeId(3), incarnation: Incarnation(77), tag: 5 };
    let bytes = wire::encode_welcome(ClusterId(0x1122_3344_5566_7788), &welcome).unwrap();
    crate::support::golden("wire-v1-welcome", &bytes);
    assert_eq!(wire::decode_welcome(&bytes), Ok(Some((welcome, bytes.len()))));
}

#[test]
fn every_cut_asks_for_more() {
    for (envelope, bytes) in frames(&mut Numbers::counting()) {
        for cut in 0..bytes.len() {
            let kind = crate::support::kind(&envelope.message);
            assert_eq!(wire::decode(&bytes[..cut]), Ok(None), "{kind} cut at {cut}");
        }
    }
}

#[test]
fn every_flipped_bit_is_seen() {
    for (envelope, bytes) in frames(&mut Numbers::counting()) {
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            if (6..10).contains(&(bit / 8)) {
                // With a greater length, the decoder waits for more bytes. Then the checksum does not match.
                bad.resize(bytes.len() + MAX_BODY, 0);
            }
            let result = wire::decode(&bad);
            assert!(result.is_err(), "{} bit {bit}: {result:?}", crate::support::kind(&envelope.message));
        }
    }
}

#[test]
fn too_large_a_length_is_refused_before_the_body_comes() {
    let (_, mut bytes) = frames(&mut Numbers::counting()).remove(0);
    bytes[6..10].copy_from_slice(&(MAX_BODY as u32 + 1).to_le_bytes());
    assert_eq!(wire::decode(&bytes[..10]), Err(WireError::TooLarge(MAX_BODY + 1)));
    bytes[6..10].copy_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(wire::decode(&bytes), Err(WireError::TooLarge(u32::MAX as usize)));
}

#[test]
fn too_large_a_message_is_not_encoded() {
    let mut numbers = Numbers::counting();
    let error = CommandError::Failed("x".repeat(MAX_BODY));
    let envelope = numbers.envelope(Message::ForwardReply { request: 1, result: Err(error) });
    assert!(matches!(wire::encode(&envelope), Err(WireError::TooLarge(_))));
}

#[test]
fn another_version_is_named() {
    let (_, mut bytes) = frames(&mut Numbers::counting()).remove(0);
    for version in [0, PROTOCOL_VERSION + 1] {
        bytes[4..6].copy_from_slice(&version.to_le_bytes());
        assert_eq!(wire::decode(&bytes[..6]), Err(WireError::Version(version)));
    }
}

#[test]
fn other_protocols_are_seen_at_once() {
    for other in [&b"G"[..], b"\x16\x03\x01", b"\0\0\0\x08\x04\xd2\x16\x2f"] {
        assert_eq!(wire::decode(other), Err(WireError::Magic));
    }
}

#[test]
fn header_and_envelope_must_name_one_cluster() {
    let mut numbers = Numbers::counting();
    let message = Message::Goodbye(Goodbye::Fault);
    let envelope = numbers.envelope(message);
    let mut bytes = wire::encode(&envelope).unwrap();
    bytes[10..18].copy_from_slice(&9u64.to_le_bytes());
    let bytes = with_crc(bytes);
    assert_eq!(Header::read(&bytes).unwrap().unwrap().cluster, ClusterId(9));
    let expected = WireError::Cluster { header: ClusterId(9), envelope: envelope.cluster };
    assert_eq!(wire::decode(&bytes), Err(expected));
}

#[test]
fn a_lying_length_inside_the_body_allocates_nothing() {
    // The text at the end claims to be 2^60 bytes long.
    let reply = Message::ForwardReply { request: 1, result: Err(CommandError::Failed(String::new())) };
    let mut bytes = wire::encode(&Numbers::counting().envelope(reply)).unwrap();
    assert_eq!(bytes.pop(), Some(0x60), "the head of an empty text");
    bytes.push(0x7b);
    bytes.extend((1u64 << 60).to_be_bytes());
    let length = (bytes.len() - HEADER_SIZE) as u32;
    bytes[6..10].copy_from_slice(&length.to_le_bytes());
    assert!(matches!(wire::decode(&with_crc(bytes)), Err(WireError::Body(_))));
}

proptest! {
    #[test]
    fn frames_come_back_as_they_were(numbers in vec(any::<u64>(), 1..64), rest in vec(any::<u8>(), 0..40)) {
        for (envelope, mut bytes) in frames(&mut Numbers(numbers, 0)) {
            let size = bytes.len();
            bytes.extend_from_slice(&rest);
            prop_assert_eq!(wire::decode(&bytes), Ok(Some((envelope, size))));
        }
    }

    #[test]
    fn no_bytes_panic(bytes in vec(any::<u8>(), 0..400)) {
        let _ = wire::decode(&bytes);
        for version in 1..=PROTOCOL_VERSION as u8 {
            let length = (bytes.len() as u32).to_le_bytes();
            let framed = [b"BIHA", &[version, 0][..], &length, &[0; 12], &bytes].concat();
            for framed in [[b"BIHA", &[version, 0][..], &bytes].concat(), with_crc(framed)] {
                let _ = wire::decode(&framed);
                let _ = wire::decode_welcome(&framed);
            }
        }
    }
}
