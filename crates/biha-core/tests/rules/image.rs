//! The format of the state files: files of version 1 stay readable, and any damage is detected and named.

use crate::support::Numbers;
use biha_core::image::{
    CONFIG_VERSION, ImageError, STATE_VERSION, decode_config, decode_state, encode_config, encode_state,
};
use biha_core::*;
use proptest::collection::vec;
use proptest::prelude::*;

fn state_image() -> Vec<u8> {
    encode_state(&Numbers::counting().state()).unwrap()
}

fn config_image() -> Vec<u8> {
    encode_config(&Numbers::counting().config()).unwrap()
}

fn with_crc(mut bytes: Vec<u8>) -> Vec<u8> {
    let end = bytes.len() - 4;
    let crc = crc32c::crc32c(&bytes[..end]);
    bytes[end..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

#[test]
fn golden_images_are_read() {
    crate::support::golden("state-v1", &state_image());
    assert_eq!(decode_state(&crate::support::read_golden("state-v1")), Ok(Numbers::counting().state()));
    assert_eq!(decode_config(&crate::support::read_golden("conf-v1")), Ok(Numbers::counting().config()));
    assert_eq!(
        decode_config(&crate::support::read_golden("conf-v2")),
        Ok(Numbers::counting().config_in_service_mode())
    );
    assert_eq!(
        decode_config(&crate::support::read_golden("conf-v3")),
        Ok(Numbers::counting().config_with_sites())
    );
}

/// The released versions have one kind of error for both, and compare its text.
#[test]
fn removal_and_eviction_are_stored_as_released_whatever_their_wording() {
    const RELEASED: &str = "this node was removed from the cluster";
    let image = |kind, text: &str| {
        let error = Some(NodeError { kind, text: text.to_owned(), position: None, leader: None });
        encode_state(&HardState { error, ..Numbers::counting().state() }).unwrap()
    };
    // The number of the kind, and the text with its length.
    let has = |image: &[u8], text: &str| {
        let stored = wire::pack(&(5_u32, text)).unwrap();
        image.windows(stored.len()).any(|bytes| bytes == stored)
    };
    assert!(has(&image(NodeErrorKind::Removed, "reworded"), RELEASED));
    assert!(has(&image(NodeErrorKind::Evicted, "reworded"), "reworded"));
    for kind in [NodeErrorKind::Removed, NodeErrorKind::Evicted] {
        for text in [RELEASED, "reworded"] {
            assert_eq!(decode_state(&image(kind, text)).unwrap().error.unwrap().kind, kind);
        }
    }
}

#[test]
fn the_results_of_a_verification_are_stored_as_released_errors() {
    let state = |kind, text: &str| HardState {
        error: Some(NodeError { kind, text: text.to_owned(), position: None, leader: None }),
        ..Numbers::counting().state()
    };
    for (kind, stored, text) in [
        (NodeErrorKind::VerificationFailed, NodeErrorKind::RewindFailed, "VERIFICATION_FAILED: block 7"),
        (NodeErrorKind::VerificationUndecided, NodeErrorKind::Diverged, "VERIFICATION_UNDECIDED: block 7"),
    ] {
        let (current, released) = (state(kind, "block 7"), encode_state(&state(stored, text)).unwrap());
        assert_eq!(encode_state(&current).unwrap(), released);
        assert_eq!(decode_state(&released), Ok(current));
    }
}

#[test]
fn wal_marks_are_valid_only_for_the_incarnation_that_wrote_them() {
    let mut state = Numbers::counting().state();
    let at = |lsn| Position { timeline: 7, lsn: Lsn(lsn) };
    let marks = WalMarks {
        flushed: Some(at(0x28)),
        replicated: Some(ReplicatedWal { end: at(0x60), is_missing: true }),
    };
    let bytes = image::encode_marks(&state, &marks).unwrap();
    crate::support::golden("flushed-v1", &bytes);
    assert_eq!(image::decode_marks(&state, &bytes), Ok(Some(marks)));
    state.incarnation.0 += 1;
    assert_eq!(image::decode_marks(&state, &bytes), Ok(None));
}

#[test]
fn a_field_of_a_later_release_is_kept() {
    let config = Numbers::counting().config_with_numbered_fields();
    let image = encode_config(&config).unwrap();
    crate::support::golden("conf-v4", &image);
    assert_eq!(decode_config(&crate::support::read_golden("conf-v4")), Ok(config));
    assert_eq!(image[8], 4);
}

#[test]
fn max_loss_has_its_golden_file() {
    let mut config = Numbers::counting().config();
    config.settings.max_loss = Some(biha_core::MaxLoss::Bytes(1 << 20));
    crate::support::golden("conf-v4-max_loss", &encode_config(&config).unwrap());
    assert_eq!(decode_config(&crate::support::read_golden("conf-v4-max_loss")), Ok(config));
}

#[test]
fn the_stop_file_is_valid_only_for_the_incarnation_that_wrote_it() {
    let state = Numbers::counting().state();
    let end = Some(Position { timeline: 3, lsn: Lsn(0x1234) });
    let known = KnownWal { leader: NodeId(2), term: Term(3), seq: 17, end, fate: LeaderFate::Stopped };
    crate::support::golden("stop-v1", &image::encode_stop(&state, &known).unwrap());
    let stored = crate::support::read_golden("stop-v1");
    assert_eq!(image::decode_stop(&state, &stored), Ok(Some(known)));
    let later = HardState { incarnation: Incarnation(state.incarnation.0 + 1), ..state.clone() };
    assert_eq!(image::decode_stop(&later, &stored), Ok(None));
    assert_eq!(image::decode_stop(&HardState { node: NodeId(99), ..state.clone() }, &stored), Ok(None));
    assert!(image::decode_stop(&state, &stored[..stored.len() - 1]).is_err());
}

#[test]
fn every_cut_is_torn() {
    let (state, config) = (state_image(), config_image());
    for cut in 0..state.len() {
        assert!(matches!(decode_state(&state[..cut]), Err(ImageError::Torn { .. })), "cut at {cut}");
    }
    for cut in 0..config.len() {
        assert!(matches!(decode_config(&config[..cut]), Err(ImageError::Torn { .. })), "cut at {cut}");
    }
    let mut longer = state;
    longer.push(0);
    assert!(matches!(decode_state(&longer), Err(ImageError::Torn { .. })));
}

#[test]
fn every_flipped_bit_is_seen() {
    let image = state_image();
    for bit in 0..image.len() * 8 {
        let mut bad = image.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        let error = decode_state(&bad).expect_err("damage");
        match bit / 8 {
            0..8 => assert_eq!(error, ImageError::Magic),
            10..14 => assert!(matches!(error, ImageError::Torn { .. }), "bit {bit}: {error}"),
            _ => assert_eq!(error, ImageError::Checksum, "bit {bit}"),
        }
    }
}

#[test]
fn a_newer_version_is_not_called_damage() {
    let mut state = state_image();
    state[8..10].copy_from_slice(&(STATE_VERSION + 1).to_le_bytes());
    // A newer version may change everything after the version number, so its length must not be used.
    state[10..14].copy_from_slice(&u32::MAX.to_le_bytes());
    let newer = ImageError::Newer { found: STATE_VERSION + 1, known: STATE_VERSION };
    assert_eq!(decode_state(&with_crc(state)), Err(newer));
    let mut config = config_image();
    config[8..10].copy_from_slice(&99u16.to_le_bytes());
    assert_eq!(decode_config(&with_crc(config)), Err(ImageError::Newer { found: 99, known: CONFIG_VERSION }));
}

#[test]
fn one_file_is_not_taken_for_the_other() {
    assert_eq!(decode_state(&config_image()), Err(ImageError::Magic));
    assert_eq!(decode_config(&state_image()), Err(ImageError::Magic));
}

#[test]
fn header_and_body_must_name_one_node() {
    let mut image = state_image();
    image[14] ^= 1;
    assert!(matches!(decode_state(&with_crc(image)), Err(ImageError::Body(_))));
}

#[test]
fn a_state_of_many_elections_is_written() {
    let mut state = Numbers::counting().state();
    let entry = TimelineEntry { term: Term(1), leader: NodeId(1), fork: Lsn(1) };
    state.timelines = (1..50_000).map(|n| (n, entry)).collect();
    let image = encode_state(&state).unwrap();
    assert_eq!(decode_state(&image), Ok(state));
}

proptest! {
    #[test]
    fn images_come_back_as_they_were(numbers in vec(any::<u64>(), 1..64)) {
        let state = Numbers(numbers.clone(), 0).state();
        prop_assert_eq!(decode_state(&encode_state(&state).unwrap()), Ok(state));
        for make in [Numbers::config, Numbers::config_in_service_mode, Numbers::config_with_sites] {
            let config = make(&mut Numbers(numbers.clone(), 0));
            prop_assert_eq!(decode_config(&encode_config(&config).unwrap()), Ok(config));
        }
    }

    #[test]
    fn no_bytes_panic(magic in 0..5usize, bytes in vec(any::<u8>(), 0..300)) {
        let heads = [&b""[..], b"BIHASTAT\x01\0", b"BIHACONF\x01\0", b"BIHACONF\x02\0", b"BIHACONF\x03\0"];
        let mut image = heads[magic].to_vec();
        image.extend_from_slice(&bytes);
        let _ = (decode_state(&image), decode_config(&image));
        if image.len() > 4 {
            let sealed = with_crc(image);
            let _ = (decode_state(&sealed), decode_config(&sealed));
        }
    }
}
