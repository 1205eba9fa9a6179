use biha_core::{Doubt, Findings, Lsn, Position, Standing, Term, wire};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::*;
use crate::backups::{Lost, Rehearsal, RehearsalResult, SlotFate};
use crate::losses::{Loss, Succession};
use crate::{Code, Severity};

const NODES: usize = 3;
const KINDS_OF_CHANGES: u8 = 15;
/// The times have as many digits as real times.
const EPOCH: WallTime = 1_800_000_000_000_000;

#[test]
fn the_record_has_its_released_format() {
    let content = include_str!("../../../../pg_test/golden/records/incidents.json");
    let with_later_fields =
        content.replace(r#"},"choices""#, r#","restore":null,"foreign_timelines":{}},"choices""#);
    assert_eq!(RECORD.rewritten(content).unwrap(), with_later_fields);
}

/// Makes one kind of change on a node. `number` selects the subject and the values, and `suspects` is the size of the cluster.
fn change(record: &mut Incidents, node: NodeId, kind: u8, number: u32, suspects: u32) {
    let at = EPOCH + WallTime::from(number);
    let term = Term(number);
    let is_even = number.is_multiple_of(2);
    let name = format!("{number:063}");
    match kind {
        0 => drop(record.ledger.note_leadership(node, term, 0, is_even)),
        1 => record.ledger.note_succession(Term(number + 1), 0, Succession::Failover, at),
        2 => record.ledger.add_losses(&[Loss {
            timeline: number,
            fork: Position { timeline: number, lsn: Lsn(1 << 44) },
            commits: u64::from(node.0),
            is_acknowledged: false,
            is_complete: is_even,
            is_saved: is_even,
            node,
            period: Some((at, at)),
            found_at: at,
        }]),
        3 => {
            let doubt = Doubt::new(Standing::Disputed, &name.repeat(10));
            let suspects = [(NodeId(1 + number % suspects), doubt)].into();
            record.doubts.apply(
                &DoubtChange::Compared(Findings { suspects, ..Findings::default() }),
                term,
                NODES,
            );
        }
        4 => record.doubts.apply(&DoubtChange::DeclareIntact(NodeId(1 + number % suspects)), term, NODES),
        5 => record.rollback = record.rollback.max(Some(Rollback { number, replaces: at, version: 1 })),
        6 => {
            let lost = Lost::Slot { name, fate: SlotFate::Repair };
            record.backups.apply(BackupChange::Report { lost, node, at });
        }
        7 => {
            record.backups.apply(BackupChange::UnbrokenSince(is_even.then_some(at)));
            record.backups.apply(BackupChange::NoteForeignTimeline { timeline: number, at });
        }
        8 => record.backups.apply(BackupChange::AddUnconfirmed { first: 1, last: u64::from(number) }),
        9 => record.backups.apply(BackupChange::ConfirmUpTo(u64::from(number))),
        10 => {
            let rehearsal = Rehearsal { at, result: RehearsalResult::Different, detail: name.repeat(10) };
            record.backups.apply(BackupChange::Rehearsal(rehearsal));
        }
        11 => {
            record.acknowledge(
                &Problem::new(Code::DatabaseUnusable, Severity::Warning, "", "").about(name),
                at,
            );
        }
        12 => record.backups.apply(BackupChange::NoteRestore { timeline: number, at }),
        13 => record.backups.apply(BackupChange::NoteBackup(number)),
        _ => {
            if let Some(open) = record.problems().first() {
                record.acknowledge(open, at);
            }
        }
    }
}

fn merged(records: &[&Incidents]) -> Incidents {
    let mut result = records[0].clone();
    for record in &records[1..] {
        result.merge(record);
    }
    result
}

proptest! {
    #![proptest_config(Config { cases: 60, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    /// Each step is a change on one node, or the receipt of another node's copy. Long runs exceed the limits of the lists.
    #[test]
    fn the_copies_converge_in_any_order(
        steps in prop::collection::vec((0..NODES, 0..=KINDS_OF_CHANGES, 0..150_u32), 0..2000),
    ) {
        let mut copies: [Incidents; NODES] = Default::default();
        for (index, kind, number) in steps {
            if kind == KINDS_OF_CHANGES {
                let received = copies[number as usize % NODES].clone();
                copies[index].merge(&received);
            } else {
                change(&mut copies[index], NodeId(index as u32 + 1), kind, number, NODES as u32);
            }
        }
        let [a, b, c] = &copies;
        let all = merged(&[a, b, c]);
        prop_assert_eq!(&merged(&[c, b, a]), &all);
        prop_assert_eq!(&merged(&[b, &merged(&[a, c])]), &all);
        prop_assert_eq!(&merged(&[&all, a, &all]), &all);
    }
}

/// That encoding has no field names, so no field may be skipped.
#[test]
fn the_record_survives_the_encoding_of_shared_memory() {
    let mut record = Incidents::default();
    for kind in 0..KINDS_OF_CHANGES {
        let bytes = wire::pack(&record).unwrap();
        assert_eq!(wire::unpack::<Incidents>(&bytes).unwrap(), record);
        change(&mut record, NodeId(1), kind, 2, 3);
    }
}

#[test]
fn a_full_record_fits_into_one_message() {
    const NODES_IN_DOUBT: u32 = 32;
    let mut record = Incidents::default();
    for number in 1000..1200 {
        for kind in 0..KINDS_OF_CHANGES {
            change(&mut record, NodeId(64), kind, number, NODES_IN_DOUBT);
        }
    }
    let size = serde_json::to_vec(&record).unwrap().len();
    assert!((48 << 10..wire::MAX_BODY - 1024).contains(&size), "{size} bytes");
}
