//! Proves that the WAL of a crashed primary after a fork has left no trace in the data files, so that this tail can be trimmed.
//!
//! If every write that had to wait for the tail's flush is still undone, the files are as after a crash just before that flush. Two kinds
//! of writes leave no LSN, and need no check:
//!
//! - A **hint bit** about a transaction of the tail. Hints are logged, so the page has a full-page image since the last checkpoint. If the
//!   image precedes the fork, crash recovery overwrites the page. Otherwise the image is in the tail, and the page's LSN shows the write.
//! - A cleared bit of the **visibility map**. Any crash can leave such a bit, and it only causes a visit to the page.
//!
//! Files of new relations do not wait for a flush. They remain as after any crash; `replay/orphaned_files.rs` removes them if
//! their number is used again.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

use biha_core::{Lsn, Position};

use super::history;
use crate::pg::block::{self, Stored};
use crate::pg::control::ControlFile;
use crate::pg::wal_effects::{ChangedPage, Effect};
use crate::pg::walreader::{Files, WalReader};

/// A longer tail, in bytes, is not examined. This bounds the delay of crash recovery, and the memory for the list of pages.
const MAX_LENGTH: u64 = 256 << 20;
/// pg_xact has two bits for each transaction, and 32 pages in each file (clog.c, slru.h).
const TRANSACTIONS_PER_BYTE: u32 = 4;
const TRANSACTIONS_PER_FILE: u32 = TRANSACTIONS_PER_BYTE * block::SIZE as u32 * 32;

/// What the WAL after a fork is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tail {
    /// No complete record follows the fork.
    Empty,
    /// None of its changes has reached the data files.
    Unwritten,
}

/// Examines the WAL after `fork`. The error says why the WAL cannot be trimmed. Nothing may have been replayed since the crash.
/// `between_records` lets the process handle signals.
pub fn examine(control: &ControlFile, fork: Position, between_records: impl Fn()) -> Result<Tail, String> {
    let own = history::read(fork.timeline).map_err(|error| error.to_string())?;
    let mut reader = WalReader::new(Files::of_server(super::DIR), own).ok_or("out of memory")?;
    reader.seek(fork.lsn).ok_or("the record before the fork cannot be read")?;
    let (mut tail, mut seen) = (Tail::Empty, HashSet::new());
    while let Some((record, effect)) = reader.next_with_effect() {
        if std::mem::replace(&mut tail, Tail::Unwritten) == Tail::Empty {
            check_control_file(control, fork.lsn)?;
        }
        if record.end.0 - fork.lsn.0 > MAX_LENGTH {
            return Err(format!("more than {} MB follow the fork", MAX_LENGTH >> 20));
        }
        match effect {
            Effect::Pages(pages) => {
                for page in pages.into_iter().filter(|page| seen.insert(page.place)) {
                    check_page(page, fork.lsn, control.checksums)?;
                }
            }
            Effect::Outcomes(transactions) => transactions.into_iter().try_for_each(check_transaction)?,
            Effect::Other(kind) => {
                return Err(format!("the {kind} record at {} may have changed files", record.start));
            }
        }
        between_records();
    }
    Ok(tail)
}

fn check_control_file(control: &ControlFile, fork: Lsn) -> Result<(), &'static str> {
    if control.checkpoint >= fork || control.min_recovery > fork {
        Err("the last checkpoint or the minimum recovery point is after the fork")
    } else if !control.logs_page_images {
        Err("full_page_writes was off, or hint bits were not logged")
    } else {
        Ok(())
    }
}

/// Checks a page at the tail's first reference to it.
fn check_page(page: ChangedPage, fork: Lsn, has_checksums: bool) -> Result<(), String> {
    let problem = match block::read_file(&page.place) {
        Stored::Nothing => return Ok(()),
        Stored::Damaged { why, .. } => format!("is corrupt: {why}"),
        Stored::Sound(stored) if stored.lsn() > fork => "was written after the fork".to_owned(),
        // A torn write may have kept the old header, and the only image that would repair the page is in the tail.
        Stored::Sound(stored) if page.is_replaced && !has_checksums && !stored.is_empty() => {
            "may be torn, and data checksums are off".to_owned()
        }
        Stored::Sound(_) => return Ok(()),
    };
    Err(format!("block {} of \"{}\" {problem}", page.place.block, page.place.relation_path().display()))
}

fn check_transaction(xid: u32) -> Result<(), String> {
    match has_status("pg_xact".as_ref(), xid) {
        Ok(false) => Ok(()),
        Ok(true) => Err(format!("pg_xact has the outcome of transaction {xid}")),
        Err(error) => Err(format!("pg_xact cannot be read: {error}")),
    }
}

/// Do the files in `directory` record this transaction as anything but in progress?
fn has_status(directory: &Path, xid: u32) -> io::Result<bool> {
    let file = directory.join(format!("{:04X}", xid / TRANSACTIONS_PER_FILE));
    let offset = xid % TRANSACTIONS_PER_FILE / TRANSACTIONS_PER_BYTE;
    let mut byte = [0];
    match File::open(file).and_then(|file| file.read_exact_at(&mut byte, offset.into())) {
        Ok(()) => Ok((byte[0] >> (xid % TRANSACTIONS_PER_BYTE * 2)) & 0b11 != 0),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn each_transaction_has_its_own_two_bits() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("000A"), [0, 0b11_00_10_01]).unwrap();
        let first = 10 * 1_048_576;
        let ended: Vec<u32> =
            (first - 4..first + 12).filter(|xid| has_status(directory.path(), *xid).unwrap()).collect();
        assert_eq!(ended, [first + 4, first + 5, first + 7]);
    }
}
