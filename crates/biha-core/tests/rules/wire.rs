//! The format of frames: version 1 never changes, and no received bytes can do harm.

use crate::support::Numbers;
use biha_core::wire::{self, HEADER_SIZE, Header, MAX_BODY, PROTOCOL_VERSION, Welcome, WireError};
use biha_core::*;
use proptest::collection::vec;
use proptest::prelude::*;

fn frames(numbers: &mut Numbers) -> Vec<(Envelope, Vec<u8>)> {
    let mut frames = Vec::new();
    for messages in [
        Numbers::messages,
        Numbers::messages_of_version_2,
        Numbers::messages_of_version_3,
        Numbers::messages_of_version_4,
    ] {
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

#[test]
fn every_kind_has_its_golden_frame() {
    for (envelope, bytes) in frames(&mut Numbers::counting()) {
        let name = format!("wire-v{}-{}", bytes[4], crate::support::kind(&envelope.message));
        crate::support::golden(&name, &bytes);
        let old = crate::support::read_golden(&name);
        assert_eq!(wire::decode(&old), Ok(Some((envelope, old.len()))), "{name}");
    }
}

/// A node of biha 0.1.0 reads version 1 only.
#[test]
fn service_mode_alone_needs_version_2() {
    let version = |message| wire::encode(&Numbers::counting().envelope(message)).unwrap()[4];
    let mut numbers = Numbers::counting();
    assert!(numbers.messages().into_iter().all(|message| version(message) == 1));
    assert!(numbers.messages_of_version_2().into_iter().all(|message| version(message) == 2));
    let command = Command::Set(vec![Setting::Minnodes(None)]);
    assert_eq!(version(Message::Forward { request: 1, command }), 1);
}

/// Released nodes would end the connection if they got a frame of a later version.
#[test]
fn a_node_gets_only_what_it_has_announced() {
    let mut numbers = Numbers::counting();
    for message in numbers.messages_of_version_3() {
        assert!(!wire::can_read(wire::UNANNOUNCED, &message) && wire::can_read(3, &message));
    }
    let released = [numbers.messages(), numbers.messages_of_version_2()].concat();
    assert!(released.iter().all(|message| wire::can_read(wire::UNANNOUNCED, message)));
    for message in numbers.messages_of_version_4() {
        let is_optional = !matches!(message, Message::Config(_) | Message::Forward { .. });
        assert_eq!(wire::can_read(3, &message), is_optional, "{message:?}");
        if is_optional {
            assert_eq!(
                wire::encode_for(&numbers.envelope(message), 3).unwrap()[4],
                1,
                "every release reads it"
            );
        }
    }
}

#[test]
fn a_health_report_goes_only_to_nodes_that_read_it() {
    let envelope = Numbers::counting().envelope(Message::Health(b"{}".to_vec()));
    assert!(!wire::can_read(4, &envelope.message) && wire::can_read(wire::REVISION, &envelope.message));
    let bytes = wire::encode(&envelope).unwrap();
    assert_eq!(wire::decode(&bytes), Ok(Some((envelope, bytes.len()))));
}

#[test]
fn only_the_first_page_of_the_slots_goes_to_an_earlier_release() {
    let mut all = Vec::new();
    for (index, first_reader) in [(0, 3), (1, 6)] {
        let page = Some(biha_core::Page { serial: 7, index, count: 2 });
        let message = Message::LeaderWal(biha_core::LeaderWal { page, ..Default::default() });
        assert_eq!((1..=wire::REVISION).find(|reader| wire::can_read(*reader, &message)), Some(first_reader));
        let envelope = Numbers::counting().envelope(message);
        let bytes = wire::encode(&envelope).unwrap();
        assert_eq!(wire::decode(&bytes), Ok(Some((envelope, bytes.len()))));
        all.extend(bytes);
    }
    crate::support::golden("wire-v4-slot-pages", &all);
}

#[test]
fn only_a_drain_other_than_the_default_needs_version_4() {
    let forward = |drain| Message::Forward { request: 1, command: Command::set_leader(NodeId(2), drain) };
    assert!(wire::can_read(wire::UNANNOUNCED, &forward(Drain::DEFAULT)));
    let mut all = Vec::new();
    for drain in [Drain::NONE, Drain { timeout: 2000, on_timeout: OnDrainTimeout::Cancel, budget: 9000 }] {
        let envelope = Numbers::counting().envelope(forward(drain));
        assert!(!wire::can_read(3, &envelope.message));
        let bytes = wire::encode(&envelope).unwrap();
        assert_eq!(wire::decode(&bytes), Ok(Some((envelope, bytes.len()))));
        all.extend(bytes);
    }
    crate::support::golden("wire-v4-drain", &all);
}

#[test]
fn an_older_leader_gets_a_switchover_without_its_budget() {
    let forward = |command| Numbers::counting().envelope(Message::Forward { request: 1, command });
    let released = wire::encode(&forward(Command::SetLeader(NodeId(2))));
    for budget in [1, 2000, u32::MAX] {
        for drain in [Drain::default_within(budget), Drain { budget, ..Drain::DEFAULT }] {
            let envelope = forward(Command::set_leader(NodeId(2), drain));
            assert!(wire::can_read(wire::UNANNOUNCED, &envelope.message));
            assert_eq!(wire::encode_for(&envelope, 3), released);
            let bytes = wire::encode(&envelope).unwrap();
            assert_eq!(wire::decode(&bytes), Ok(Some((envelope, bytes.len()))));
        }
    }
}

#[test]
fn max_loss_needs_version_4() {
    let set = |bound, when| Message::Forward {
        request: 1,
        command: Command::Set(vec![Setting::MaxLoss(bound, when)]),
    };
    let mut config = Numbers::counting().config();
    config.settings.max_loss = Some(MaxLoss::Time(500));
    let mut all = Vec::new();
    for message in [
        Message::Config(Box::new(config)),
        set(Some(MaxLoss::Bytes(1 << 20)), WhenUnavailable::Wait),
        set(Some(MaxLoss::Time(500)), WhenUnavailable::Continue),
        set(None, WhenUnavailable::Wait),
    ] {
        let envelope = Numbers::counting().envelope(message);
        assert!(!wire::can_read(3, &envelope.message));
        let bytes = wire::encode(&envelope).unwrap();
        assert_eq!(wire::decode(&bytes), Ok(Some((envelope, bytes.len()))));
        all.extend(bytes);
    }
    crate::support::golden("wire-v4-max_loss", &all);
}

#[test]
fn edits_of_the_schedule_need_version_4() {
    let step = Some(JobStep { node: NodeId(1), server_start: 2, successor: Some(NodeId(3)) });
    let progress = Some(JobProgress { since: 4, remaining: vec![NodeId(1)], step });
    let based_on = ConfigVersion::default();
    let mut all = Vec::new();
    for edit in [
        ScheduleEdit::Add(5, Task::Restart { if_pending: true, node: Some(NodeId(6)) }),
        ScheduleEdit::Add(7, Task::Switchover { to: None }),
        ScheduleEdit::Cancel(Operation::Switchover),
        ScheduleEdit::Advance { operation: Operation::Restart, based_on, progress },
    ] {
        let command = Command::Schedule(Box::new(edit), Some("why".to_owned()));
        let envelope = Numbers::counting().envelope(Message::Forward { request: 1, command });
        assert!(!wire::can_read(3, &envelope.message));
        let bytes = wire::encode(&envelope).unwrap();
        assert_eq!(wire::decode(&bytes), Ok(Some((envelope, bytes.len()))));
        all.extend(bytes);
    }
    crate::support::golden("wire-v4-schedule", &all);
}

/// Release 0.3.0 sends and expects these messages as forwarded commands and replies.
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
        (Message::ReplayReply(Some(Lsn(0x1_0000_002A))), reply((1 << 63) + 2, position)),
        (Message::ReplayReply(None), reply((1 << 63) + 2, Err(CommandError::NoLeader))),
    ] {
        let (sent, bytes) = (envelope(message), wire::encode(&envelope(released)).unwrap());
        assert_eq!(wire::encode(&sent).as_ref(), Ok(&bytes), "{sent:?}");
        assert_eq!(wire::decode(&bytes), Ok(Some((sent, bytes.len()))));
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
fn a_seal_has_its_golden_frame() {
    let mut numbers = Numbers::counting();
    let sealed_at = Some(Position { timeline: 7, lsn: Lsn(0x300_0028) });
    let heartbeat = Heartbeat { sealed_at, ..numbers.heartbeat() };
    let envelope = numbers.envelope(Message::Heartbeat(Box::new(heartbeat)));
    let bytes = wire::encode(&envelope).unwrap();
    assert_eq!(wire::decode(&bytes), Ok(Some((envelope, bytes.len()))));
    crate::support::golden("wire-v4-seal", &bytes);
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
    let end = bytes.len();
    bytes[end - 8..].copy_from_slice(&(1u64 << 60).to_le_bytes());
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

#[test]
fn verification_and_replicated_wal_are_optional_fields() {
    let mut numbers = Numbers::counting();
    let replicated =
        Some(ReplicatedWal { end: Position { timeline: 7, lsn: Lsn(0x300_0028) }, is_missing: true });
    let heartbeat = Heartbeat { unverified: [NodeId(2)].into(), replicated, ..numbers.heartbeat() };
    let mut all = Vec::new();
    for message in [
        Message::Heartbeat(Box::new(heartbeat)),
        Message::HeartbeatAck(HeartbeatAck { is_unverified: true, ..numbers.ack() }),
        Message::PreVote(VoteRequest { is_last_resort: true, ..numbers.request() }),
        Message::PreVoteReply(VoteReply { is_unverified: true, replicated, ..numbers.reply() }),
        Message::PreVoteReply(VoteReply { stands_instead: true, ..numbers.reply() }),
    ] {
        let envelope = numbers.envelope(message);
        assert_eq!(wire::encode_for(&envelope, 3).unwrap()[4], 1, "every release reads it");
        let bytes = wire::encode(&envelope).unwrap();
        assert_eq!(wire::decode(&bytes), Ok(Some((envelope, bytes.len()))));
        all.extend(bytes);
    }
    crate::support::golden("wire-v4-integrity", &all);
}

#[test]
fn a_repair_event_is_not_sent_to_releases_that_lack_its_kind() {
    let event = Event {
        kind: EventKind::Repair,
        term: Term(2),
        leader: None,
        position: None,
        cause: String::new(),
        steps: Vec::new(),
    };
    let record = EventRecord { node: NodeId(1), incarnation: Incarnation(1), seq: 1, at: 0, event };
    let envelope = Numbers::counting().envelope(Message::Event(Box::new(record)));
    assert!(!wire::can_read(wire::UNANNOUNCED, &envelope.message));
    let bytes = wire::encode_for(&envelope, 3).unwrap();
    assert_eq!(wire::decode(&bytes), Ok(Some((envelope, bytes.len()))));
}

#[test]
fn the_replay_lag_travels_in_numbered_fields() {
    let mut numbers = Numbers::counting();
    let report = ReplayReport { backlog: 1 << 30, rate: WalRate::new(1 << 20), is_held: true };
    let settings = Settings { max_replay_lag: Some(2000), ..Settings::default() };
    let mut all = Vec::new();
    for (message, first_reader) in [
        (
            Message::Heartbeat(Box::new(Heartbeat {
                replay: ReplayOutlook([(NodeId(2), report)].into()),
                ..numbers.heartbeat()
            })),
            1,
        ),
        (Message::HeartbeatAck(HeartbeatAck { replay: Some(report), ..numbers.ack() }), 1),
        (Message::Config(Box::new(ClusterConfig { settings, ..ClusterConfig::default() })), 4),
        (Message::Forward { request: 1, command: Command::Set(vec![Setting::MaxReplayLag(None)]) }, 5),
    ] {
        assert_eq!((1..=wire::REVISION).find(|reader| wire::can_read(*reader, &message)), Some(first_reader));
        let envelope = numbers.envelope(message);
        let bytes = wire::encode(&envelope).unwrap();
        assert_eq!(wire::decode(&bytes), Ok(Some((envelope, bytes.len()))));
        all.extend(bytes);
    }
    crate::support::golden("wire-v4-replay-lag", &all);
}
