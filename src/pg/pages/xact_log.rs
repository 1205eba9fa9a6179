//! The status of transactions in pg_xact, for callers that look up millions of them.

use std::ffi::c_int;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use pgrx::{PgSqlErrorCode, PgTryBuilder, pg_sys};
use rangemap::RangeInclusiveSet;
use serde::{Deserialize, Serialize};

use super::block::{Page, SIZE};
use crate::pg::{compat, xact};

/// pg_xact has two bits for each transaction, and 32 pages in each file (clog.c, slru.h).
const TRANSACTIONS_PER_BYTE: u32 = 4;
const TRANSACTIONS_PER_PAGE: u32 = TRANSACTIONS_PER_BYTE * SIZE as u32;
const PAGES_PER_FILE: u32 = 32;
/// The cache holds at most 64 MB, which covers the default `autovacuum_freeze_max_age`.
const CACHED_PAGES: usize = 8192;
/// `FirstNormalTransactionId`. Lower IDs have no entry.
pub const FIRST_NORMAL: u32 = 3;

unsafe extern "C-unwind" {
    static max_prepared_xacts: c_int;
}

/// An entry of pg_xact. A transaction that a crash has ended stays in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    InProgress,
    Committed,
    Aborted,
    SubCommitted,
}

impl Status {
    fn from_bits(bits: u8) -> Status {
        [Status::InProgress, Status::Committed, Status::Aborted, Status::SubCommitted]
            [usize::from(bits & 0b11)]
    }
}

/// What a hint bit may state about a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionStatus {
    Committed,
    /// It was rolled back, has crashed, or is in progress. A standby cannot tell the last two apart.
    NotCommitted,
    Prepared,
    /// Its entry has been truncated.
    Forgotten,
}

/// The number of committed transactions from the beginning of a page of pg_xact to a transaction in that page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commits {
    pub last: u32,
    count: u32,
}

impl Commits {
    pub fn first(&self) -> u32 {
        self.last - self.last % TRANSACTIONS_PER_PAGE
    }
}

/// The files of pg_xact, as they were when each page was first needed. This needs no shared memory, and displaces none of the few
/// buffers that commits use.
pub struct StoredLog {
    directory: PathBuf,
    pages: Vec<Option<(u32, Box<Page>)>>,
}

impl Default for StoredLog {
    fn default() -> Self {
        StoredLog { directory: "pg_xact".into(), pages: vec![None; CACHED_PAGES] }
    }
}

impl StoredLog {
    fn page_of(&mut self, xid: u32) -> io::Result<&Page> {
        let number = xid / TRANSACTIONS_PER_PAGE;
        let slot = &mut self.pages[number as usize % CACHED_PAGES];
        let page = match slot.take() {
            Some((cached, page)) if cached == number => page,
            _ => {
                let mut page = Page::empty();
                match File::open(self.directory.join(format!("{:04X}", number / PAGES_PER_FILE))) {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    file => drop(page.read_at(&file?, number % PAGES_PER_FILE)?),
                }
                page
            }
        };
        Ok(&slot.insert((number, page)).1)
    }

    pub fn status(&mut self, xid: u32) -> io::Result<Status> {
        let byte = self.page_of(xid)?.bytes()[(xid % TRANSACTIONS_PER_PAGE / TRANSACTIONS_PER_BYTE) as usize];
        Ok(Status::from_bits(byte >> (xid % TRANSACTIONS_PER_BYTE * 2)))
    }

    fn commits_up_to(&mut self, last: u32) -> io::Result<Commits> {
        let (bytes, whole) =
            (self.page_of(last)?.bytes(), (last % TRANSACTIONS_PER_PAGE / TRANSACTIONS_PER_BYTE) as usize);
        let partial = bytes[whole] & (u8::MAX >> (6 - last % TRANSACTIONS_PER_BYTE * 2));
        let count = bytes[..whole]
            .iter()
            .chain([&partial])
            .map(|byte| (byte & !(byte >> 1) & 0b0101_0101).count_ones())
            .sum();
        Ok(Commits { last, count })
    }

    /// The commits of all transactions before `next` that are not `excluded`, for each page that has any.
    pub fn commits_before(
        &mut self,
        next: u32,
        excluded: &RangeInclusiveSet<u32>,
    ) -> io::Result<Vec<Commits>> {
        let mut all = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let Ok(file) = u16::from_str_radix(&entry?.file_name().to_string_lossy(), 16) else { continue };
            let firsts = (0..PAGES_PER_FILE).filter_map(|page| {
                (u32::from(file) * PAGES_PER_FILE + page).checked_mul(TRANSACTIONS_PER_PAGE)
            });
            for first in firsts.filter(|first| precedes(*first, next)) {
                let last = first + (next.wrapping_sub(first).min(TRANSACTIONS_PER_PAGE) - 1);
                let mut commits = self.commits_up_to(last)?;
                for xid in excluded
                    .overlapping(first..=last)
                    .flat_map(|range| first.max(*range.start())..=last.min(*range.end()))
                {
                    commits.count -= u32::from(self.status(xid)? == Status::Committed);
                }
                all.extend((commits.count > 0).then_some(commits));
            }
        }
        Ok(all)
    }
}

/// pg_xact of the running server.
#[derive(Default)]
pub struct XactLog {
    stored: StoredLog,
    /// The last answer of the server, because neighboring rows often have the same transaction.
    last: Option<(u32, Status)>,
    /// The last transaction that was found not to be prepared, which costs an ERROR each time.
    unprepared: u32,
}

impl XactLog {
    /// ID 0 stands for no transaction, and the other special IDs count as committed.
    pub fn outcome(&mut self, xid: u32) -> TransactionStatus {
        if xid < FIRST_NORMAL {
            return if xid == 0 { TransactionStatus::NotCommitted } else { TransactionStatus::Committed };
        }
        match self.status(xid) {
            None => TransactionStatus::Forgotten,
            Some(Status::Committed) => TransactionStatus::Committed,
            Some(Status::InProgress) if xid != self.unprepared && is_prepared(xid) => {
                TransactionStatus::Prepared
            }
            Some(Status::InProgress) => {
                self.unprepared = xid;
                TransactionStatus::NotCommitted
            }
            // The file can still have the entries of truncated transactions.
            Some(_) if is_truncated(xid) => TransactionStatus::Forgotten,
            Some(_) => TransactionStatus::NotCommitted,
        }
    }

    /// Whether this server has at least so many commits. The files can lack the newest, and truncated entries count as commits.
    pub fn has(&mut self, wanted: &Commits) -> bool {
        if self.stored.commits_up_to(wanted.last).is_ok_and(|own| own.count >= wanted.count)
            || is_truncated(wanted.last)
        {
            return true;
        }
        let all = wanted.first().max(FIRST_NORMAL)..=wanted.last;
        all.filter(|xid| matches!(self.status(*xid), None | Some(Status::Committed))).count()
            >= wanted.count as usize
    }

    /// The status in the files if that is final, and otherwise [`XactLog::current`].
    pub fn status(&mut self, xid: u32) -> Option<Status> {
        match (self.last, self.stored.status(xid)) {
            (Some((last, status)), _) if last == xid => Some(status),
            (_, Ok(status @ (Status::Committed | Status::Aborted))) => Some(status),
            _ => self.current(xid),
        }
    }

    /// The status that sessions see, or will see once the ID is assigned. `None` if the entry has been truncated.
    pub fn current(&mut self, xid: u32) -> Option<Status> {
        if !precedes(xid, xact::next_full_id() as u32) {
            return self.stored.status(xid).ok();
        }
        // SAFETY: as in `pg_xact_status`, the lock keeps the entry from being truncated. An ERROR releases the lock with the transaction.
        let status = unsafe {
            let lock = crate::pg::internals::XACT_TRUNCATION.address();
            pg_sys::LWLockAcquire(lock, pg_sys::LWLockMode::LW_SHARED);
            let bits = (!is_truncated(xid)).then(|| pg_sys::TransactionIdGetStatus(xid.into(), &mut 0));
            pg_sys::LWLockRelease(lock);
            Status::from_bits(bits? as u8)
        };
        self.last = matches!(status, Status::Committed | Status::Aborted).then_some((xid, status));
        Some(status)
    }
}

/// Whether a transaction ID was assigned before another, in spite of wraparound.
pub fn precedes(xid: u32, other: u32) -> bool {
    xid.wrapping_sub(other).cast_signed() < 0
}

/// Whether pg_xact no longer has an entry for this transaction.
pub fn is_truncated(xid: u32) -> bool {
    precedes(xid, compat::oldest_xact_entry())
}

/// Whether this transaction, which is in progress according to pg_xact, is prepared. `pg_prepared_xacts` is empty on a standby.
pub fn is_prepared(xid: u32) -> bool {
    // The lookup costs an ERROR, and a repair may have discarded millions of IDs that are not assigned again yet.
    if !precedes(xid, xact::next_full_id() as u32) {
        return false;
    }
    // SAFETY: the setting does not change while the server runs. The function releases its lock before it raises the ERROR for an
    // unknown transaction, so nothing needs to be cleaned up (`TwoPhaseGetGXact` in twophase.c).
    unsafe {
        max_prepared_xacts > 0
            && PgTryBuilder::new(|| !compat::prepared_process(xid).is_null())
                .catch_when(PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, |_| false)
                .execute()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn each_transaction_has_its_own_two_bits() {
        let directory = tempfile::tempdir().unwrap();
        let mut page = [0; SIZE];
        page[1] = 0b11_00_10_01;
        std::fs::write(directory.path().join("000A"), page).unwrap();
        let mut log = StoredLog { directory: directory.path().into(), ..StoredLog::default() };
        let first = 10 * 1_048_576;
        let same_slot = first + 4 + TRANSACTIONS_PER_PAGE * CACHED_PAGES as u32;
        let all = (first - 4..first + 12).chain([same_slot]).map(|xid| (xid, log.status(xid).unwrap()));
        let ended: Vec<_> = all.filter(|(_, status)| *status != Status::InProgress).collect();
        assert_eq!(
            ended,
            [(first + 4, Status::Committed), (first + 5, Status::Aborted), (first + 7, Status::SubCommitted)]
        );
    }

    #[test]
    fn commits_are_counted_across_the_wraparound() {
        let directory = tempfile::tempdir().unwrap();
        let mut last_file = vec![0; SIZE * PAGES_PER_FILE as usize - 1];
        last_file.push(0b01_11_10_01);
        fs::write(directory.path().join("0FFF"), last_file).unwrap();
        fs::write(directory.path().join("0000"), [0b01_01_01_01; SIZE]).unwrap();
        let mut log = StoredLog { directory: directory.path().into(), ..StoredLog::default() };
        let mut found =
            log.commits_before(10, &RangeInclusiveSet::from_iter(std::iter::once(8..=20))).unwrap();
        found.sort_by_key(Commits::first);
        assert_eq!(found, [Commits { last: 9, count: 8 }, Commits { last: u32::MAX, count: 2 }]);
    }
}
