//! What a primary may write to its data directory once it has flushed a WAL record.

use std::ffi::CStr;
use std::slice;

use pgrx::pg_sys::{self, RmgrIds};

use super::compat;
use super::place::{Fork, Place};

/// `XLOG_HEAP_OPMASK` and `XLOG_HEAP2_REWRITE` (heapam_xlog.h), for which pgrx has no bindings in PostgreSQL 15.
const HEAP_OPERATION: u32 = 0x70;
const HEAP2_REWRITE: u32 = 0x00;

/// The effect of one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It changes these pages, if any, and no other file that outlasts crash recovery.
    Pages(Vec<ChangedPage>),
    /// It sets the status of these transactions in pg_xact.
    Outcomes(Vec<u32>),
    /// It may change other files. The text is the record's type, as pg_waldump prints it.
    Other(String),
}

/// A page to which a record refers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedPage {
    pub place: Place,
    /// Replay of the record replaces the whole page, and would thereby repair a torn write.
    pub is_replaced: bool,
}

/// Classifies a record. A type that is not listed here, such as an extension's, is [`Effect::Other`].
///
/// # Safety
/// `record` must point to a decoded record.
pub(super) unsafe fn of(record: *const pg_sys::DecodedXLogRecord) -> Effect {
    // SAFETY: as the caller promises.
    let header = unsafe { (*record).header };
    let kind = u32::from(header.xl_info) & !pg_sys::XLR_INFO_MASK;
    let manager = u32::from(header.xl_rmid);
    // SAFETY: the record is decoded, and `outcomes` gets only records about transactions.
    let known = unsafe {
        if changes_only_pages(manager, kind) {
            pages(record).map(Effect::Pages)
        } else if manager == RmgrIds::RM_XACT_ID {
            outcomes(record).map(Effect::Outcomes)
        } else {
            None
        }
    };
    known.unwrap_or_else(|| Effect::Other(type_name(&header)))
}

fn changes_only_pages(manager: RmgrIds::Type, kind: u32) -> bool {
    match manager {
        RmgrIds::RM_HEAP_ID
        | RmgrIds::RM_BTREE_ID
        | RmgrIds::RM_HASH_ID
        | RmgrIds::RM_GIN_ID
        | RmgrIds::RM_GIST_ID
        | RmgrIds::RM_SPGIST_ID
        | RmgrIds::RM_BRIN_ID
        | RmgrIds::RM_SEQ_ID
        | RmgrIds::RM_GENERIC_ID
        | RmgrIds::RM_STANDBY_ID
        | RmgrIds::RM_LOGICALMSG_ID => true,
        // A rewrite writes to pg_logical/mappings.
        RmgrIds::RM_HEAP2_ID => kind & HEAP_OPERATION != HEAP2_REWRITE,
        // A page of pg_xact that holds only zeros is equivalent to a missing page.
        RmgrIds::RM_CLOG_ID => kind == pg_sys::CLOG_ZEROPAGE,
        RmgrIds::RM_XLOG_ID => {
            [pg_sys::XLOG_FPI, pg_sys::XLOG_FPI_FOR_HINT, pg_sys::XLOG_NOOP, pg_sys::XLOG_NEXTOID.to_u32()]
                .contains(&kind)
        }
        RmgrIds::RM_XACT_ID => matches!(
            kind & pg_sys::XLOG_XACT_OPMASK,
            pg_sys::XLOG_XACT_ASSIGNMENT | pg_sys::XLOG_XACT_INVALIDATIONS
        ),
        _ => false,
    }
}

/// The pages to which a record refers; `None` if a page is in an unknown fork.
///
/// # Safety
/// As for [`of`].
unsafe fn pages(record: *const pg_sys::DecodedXLogRecord) -> Option<Vec<ChangedPage>> {
    // SAFETY: a decoded record ends with `max_block_id + 1` entries. Only `in_use` is set in an unused entry.
    unsafe {
        let first = (&raw const (*record).blocks).cast::<pg_sys::DecodedBkpBlock>();
        let entries = (0..=(*record).max_block_id).map(|id| first.add(id as usize));
        let page = |entry: *const pg_sys::DecodedBkpBlock| {
            let entry = &*entry;
            let [tablespace, database, file] = compat::files_of_block(entry);
            let fork = Fork::from_number(entry.forknum)?;
            Some(ChangedPage {
                place: Place { tablespace, database, file, fork, block: entry.blkno },
                is_replaced: entry.has_image || u32::from(entry.flags) & pg_sys::BKPBLOCK_WILL_INIT != 0,
            })
        };
        entries.filter(|entry| (**entry).in_use).map(page).collect()
    }
}

/// The transaction and subtransactions that a record ends. `None` if the record also concerns a two-phase file, removes
/// relations, or advances a replication origin.
///
/// # Safety
/// As for [`of`]; the record must belong to `RM_XACT_ID`.
unsafe fn outcomes(record: *const pg_sys::DecodedXLogRecord) -> Option<Vec<u32>> {
    // SAFETY: PostgreSQL's replay passes the same data to the same functions. Their results point into the record.
    unsafe {
        let (header, data) = ((*record).header, (*record).main_data);
        let (flags, removed, children, count) = match u32::from(header.xl_info) & pg_sys::XLOG_XACT_OPMASK {
            pg_sys::XLOG_XACT_COMMIT => {
                let mut commit = pg_sys::xl_xact_parsed_commit::default();
                pg_sys::ParseCommitRecord(header.xl_info, data.cast(), &mut commit);
                (commit.xinfo, commit.nrels, commit.subxacts, commit.nsubxacts)
            }
            pg_sys::XLOG_XACT_ABORT => {
                let mut abort = pg_sys::xl_xact_parsed_abort::default();
                pg_sys::ParseAbortRecord(header.xl_info, data.cast(), &mut abort);
                (abort.xinfo, abort.nrels, abort.subxacts, abort.nsubxacts)
            }
            _ => return None,
        };
        let children = if count > 0 { slice::from_raw_parts(children, count as usize) } else { &[] };
        (removed == 0 && flags & pg_sys::XACT_XINFO_HAS_ORIGIN == 0)
            .then(|| children.iter().chain([&header.xl_xid]).map(|xid| xid.into_inner()).collect())
    }
}

fn type_name(header: &pg_sys::XLogRecord) -> String {
    // SAFETY: the table has an entry for every ID. Its texts are static and NUL-terminated, or null.
    unsafe {
        let manager = &*(&raw const pg_sys::RmgrTable).cast::<pg_sys::RmgrData>().add(header.xl_rmid.into());
        let kind = manager.rm_identify.map_or(std::ptr::null(), |identify| identify(header.xl_info));
        let text =
            |name: *const std::ffi::c_char| if name.is_null() { c"UNKNOWN" } else { CStr::from_ptr(name) };
        [manager.rm_name, kind].map(|name| text(name).to_string_lossy()).join("/")
    }
}
