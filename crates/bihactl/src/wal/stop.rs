//! Finds where a recovery must stop so that nothing from after its target takes effect.
//!
//! PostgreSQL stops at the first commit after a target time, and replays all records before that commit. Some of them need no commit:
//! DROP DATABASE has removed the files by then, and setval() has changed the sequence.

use anyhow::Result;
use biha_core::Lsn;

use super::records::{ArchivedWal, Record};
use super::times::UtcTime;

const TRANSACTIONS: &str = "Transaction";
/// DROP DATABASE first marks its row in pg_database as invalid. No other table in the tablespace pg_global is updated in place.
const SHARED_CATALOG: &str = " rel 1664/0/";

/// A target before whose commit or rollback PostgreSQL stops.
#[derive(Clone, Debug)]
pub enum Boundary {
    Time { time: UtcTime, is_exclusive: bool },
    Transaction(u32),
}

impl Boundary {
    /// Whether PostgreSQL stops before this end of a transaction.
    fn stops_at(&self, end: Record<'_>) -> bool {
        match self {
            Boundary::Time { .. } => self.has_passed(end),
            Boundary::Transaction(xid) => ended_transaction(end) == *xid,
        }
    }

    /// If this is true for no record up to some position, PostgreSQL stops after that position.
    fn has_passed(&self, record: Record<'_>) -> bool {
        match self {
            Boundary::Time { time, is_exclusive } => UtcTime::find(record.description)
                .is_some_and(|own| own > *time || *is_exclusive && own == *time),
            // Transaction IDs wrap around (`TransactionIdPrecedes` in transam.c).
            Boundary::Transaction(xid) => ended_transaction(record).wrapping_sub(*xid).cast_signed() >= 0,
        }
    }
}

fn ends_transaction(record: Record<'_>) -> bool {
    record.manager == TRANSACTIONS
        && ["COMMIT", "ABORT", "COMMIT_PREPARED", "ABORT_PREPARED"].contains(&record.kind())
}

/// The end of a prepared transaction has that transaction's ID in its description.
fn ended_transaction(end: Record<'_>) -> u32 {
    let prepared = end.description.split([' ', ':']).nth(1).filter(|_| end.kind().ends_with("_PREPARED"));
    prepared.and_then(|xid| xid.parse().ok()).unwrap_or(end.xid)
}

/// The records since the last transaction that belongs to the target.
#[derive(Default)]
struct Gap {
    /// The first of them that takes effect without a commit.
    first_effect: Option<Lsn>,
    /// PostgreSQL's own stop has been reached.
    is_complete: bool,
}

impl Gap {
    fn add(&mut self, record: Record<'_>, boundary: &Boundary) {
        if self.is_complete {
            return;
        }
        let takes_effect = match (record.manager, record.kind()) {
            _ if ends_transaction(record) => {
                self.is_complete = boundary.stops_at(record);
                if !self.is_complete {
                    self.first_effect = None;
                }
                return;
            }
            (TRANSACTIONS, "PREPARE")
                if matches!(boundary, Boundary::Time { .. }) && boundary.has_passed(record) =>
            {
                true
            }
            // A recovery cannot stop before the end of its backup.
            (TRANSACTIONS, "PREPARE") | ("XLOG", "BACKUP_END") => {
                self.first_effect = None;
                return;
            }
            ("Database" | "Tablespace" | "Sequence", _) => true,
            ("Heap", "INPLACE") => record.description.contains(SHARED_CATALOG),
            _ => false,
        };
        if takes_effect {
            self.first_effect.get_or_insert(record.start);
        }
    }
}

/// The record before which a recovery from `start` must stop. `None` if PostgreSQL's own stop is right, or is not in the archive.
pub fn find(wal: &ArchivedWal<'_>, start: Lsn, boundary: &Boundary) -> Result<Option<Lsn>> {
    let mut gap = Gap::default();
    wal.scan(approach(wal, start, boundary)?, u64::MAX, &[], |record| {
        gap.add(record, boundary);
        gap.is_complete
    })?;
    Ok(gap.first_effect.filter(|_| gap.is_complete))
}

/// A position shortly before the boundary. The number of files that are read grows with the logarithm of the distance.
fn approach(wal: &ArchivedWal<'_>, start: Lsn, boundary: &Boundary) -> Result<Lsn> {
    // No transaction before the boundary is known to end in the segment `late` or after it.
    let (mut early, mut late, mut step) = (start, u64::MAX, 1_u64);
    loop {
        let segment = wal.size.containing(early);
        let probe = segment + step.min((late - segment) / 2);
        if probe == segment {
            return Ok(early);
        }
        step = step.saturating_mul(2);
        let (mut last_end, mut has_passed) = (None, false);
        wal.scan(wal.size.start(probe), late, &[TRANSACTIONS], |record| {
            if ends_transaction(record) {
                last_end = Some(record.start);
                has_passed |= boundary.has_passed(record);
            }
            last_end.is_some()
        })?;
        match last_end.filter(|_| !has_passed) {
            Some(end) => early = end,
            None => late = probe,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE: &str = "Transaction 7 COMMIT 2027-01-05 10:00:00.000000 UTC";
    const AFTER: &str = "Transaction 8 COMMIT 2027-01-05 12:00:00.000000 UTC; inval msgs: catcache 21";
    const INVALID: &str = "Heap 0 INPLACE off 4, blkref #0: rel 1664/0/1262 blk 0";
    const INSERT: &str = "Heap 8 INSERT off 2 flags 0x00, blkref #0: rel 1663/5/16384 blk 0";
    const SEQUENCE: &str = "Sequence 8 LOG rel 1663/5/16390, blkref #0: rel 1663/5/16390 blk 0";

    fn at_eleven() -> Boundary {
        let time = UtcTime::find("2027-01-05 11:00:00.000000").expect("a time");
        Boundary::Time { time, is_exclusive: false }
    }

    /// The index of the record before which the recovery must stop. Each record has its resource manager, ID and description.
    fn stop(boundary: &Boundary, records: &[&str]) -> Option<u64> {
        let mut gap = Gap::default();
        for (index, text) in records.iter().enumerate() {
            let [manager, xid, description] = Vec::from_iter(text.splitn(3, ' '))[..] else {
                panic!("{text}")
            };
            let line = format!(
                "rmgr: {manager:11} len (rec/tot):     34/    34, tx: {xid:>10}, lsn: 0/{index:08X}, prev 0/00000000, desc: {description}"
            );
            gap.add(Record::parse(&line).expect("a record"), boundary);
        }
        gap.first_effect.filter(|_| gap.is_complete).map(|lsn| lsn.0)
    }

    #[test]
    fn the_recovery_stops_before_what_needs_no_commit() {
        let drop = "Database 8 DROP dir 1663/16400";
        assert_eq!(stop(&at_eleven(), &[BEFORE, INSERT, INVALID, drop, AFTER]), Some(2));
        assert_eq!(stop(&at_eleven(), &[SEQUENCE, BEFORE, SEQUENCE, AFTER, drop]), Some(2));
        assert_eq!(stop(&at_eleven(), &["Tablespace 8 DROP 16400", AFTER]), Some(0));
        assert_eq!(stop(&Boundary::Transaction(8), &[BEFORE, INVALID, drop, AFTER]), Some(1));
    }

    #[test]
    fn postgresql_stops_by_itself_where_nothing_would_take_effect() {
        let vacuum = "Heap 0 INPLACE off 4, blkref #0: rel 1663/5/1259 blk 0";
        assert_eq!(stop(&at_eleven(), &[INVALID, BEFORE, INSERT, vacuum, AFTER]), None);
        assert_eq!(stop(&at_eleven(), &[BEFORE, INVALID]), None, "the target is not in the archive");
        assert_eq!(stop(&at_eleven(), &[SEQUENCE, "XLOG 0 BACKUP_END 0/2000028", AFTER]), None);
    }

    #[test]
    fn a_transaction_is_prepared_only_if_it_was_at_the_target() {
        let prepare = |hour| format!("Transaction 9 PREPARE gid x: 2027-01-05 {hour}:30:00.000000 UTC");
        let commit = "Transaction 0 COMMIT_PREPARED 9: 2027-01-05 12:00:00.000000 UTC";
        assert_eq!(stop(&at_eleven(), &[BEFORE, SEQUENCE, &prepare(10), commit]), None);
        assert_eq!(stop(&at_eleven(), &[BEFORE, &prepare(11), commit]), Some(1));
        assert_eq!(stop(&Boundary::Transaction(9), &[&prepare(11), SEQUENCE, commit]), Some(1));
    }
}
