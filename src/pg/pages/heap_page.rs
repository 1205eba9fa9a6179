//! The row versions in the copy of a heap page (htup_details.h). The page may be corrupt, so every offset is checked.

use std::collections::HashSet;

use biha_core::{Diagnostic, failure};
use biha_health::verification::EarlierWrites;
use pgrx::{PgSqlErrorCode, PgTryBuilder, pg_sys};
use twox_hash::XxHash3_64;

use super::block::{FLAGS, HEADER_SIZE, LOWER, Page, SIZE, SPECIAL};
use super::visibility_map::{ALL_FROZEN, ALL_VISIBLE};
use super::xact_log::{FIRST_NORMAL, Status, TransactionStatus, XactLog, precedes};

/// Offsets in `HeapTupleHeaderData`, and its size without the null bitmap.
const INFOMASK: usize = 20;
const DATA_OFFSET: usize = 22;
const ROW_HEADER_SIZE: usize = 24;

/// The header of a row version.
#[derive(Clone, Copy)]
pub struct Row {
    start: usize,
    end: usize,
    xmin: u32,
    xmax: u32,
    flags: u32,
}

/// The number of line pointers in a page whose header is valid.
pub fn item_count(page: &Page) -> usize {
    usize::from(page.field(LOWER).saturating_sub(HEADER_SIZE)).min(SIZE - usize::from(HEADER_SIZE))
        / size_of::<pg_sys::ItemIdData>()
}

pub(in crate::pg) fn word(page: &Page, at: usize) -> u32 {
    let bytes = page.bytes();
    u32::from_ne_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// The `lp_flags` of a line pointer, counted from 0. Index pages have the same line pointers.
pub fn item_state(page: &Page, item: usize) -> u32 {
    (word(page, HEADER_SIZE as usize + 4 * item) >> 15) & 0b11
}

/// The bytes to which a line pointer leads, counted from 0, unless it is unused, dead or invalid.
pub(in crate::pg) fn item_bytes(page: &Page, item: usize) -> Option<std::ops::Range<usize>> {
    // The bit fields of `ItemIdData`: 15 bits of offset, 2 of flags and 15 of length.
    let pointer = word(page, HEADER_SIZE as usize + 4 * item);
    let (low, high) = ((pointer & 0x7FFF) as usize, (pointer >> 17) as usize);
    let (start, length) = if cfg!(target_endian = "little") { (low, high) } else { (high, low) };
    (item_state(page, item) == pg_sys::LP_NORMAL && start + length <= SIZE).then_some(start..start + length)
}

/// The row version to which a line pointer leads, counted from 0.
pub fn row(page: &Page, item: usize) -> Option<Row> {
    let word = |at| word(page, at);
    let std::ops::Range { start, end } =
        item_bytes(page, item).filter(|bytes| bytes.len() >= ROW_HEADER_SIZE)?;
    Some(Row {
        start,
        end,
        xmin: word(start),
        xmax: word(start + 4),
        flags: page.field(start + INFOMASK).into(),
    })
}

/// All row versions.
pub fn rows(page: &Page) -> impl Iterator<Item = Row> {
    (0..item_count(page)).filter_map(|item| row(page, item))
}

/// Among PostgreSQL's own pages in a main fork, only those of a heap have no special space. An extension's pages may have none either.
pub fn is_heap(page: &Page) -> bool {
    usize::from(page.field(SPECIAL)) == SIZE
}

/// The transactions that have inserted or deleted a row version, except the members of multixacts. Freezing keeps the inserter's ID.
pub fn writers(page: &Page) -> impl Iterator<Item = u32> {
    let deleter =
        |row: Row| if row.has_deleter() && !row.has(pg_sys::HEAP_XMAX_IS_MULTI) { row.xmax } else { 0 };
    rows(page).flat_map(move |row| [row.xmin, deleter(row)]).filter(|xid| *xid >= FIRST_NORMAL)
}

pub fn writes_before(page: &Page, xid: u32) -> EarlierWrites {
    let ages =
        || writers(page).filter(|writer| precedes(*writer, xid)).map(|writer| xid.wrapping_sub(writer));
    let in_multixacts =
        rows(page).filter(|row| row.has_deleter() && row.has(pg_sys::HEAP_XMAX_IS_MULTI)).count();
    EarlierWrites { count: ages().count(), age: ages().min(), in_multixacts }
}

/// Whether two pages have the same columns in the same row versions. Their hints and row locks can differ.
pub fn have_same_rows(one: &Page, other: &Page) -> bool {
    rows(one).map(|row| row.data(one)).eq(rows(other).map(|row| row.data(other)))
}

/// The number of insertions and deletions that the row versions show. No change without a WAL record lowers it.
pub fn write_count(page: &Page) -> usize {
    rows(page).map(|row| 1 + usize::from(row.has_deleter())).sum()
}

/// Whether the page certainly has no row version that this transaction or a later one has inserted or deleted.
pub fn predates(page: &Page, xid: u32) -> bool {
    writers(page).all(|writer| precedes(writer, xid))
        && !rows(page).any(|row| row.has_deleter() && row.has(pg_sys::HEAP_XMAX_IS_MULTI))
}

/// The OIDs of the databases in this page of pg_database whose removal has begun (`DATCONNLIMIT_INVALID_DB`).
pub fn invalid_databases(page: &Page) -> Vec<u32> {
    const LIMIT: usize = std::mem::offset_of!(pg_sys::FormData_pg_database, datconnlimit);
    const INVALID: i32 = -2;
    let mut databases = Vec::new();
    for row in rows(page) {
        let columns = row.data(page);
        if columns.get(LIMIT..).is_some_and(|limit| limit.starts_with(&INVALID.to_ne_bytes())) {
            databases.extend(columns.first_chunk().copied().map(u32::from_ne_bytes));
        }
    }
    databases
}

impl Row {
    /// The place of the columns in the page.
    pub fn data_range(&self, page: &Page) -> std::ops::Range<usize> {
        self.start + usize::from(page.bytes()[self.start + DATA_OFFSET])..self.end
    }

    /// The columns.
    pub fn data<'a>(&self, page: &'a Page) -> &'a [u8] {
        page.bytes().get(self.data_range(page)).unwrap_or_default()
    }

    fn has(&self, flags: u32) -> bool {
        self.flags & flags == flags
    }

    fn is_frozen(&self) -> bool {
        self.has(pg_sys::HEAP_XMIN_FROZEN) || self.xmin < FIRST_NORMAL
    }

    /// Whether a transaction before `xid` may have inserted the row. The ID in a frozen row can be from an earlier epoch.
    pub fn may_precede(&self, xid: u32) -> bool {
        self.is_frozen() || precedes(self.xmin, xid)
    }

    /// The opposite of `HEAP_XMAX_IS_LOCKED_ONLY`, for a valid xmax.
    fn has_deleter(&self) -> bool {
        self.xmax != 0
            && !self.has(pg_sys::HEAP_XMAX_LOCK_ONLY)
            && self.flags & (pg_sys::HEAP_XMAX_IS_MULTI | pg_sys::HEAP_LOCK_MASK)
                != pg_sys::HEAP_XMAX_EXCL_LOCK
    }

    /// Whether the insertion has committed and no deletion has. Unlike a snapshot, this sees a commit as soon as a standby can.
    pub fn is_live(&self, page: &Page, log: &mut XactLog) -> Result<bool, Diagnostic> {
        let mut has_committed =
            |xid: u32| xid != 0 && (xid < FIRST_NORMAL || log.status(xid) == Some(Status::Committed));
        if !self.has(pg_sys::HEAP_XMIN_COMMITTED) && !has_committed(self.xmin) {
            return Ok(false);
        }
        if !self.has_deleter() || self.has(pg_sys::HEAP_XMAX_INVALID) {
            return Ok(true);
        }
        Ok(!has_committed(self.deleter(page)?))
    }

    /// Whether the row becomes live when a prepared transaction commits.
    pub fn is_prepared(&self, log: &mut XactLog) -> bool {
        !self.has_deleter() && log.outcome(self.xmin) == TransactionStatus::Prepared
    }

    /// The transaction that has updated or deleted the row, whatever its outcome; 0 if there is none.
    fn deleter(&self, page: &Page) -> Result<u32, Diagnostic> {
        if !self.has_deleter() || !self.has(pg_sys::HEAP_XMAX_IS_MULTI) {
            return Ok(if self.has_deleter() { self.xmax } else { 0 });
        }
        let header = page.bytes()[self.start..].as_ptr().cast_mut();
        let unreadable = |_| {
            // SAFETY: a failed read of pg_multixact leaves its lock held, and this process holds no other.
            unsafe { pg_sys::LWLockReleaseAll() };
            None
        };
        // SAFETY: the header lies within the page, and is only read.
        PgTryBuilder::new(|| Some(unsafe { pg_sys::HeapTupleGetUpdateXid(header.cast()) }.into_inner()))
            .catch_when(PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, unreadable)
            .catch_when(PgSqlErrorCode::ERRCODE_UNDEFINED_FILE, unreadable)
            .catch_when(PgSqlErrorCode::ERRCODE_DATA_CORRUPTED, unreadable)
            .execute()
            .ok_or_else(|| failure!("multixact {} cannot be read", self.xmax))
    }

    fn clear(&self, page: &mut Page, flags: u32) {
        let kept = page.field(self.start + INFOMASK) & !(flags as u16);
        page.bytes_mut()[self.start + INFOMASK..][..2].copy_from_slice(&kept.to_ne_bytes());
    }

    /// Whether one of these two hint bits about `xid` contradicts pg_xact.
    fn has_wrong_hint(&self, xid: u32, [committed, invalid]: [u32; 2], log: &mut XactLog) -> bool {
        if self.flags & (committed | invalid) == 0 {
            return false;
        }
        match log.outcome(xid) {
            TransactionStatus::Committed => self.has(invalid),
            TransactionStatus::NotCommitted => self.has(committed),
            TransactionStatus::Prepared => true,
            TransactionStatus::Forgotten => false,
        }
    }

    fn check_insertion(&self, is_all_visible: bool, log: &mut XactLog) -> Result<(), Diagnostic> {
        if self.has(pg_sys::HEAP_XMIN_FROZEN) {
            return Ok(());
        }
        if self.has_wrong_hint(self.xmin, [pg_sys::HEAP_XMIN_COMMITTED, pg_sys::HEAP_XMIN_INVALID], log) {
            return Err(wrong_hint(self.xmin).into());
        }
        // Only VACUUM FULL before PostgreSQL 9.0 has set these flags. They make another transaction decide the row's visibility.
        if self.flags & pg_sys::HEAP_MOVED != 0 && self.xmin >= FIRST_NORMAL {
            return Err("a row is wrongly marked as moved".into());
        }
        if is_all_visible
            && matches!(log.outcome(self.xmin), TransactionStatus::NotCommitted | TransactionStatus::Prepared)
        {
            return Err("the page is marked as all-visible, but has a row that is not committed".into());
        }
        Ok(())
    }

    /// Returns the deleter.
    fn check_deletion(
        &self,
        page: &Page,
        is_all_visible: bool,
        log: &mut XactLog,
    ) -> Result<u32, Diagnostic> {
        let is_multi = self.has(pg_sys::HEAP_XMAX_IS_MULTI);
        if is_multi && (self.xmax == 0 || self.has(pg_sys::HEAP_XMAX_COMMITTED)) {
            return Err("a row has invalid flags for a multixact".into());
        }
        if self.xmax != 0 && !self.has_deleter() {
            return Ok(0);
        }
        let deleter = self.deleter(page)?;
        if self.has_wrong_hint(deleter, [pg_sys::HEAP_XMAX_COMMITTED, pg_sys::HEAP_XMAX_INVALID], log) {
            return Err(wrong_hint(deleter).into());
        }
        if is_all_visible
            && matches!(log.outcome(deleter), TransactionStatus::Committed | TransactionStatus::Prepared)
        {
            return Err("the page is marked as all-visible, but has a deleted row".into());
        }
        Ok(deleter)
    }
}

fn wrong_hint(xid: u32) -> String {
    format!("a hint bit contradicts the status of transaction {xid}")
}

/// Digests of what is no hint, although `heap_mask` clears it or the page does not contain it.
#[derive(Default)]
pub struct RowDigests {
    /// The flags that tell whether each xmax is a locker or a multixact.
    pub kinds_of_xmax: u64,
    /// The updating member of each multixact.
    pub updaters: u64,
    /// Why the page's bits in the visibility map are wrong. The page itself may be right.
    pub map_defect: Option<&'static str>,
}

/// Checks the hints of a page, which may differ between servers but must be true on each. `map_bits` are the page's bits in the
/// visibility map. Afterwards the flag for combo command IDs is cleared, which replay does not set and `heap_mask` leaves in frozen rows.
pub fn check_hints(page: &mut Page, map_bits: u8, log: &mut XactLog) -> Result<RowDigests, Diagnostic> {
    let is_all_visible = u32::from(page.field(FLAGS)) & pg_sys::PD_ALL_VISIBLE != 0;
    let mut digests = RowDigests::default();
    if map_bits & ALL_VISIBLE != 0 && !is_all_visible {
        digests.map_defect = Some("the visibility map wrongly marks the page as all-visible");
    }
    for item in 0..item_count(page) {
        let Some(row) = row(page, item) else {
            // An index-only scan would return the index entries that still point here.
            if is_all_visible && item_state(page, item) == pg_sys::LP_DEAD {
                return Err("the page is marked as all-visible, but has a dead item".into());
            }
            continue;
        };
        // A row lock clears the bit on a standby only if the primary had it. CREATE DATABASE gives standbys empty maps, so plain replication
        // leaves the bit on a former primary.
        if map_bits & ALL_FROZEN != 0 && (!row.is_frozen() || row.has_deleter()) {
            digests.map_defect.get_or_insert("the visibility map wrongly marks the page as all-frozen");
        }
        row.check_insertion(is_all_visible, log)?;
        let deleter = row.check_deletion(page, is_all_visible, log)?;
        if row.xmax != 0 {
            let (deletes, is_multi) = (row.has_deleter(), row.has(pg_sys::HEAP_XMAX_IS_MULTI));
            digests.kinds_of_xmax =
                XxHash3_64::oneshot_with_seed(digests.kinds_of_xmax, &[deletes.into(), is_multi.into()]);
            if deletes && is_multi {
                digests.updaters = XxHash3_64::oneshot_with_seed(digests.updaters, &deleter.to_le_bytes());
            }
        }
        if row.has(pg_sys::HEAP_COMBOCID) {
            row.clear(page, pg_sys::HEAP_COMBOCID);
        }
    }
    Ok(digests)
}

/// Clears the hint bits that state the outcome of these transactions, and returns whether there were any. The result is a page that
/// replay alone could have produced. The page must belong to a heap or to one of PostgreSQL's own indexes, which stay as they are.
pub fn clear_hints(page: &mut Page, transactions: &HashSet<u32>) -> bool {
    if !is_heap(page) {
        return false;
    }
    let mut has_changed = false;
    for item in 0..item_count(page) {
        let Some(row) = row(page, item) else { continue };
        let mut hints = 0;
        if !row.is_frozen() && transactions.contains(&row.xmin) {
            hints |= pg_sys::HEAP_XMIN_COMMITTED | pg_sys::HEAP_XMIN_INVALID;
        }
        // The members of a multixact cannot be read while the server is down.
        if row.xmax != 0 && (row.has(pg_sys::HEAP_XMAX_IS_MULTI) || transactions.contains(&row.xmax)) {
            hints |= pg_sys::HEAP_XMAX_COMMITTED | pg_sys::HEAP_XMAX_INVALID;
        }
        has_changed |= row.flags & hints != 0;
        row.clear(page, hints);
    }
    has_changed
}
