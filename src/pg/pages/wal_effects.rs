//! What a server may write to its data directory because of a WAL record.

use std::ffi::CStr;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::slice;

use biha_core::Lsn;
use pgrx::pg_sys::{self, RmgrIds};

use super::visibility_map::{ALL_FROZEN, ALL_VISIBLE};
use crate::pg::compat;
use crate::pg::place::RelationBlocks;
use crate::pg::place::{Fork, Locator, Place, database_directory};

/// `XLOG_HEAP_OPMASK` and the kinds of heap records (heapam_xlog.h), for which pgrx has no bindings in PostgreSQL 15.
const HEAP_OPERATION: u32 = 0x70;
const HEAP_INSERT: u32 = 0x00;
const HEAP_DELETE: u32 = 0x10;
const HEAP_UPDATE: u32 = 0x20;
const HEAP_HOT_UPDATE: u32 = 0x40;
const HEAP_LOCK: u32 = 0x60;
const HEAP_INPLACE: u32 = 0x70;
const HEAP2_REWRITE: u32 = 0x00;
const HEAP2_MULTI_INSERT: u32 = 0x50;
const HEAP2_LOCK_UPDATED: u32 = 0x60;
/// `XLOG_SMGR_CREATE` (storage_xlog.h).
pub(in crate::pg) const STORAGE_CREATE: u8 = 0x10;

/// `XLOG_DBASE_CREATE_FILE_COPY` and `XLOG_DBASE_DROP` (dbcommands_xlog.h).
const DATABASE_CREATE_FILE_COPY: u32 = 0x00;
const DATABASE_DROP: u32 = 0x20;

/// The record that copies a database's directory in one tablespace.
#[derive(Clone, Copy, Debug)]
pub struct DirectoryCopy {
    pub database: u32,
    pub tablespace: u32,
    pub source_database: u32,
    source_tablespace: u32,
    /// The end of the record.
    pub end: Lsn,
}

impl DirectoryCopy {
    pub fn source(&self) -> PathBuf {
        database_directory(self.source_database, self.source_tablespace)
    }

    pub fn destination(&self) -> PathBuf {
        database_directory(self.database, self.tablespace)
    }
}

/// A page to which a record refers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedPage {
    pub place: Place,
    /// Replay of the record replaces the whole page, and would thereby repair a torn write.
    pub is_replaced: bool,
}

/// What the record of a checkpoint says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The start of its record.
    pub location: Lsn,
    /// The number, with the epoch, that the next transaction was to get.
    pub next_transaction: u64,
    /// No older transaction was open at `redo`. A shutdown checkpoint has none.
    pub oldest_open: Option<u32>,
    /// A recovery from this checkpoint begins to replay here.
    pub redo: Lsn,
    /// The value of `full_page_writes` at `redo`.
    pub full_page_writes: bool,
}

/// What the record of a commit or a rollback says.
pub struct TransactionEnd<'a> {
    /// The transaction and subtransactions whose status it sets in pg_xact.
    pub transactions: Vec<u32>,
    pub removed_relations: &'a [Locator],
    /// It is the rollback of a transaction that was not prepared, which a failover would have aborted too.
    pub is_plain_rollback: bool,
    /// It also removes a two-phase state file, or advances a replication origin.
    changes_other_files: bool,
}

/// The record that a reader has decoded last.
pub struct Decoded<'a> {
    record: *const pg_sys::DecodedXLogRecord,
    header: pg_sys::XLogRecord,
    reader: PhantomData<&'a ()>,
}

fn is_replaced(page: &pg_sys::DecodedBkpBlock) -> bool {
    page.apply_image || page.flags & pg_sys::BKPBLOCK_WILL_INIT as u8 != 0
}

impl<'a> Decoded<'a> {
    /// # Safety
    /// `record` must point to a decoded record for the whole lifetime.
    pub(in crate::pg) unsafe fn new(record: *const pg_sys::DecodedXLogRecord) -> Self {
        // SAFETY: as the caller promises.
        Decoded { record, header: unsafe { (*record).header }, reader: PhantomData }
    }

    fn manager(&self) -> RmgrIds::Type {
        self.header.xl_rmid.into()
    }

    fn kind(&self) -> u32 {
        u32::from(self.header.xl_info) & !pg_sys::XLR_INFO_MASK
    }

    fn data(&self) -> &'a [u8] {
        // SAFETY: the record is decoded, and has so many bytes of main data.
        unsafe { items((*self.record).main_data.cast(), (*self.record).main_data_len as usize) }
    }

    /// The main data as an array of 32-bit numbers.
    fn word(&self, index: usize) -> Option<u32> {
        self.data().as_chunks().0.get(index).copied().map(u32::from_ne_bytes)
    }

    /// The transaction or subtransaction that has written the record; 0 if none has.
    pub fn xid(&self) -> u32 {
        self.header.xl_xid.into_inner()
    }

    pub fn end(&self) -> Lsn {
        // SAFETY: the record is valid as long as its reader is borrowed.
        Lsn(unsafe { (*self.record).next_lsn })
    }

    /// Where the preceding record begins.
    pub fn previous(&self) -> Lsn {
        Lsn(self.header.xl_prev)
    }

    /// The pages to which the record refers.
    pub fn pages(&self) -> impl Iterator<Item = ChangedPage> {
        // SAFETY: a decoded record ends with `max_block_id + 1` entries. Only `in_use` is set in an unused entry.
        unsafe {
            let first = (&raw const (*self.record).blocks).cast::<pg_sys::DecodedBkpBlock>();
            let entries = (0..=(*self.record).max_block_id).map(move |id| first.add(id as usize));
            entries.filter(|entry| (**entry).in_use).filter_map(|entry| {
                let entry = &*entry;
                let fork = Fork::from_number(entry.forknum)?;
                Some(ChangedPage {
                    place: Locator(compat::files_of_block(entry)).place(fork, entry.blkno),
                    is_replaced: is_replaced(entry),
                })
            })
        }
    }

    /// Whether [`ChangedPage::is_replaced`] holds for any page. Replay asks this for every record.
    pub fn replaces_a_page(&self) -> bool {
        // SAFETY: as in `pages`.
        unsafe {
            let first = (&raw const (*self.record).blocks).cast::<pg_sys::DecodedBkpBlock>();
            (0..((*self.record).max_block_id + 1) as usize)
                .any(|id| (*first.add(id)).in_use && is_replaced(&*first.add(id)))
        }
    }

    /// The heap pages for which the record clears a bit of the visibility map, each with that bit. Clearing leaves no LSN in the map.
    pub fn cleared_map_bits(&self) -> Vec<(Place, u8)> {
        // The offset of `flags` in the record's structure, the flags that report a clearing, and the bit of the map.
        let (offset, mask, bit) = match (self.manager(), self.kind() & HEAP_OPERATION) {
            (RmgrIds::RM_HEAP_ID, HEAP_INSERT) => (2, 0b01, ALL_VISIBLE),
            (RmgrIds::RM_HEAP2_ID, HEAP2_MULTI_INSERT) => (0, 0b01, ALL_VISIBLE),
            (RmgrIds::RM_HEAP_ID, HEAP_DELETE) => (7, 0b01, ALL_VISIBLE),
            (RmgrIds::RM_HEAP_ID, HEAP_UPDATE | HEAP_HOT_UPDATE) => (7, 0b11, ALL_VISIBLE),
            (RmgrIds::RM_HEAP_ID, HEAP_LOCK) | (RmgrIds::RM_HEAP2_ID, HEAP2_LOCK_UPDATED) => {
                (7, 0b01, ALL_FROZEN)
            }
            _ => return Vec::new(),
        };
        let flags = self.data().get(offset).map_or(0, |flags| flags & mask);
        let heap = || self.pages().map(|page| page.place).filter(|place| place.fork == Fork::Main);
        // An update refers to the page of the new row version first.
        let (old, new) =
            ((flags & 0b01 != 0).then(|| heap().last()), (flags & 0b10 != 0).then(|| heap().next()));
        old.into_iter().chain(new).flatten().map(|place| (place, bit)).collect()
    }

    /// Whether the record can remove row versions from its pages. The kinds of records for pruning differ between versions.
    pub fn may_prune(&self) -> bool {
        self.manager() == RmgrIds::RM_HEAP2_ID && self.kind() & HEAP_OPERATION != HEAP2_MULTI_INSERT
    }

    /// The commit or rollback that the record describes, also of a prepared transaction.
    pub fn outcome(&self) -> Option<TransactionEnd<'a>> {
        if self.manager() != RmgrIds::RM_XACT_ID {
            return None;
        }
        let (info, data) = (self.header.xl_info, self.data().as_ptr().cast_mut());
        macro_rules! parse {
            ($function:path, $parsed:ty) => {{
                let mut parsed = <$parsed>::default();
                $function(info, data.cast(), &mut parsed);
                let is_prepared = parsed.xinfo & pg_sys::XACT_XINFO_HAS_TWOPHASE != 0;
                let top = if is_prepared { parsed.twophase_xid } else { self.header.xl_xid };
                let children = items(parsed.subxacts, parsed.nsubxacts as usize);
                Some(TransactionEnd {
                    transactions: children.iter().chain([&top]).map(|xid| xid.into_inner()).collect(),
                    removed_relations: items(compat::removed_files!(parsed).cast(), parsed.nrels as usize),
                    is_plain_rollback: self.kind() & pg_sys::XLOG_XACT_OPMASK == pg_sys::XLOG_XACT_ABORT,
                    changes_other_files: is_prepared || parsed.xinfo & pg_sys::XACT_XINFO_HAS_ORIGIN != 0,
                })
            }};
        }
        // SAFETY: PostgreSQL's replay passes the same data to the same functions. Their results point into the record.
        unsafe {
            match self.kind() & pg_sys::XLOG_XACT_OPMASK {
                pg_sys::XLOG_XACT_COMMIT | pg_sys::XLOG_XACT_COMMIT_PREPARED => {
                    parse!(pg_sys::ParseCommitRecord, pg_sys::xl_xact_parsed_commit)
                }
                pg_sys::XLOG_XACT_ABORT | pg_sys::XLOG_XACT_ABORT_PREPARED => {
                    parse!(pg_sys::ParseAbortRecord, pg_sys::xl_xact_parsed_abort)
                }
                _ => None,
            }
        }
    }

    /// The relation that the record creates or truncates, and its number of blocks afterwards (storage_xlog.h).
    pub fn resized_relation(&self) -> Option<(Locator, u32)> {
        let locator = |at| Some(Locator([self.word(at)?, self.word(at + 1)?, self.word(at + 2)?]));
        match self.manager() {
            RmgrIds::RM_SMGR_ID if self.kind() == u32::from(STORAGE_CREATE) => Some((locator(0)?, 0)),
            RmgrIds::RM_SMGR_ID => Some((locator(1)?, self.word(0)?)),
            _ => None,
        }
    }

    /// The database whose directory the record creates or removes (dbcommands_xlog.h).
    pub fn database(&self) -> Option<u32> {
        self.word(0).filter(|_| self.manager() == RmgrIds::RM_DBASE_ID)
    }

    /// The database whose directory the record removes.
    pub fn removed_database(&self) -> Option<u32> {
        self.database().filter(|_| self.kind() == DATABASE_DROP)
    }

    /// The page of pg_database in which the record overwrites a row. No other shared catalog is updated in place.
    pub fn overwritten_database_page(&self) -> Option<Place> {
        if self.manager() != RmgrIds::RM_HEAP_ID || self.kind() & HEAP_OPERATION != HEAP_INPLACE {
            return None;
        }
        self.pages().next().map(|page| page.place).filter(|place| place.database == 0)
    }

    pub fn directory_copy(&self) -> Option<DirectoryCopy> {
        if self.manager() != RmgrIds::RM_DBASE_ID || self.kind() != DATABASE_CREATE_FILE_COPY {
            return None;
        }
        Some(DirectoryCopy {
            database: self.word(0)?,
            tablespace: self.word(1)?,
            source_database: self.word(2)?,
            source_tablespace: self.word(3)?,
            end: self.end(),
        })
    }

    /// The database whose files the record changes, other than by hint bits. The records that remove relations or change a relation map
    /// are not considered, because they follow changes of that database's catalogs.
    pub fn changed_database(&self) -> Option<u32> {
        if self.manager() == RmgrIds::RM_XLOG_ID && self.kind() == pg_sys::XLOG_FPI_FOR_HINT {
            return None;
        }
        let of_page = self.pages().next().map(|page| page.place.database);
        let of_relation = self.resized_relation().map(|(locator, _)| locator.database());
        of_page.or(of_relation).or(self.database())
    }

    pub fn checkpoint(&self) -> Option<Checkpoint> {
        let kinds = [pg_sys::XLOG_CHECKPOINT_SHUTDOWN, pg_sys::XLOG_CHECKPOINT_ONLINE];
        (self.manager() == RmgrIds::RM_XLOG_ID && kinds.contains(&self.kind())).then(|| {
            // SAFETY: the data of every checkpoint is a CheckPoint.
            let data = unsafe { self.data().as_ptr().cast::<pg_sys::CheckPoint>().read_unaligned() };
            Checkpoint {
                // SAFETY: the record is valid as long as its reader is borrowed.
                location: Lsn(unsafe { (*self.record).lsn }),
                next_transaction: data.nextXid.value,
                oldest_open: Some(data.oldestActiveXid.into_inner()).filter(|xid| *xid != 0),
                redo: Lsn(data.redo),
                full_page_writes: data.fullPageWrites,
            }
        })
    }

    pub fn changes_full_page_writes(&self) -> bool {
        self.manager() == RmgrIds::RM_XLOG_ID && self.kind() == pg_sys::XLOG_FPW_CHANGE
    }

    /// Whether the record changes nothing that outlasts crash recovery except its pages, the maps and pg_xact. This is false for
    /// every type that is not known, such as an extension's.
    pub fn changes_only_pages_and_status(&self) -> bool {
        changes_only_pages(self.manager(), self.kind())
            || self.outcome().is_some_and(|end| end.removed_relations.is_empty() && !end.changes_other_files)
    }

    /// The record's type, as pg_waldump prints it.
    pub fn type_name(&self) -> String {
        let manager = resource_manager(self.header.xl_rmid);
        // SAFETY: the texts of a resource manager are static and NUL-terminated, or null.
        unsafe {
            let kind = manager.rm_identify.map_or(std::ptr::null(), |identify| identify(self.header.xl_info));
            let text = |name: *const std::ffi::c_char| {
                if name.is_null() { c"UNKNOWN" } else { CStr::from_ptr(name) }
            };
            [manager.rm_name, kind].map(|name| text(name).to_string_lossy()).join("/")
        }
    }
}

pub(in crate::pg) fn resource_manager(id: u8) -> &'static pg_sys::RmgrData {
    // SAFETY: the table has an entry for every ID, and changes only while libraries are preloaded.
    unsafe { &*(&raw const pg_sys::RmgrTable).cast::<pg_sys::RmgrData>().add(id.into()) }
}

/// # Safety
/// Unless `count` is 0, `first` must point to so many items for the whole lifetime.
unsafe fn items<'a, T>(first: *const T, count: usize) -> &'a [T] {
    // SAFETY: as the caller promises.
    if count == 0 { &[] } else { unsafe { slice::from_raw_parts(first, count) } }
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
