//! Reads WAL files record by record, with PostgreSQL's own reader and its checks.
//!
//! This is how a node finds out where its WAL ends. Counters in shared memory do not tell: they may be behind what is
//! on disk, and ahead of it.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::ptr;

use biha_core::wal::{LONG_PAGE_HEADER, PARTIAL, PageHeader, SHORT_PAGE_HEADER, SegmentSize, history};
use biha_core::{HistoryEntry, Lsn};
use pgrx::pg_sys;

use crate::pg::pages::wal_effects::{Checkpoint, Decoded};
use crate::pg::wal::status;
use crate::pg::xlog::{self, PAGE};

/// The most bytes of WAL that a record can span. PostgreSQL writes no record longer than 1 GB, and page headers come in
/// between.
const MAX_SPAN: u64 = (1 << 30) + (16 << 20);

/// A complete and valid WAL record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    /// Where it begins.
    pub start: Lsn,
    /// Where it ends, and the next one may begin.
    pub end: Lsn,
    /// Whether it is a shutdown checkpoint: the last record of a server that was stopped cleanly.
    pub shutdown_checkpoint: bool,
}

/// A transaction's end, or its preparation, as a record says it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The transaction's ID. For a prepared transaction it is that transaction's own, not that of COMMIT PREPARED.
    pub xid: u32,
    /// When it happened, in microseconds since 2000-01-01 UTC.
    pub time: i64,
    /// What happened.
    pub kind: Kind,
}

/// What happened to a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It was committed.
    Commit,
    /// It was prepared for a two-phase commit.
    Prepare,
    /// It had been prepared, and was committed.
    CommitPrepared,
}

impl Kind {
    /// The name in `biha.lost_transactions()`.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Commit => "commit",
            Kind::Prepare => "prepare",
            Kind::CommitPrepared => "commit prepared",
        }
    }
}

/// Where WAL files lie, and from which database system they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    pub directory: PathBuf,
    pub segment_size: SegmentSize,
    /// PostgreSQL's system identifier. The reader refuses segments of another system.
    pub system_identifier: u64,
    /// Is the last segment called NAME.partial, as pg_receivewal leaves it?
    pub has_partial: bool,
}

impl Files {
    /// Files of this server's own WAL, in any directory.
    pub fn of_server(directory: impl Into<PathBuf>) -> Self {
        Self::of_system(directory, status::system_identifier())
    }

    /// As [`Files::of_server`], for a process without shared memory.
    pub fn of_system(directory: impl Into<PathBuf>, system_identifier: u64) -> Self {
        Files {
            directory: directory.into(),
            segment_size: xlog::segment_size(),
            system_identifier,
            has_partial: false,
        }
    }

    fn open(&self, name: &str) -> Option<File> {
        let complete = File::open(self.directory.join(name)).ok();
        let partial = || File::open(self.directory.join(format!("{name}{PARTIAL}"))).ok();
        complete.or_else(|| self.has_partial.then(partial).flatten())
    }
}

/// The files that a reader reads.
struct Source {
    files: Files,
    /// The timelines to follow, oldest first.
    history: Vec<HistoryEntry>,
    /// The segment that was read last: its number and file.
    open: Option<(u64, File)>,
    /// The page that was requested last.
    last_page: Lsn,
    /// A segment that is read from another file than its own.
    substitute: Option<(u64, PathBuf)>,
    /// Is asked for each file before it is opened.
    provide: Option<Provider>,
}

/// Puts the file of this name into the reader's directory. Returns whether it is there.
type Provider = Box<dyn Fn(&str) -> bool>;

impl Source {
    /// The file that holds a segment.
    fn segment(&mut self, number: u64) -> Option<&File> {
        if self.open.as_ref().is_none_or(|(open, _)| *open != number) {
            let file = match &self.substitute {
                Some((substituted, path)) if *substituted == number => File::open(path).ok()?,
                _ => {
                    let name = history::file_of(&self.history, number, self.files.segment_size)?;
                    if self.provide.as_ref().is_some_and(|provide| !provide(&name)) {
                        return None;
                    }
                    self.files.open(&name)?
                }
            };
            self.open = Some((number, file));
        }
        self.open.as_ref().map(|(_, file)| file)
    }

    fn read_page(&mut self, page: u64, buffer: &mut [u8]) -> bool {
        let size = self.files.segment_size;
        self.last_page = Lsn(page);
        self.segment(size.containing(Lsn(page)))
            .is_some_and(|file| file.read_exact_at(buffer, size.offset(Lsn(page))).is_ok())
    }
}

/// The callback with which PostgreSQL's reader reads a page.
///
/// # Safety
/// `private_data` must point to the reader's [`Source`], and `buffer` must have space for a page.
unsafe extern "C-unwind" fn read_page(
    state: *mut pg_sys::XLogReaderState,
    page: pg_sys::XLogRecPtr,
    _wanted: i32,
    _record: pg_sys::XLogRecPtr,
    buffer: *mut std::ffi::c_char,
) -> i32 {
    // SAFETY: the caller promises both. While PostgreSQL's reader runs, nothing else uses the source.
    let (source, buffer) = unsafe {
        let source = &mut *(*state).private_data.cast::<Source>();
        (source, std::slice::from_raw_parts_mut(buffer.cast::<u8>(), PAGE as usize))
    };
    if source.read_page(page, buffer) { PAGE as i32 } else { -1 }
}

/// Reads the records of one history, across timelines.
pub struct WalReader {
    state: *mut pg_sys::XLogReaderState,
    source: *mut Source,
    segment_size: SegmentSize,
}

impl WalReader {
    /// A reader of these files that follows this history, whose oldest timeline comes first. `None` if memory is
    /// exhausted.
    pub fn new(files: Files, history: Vec<HistoryEntry>) -> Option<Self> {
        let (segment_size, system_identifier) = (files.segment_size, files.system_identifier);
        let source = Box::into_raw(Box::new(Source {
            files,
            history,
            open: None,
            last_page: Lsn(0),
            substitute: None,
            provide: None,
        }));
        let mut routine =
            pg_sys::XLogReaderRoutine { page_read: Some(read_page), segment_open: None, segment_close: None };
        // SAFETY: the call copies the routine. The source lives until `drop` has freed the reader.
        let state = unsafe {
            pg_sys::XLogReaderAllocate(segment_size.bytes() as i32, ptr::null(), &mut routine, source.cast())
        };
        let reader = WalReader { state, source, segment_size };
        if state.is_null() {
            return None;
        }
        // With the identifier set, the reader refuses segments of another database system.
        // SAFETY: the state was just allocated, and is not null.
        unsafe { (*state).system_identifier = system_identifier };
        Some(reader)
    }

    /// Has the segment with this number read from `path`. To be called before anything is read.
    pub fn substitute(&mut self, number: u64, path: PathBuf) {
        // SAFETY: the source lives as long as this reader. PostgreSQL's reader, which also uses it, does not run now.
        unsafe { (*self.source).substitute = Some((number, path)) };
    }

    /// Has `provide` put each file into the directory before it is opened. The function returns whether the file is there.
    pub fn provide_files_with(&mut self, provide: impl Fn(&str) -> bool + 'static) {
        // SAFETY: as in `substitute`.
        unsafe { (*self.source).provide = Some(Box::new(provide)) };
    }

    /// Whether the pages of this range, which begins with a page, and the records that lie wholly within it are valid.
    pub fn is_valid(&mut self, range: Range<Lsn>) -> bool {
        if self.ends_a_switch(range.start) || self.reads_through(&range) {
            return true;
        }
        // SAFETY: as in `substitute`.
        let failed_page = unsafe { (*self.source).last_page };
        // The record at which the reader has failed continues after the range.
        failed_page.0 + PAGE > range.end.0
    }

    /// Whether valid records lead from the first one in this range, which begins with a page, to the range's end or beyond.
    pub fn reads_through(&mut self, range: &Range<Lsn>) -> bool {
        if self.seek_first(range.start) {
            while let Some(record) = self.next() {
                if record.end >= range.end {
                    return true;
                }
            }
        }
        false
    }

    /// Whether the segment that begins here has only the end of a switch record. Such a record that begins in the last bytes of a segment
    /// also uses up the next segment (`ReserveXLogSwitch` in xlog.c).
    fn ends_a_switch(&mut self, start: Lsn) -> bool {
        let mut page = vec![0; PAGE as usize];
        // SAFETY: as in `substitute`.
        if !unsafe { (*self.source).read_page(start.0, &mut page) } {
            return false;
        }
        let Some(header) = PageHeader::parse(&page) else { return false };
        let rest = header.continuation.unwrap_or(0) as usize;
        (1..size_of::<pg_sys::XLogRecord>()).contains(&rest)
            && header.address == start
            && page[LONG_PAGE_HEADER as usize + rest..].iter().all(|byte| *byte == 0)
    }

    /// The next record; `None` where the valid WAL ends.
    pub fn next(&mut self) -> Option<Record> {
        let mut message = ptr::null_mut();
        // SAFETY: only this reader uses the state, which was placed at a record. The record that is returned stays
        // valid until the next call.
        unsafe {
            let record = pg_sys::XLogReadRecord(self.state, &mut message);
            if record.is_null() {
                return None;
            }
            let kind = u32::from((*record).xl_info) & !pg_sys::XLR_INFO_MASK;
            Some(Record {
                start: Lsn((*self.state).ReadRecPtr),
                end: Lsn((*self.state).EndRecPtr),
                shutdown_checkpoint: u32::from((*record).xl_rmid) == pg_sys::RmgrIds::RM_XLOG_ID
                    && kind == pg_sys::XLOG_CHECKPOINT_SHUTDOWN,
            })
        }
    }

    /// The page at which reading the record after `end`, the end of a record, fails; `None` if that record is valid.
    pub fn failing_page(&mut self, end: Lsn) -> Option<Lsn> {
        self.begin_at(end);
        // SAFETY: the source lives as long as this reader. PostgreSQL's reader, which also uses it, has returned.
        self.next().is_none().then(|| unsafe { (*self.source).last_page })
    }

    /// Places the reader at the record that begins at `position`, or that follows the record that ends there.
    pub fn begin_at(&mut self, position: Lsn) {
        // PostgreSQL 15 asserts that the position is not within a page header.
        let header =
            if self.segment_size.is_boundary(position) { LONG_PAGE_HEADER } else { SHORT_PAGE_HEADER };
        let start = if position.0.is_multiple_of(PAGE) { position.0 + header } else { position.0 };
        // SAFETY: the state is this reader's own; nothing is read before `next`.
        unsafe { pg_sys::XLogBeginRead(self.state, start) };
    }

    /// The next record with its contents.
    pub fn next_decoded(&mut self) -> Option<(Record, Decoded<'_>)> {
        let record = self.next()?;
        // SAFETY: the record was decoded just now, and stays valid while the reader is borrowed.
        Some((record, unsafe { Decoded::new((*self.state).record) }))
    }

    /// The last checkpoint before `position`, the end of a record; `None` if the WAL does not reach back so far.
    pub fn checkpoint_before(&mut self, position: Lsn) -> Option<Checkpoint> {
        let start = self.seek(position)?.start;
        self.checkpoint_up_to(start)
    }

    /// The checkpoint before this one; `None` if the WAL does not reach back so far.
    pub fn previous_checkpoint(&mut self, checkpoint: &Checkpoint) -> Option<Checkpoint> {
        self.begin_at(checkpoint.redo);
        let previous = self.next_decoded()?.1.previous();
        self.checkpoint_up_to(Some(previous).filter(|previous| previous.0 != 0)?)
    }

    /// The last checkpoint whose record begins at `start` or earlier.
    fn checkpoint_up_to(&mut self, mut start: Lsn) -> Option<Checkpoint> {
        loop {
            self.begin_at(start);
            let (_, record) = self.next_decoded()?;
            if let Some(checkpoint) = record.checkpoint() {
                return Some(checkpoint);
            }
            start = Some(record.previous()).filter(|previous| previous.0 != 0)?;
        }
    }

    /// Whether pages of this history follow the page at which the record after `end` cannot be read. The WAL then does not end at
    /// `end`, but is corrupt there or lacks a segment.
    pub fn has_pages_after(&mut self, end: Lsn) -> bool {
        /// So many pages and segments are tried.
        const REACH: u64 = 16;
        let Some(Lsn(failed)) = self.failing_page(end) else { return false };
        let size = self.segment_size;
        let mut page = vec![0; PAGE as usize];
        (1..=REACH).flat_map(|n| [failed + n * PAGE, size.start(size.containing(Lsn(failed)) + n).0]).any(
            |address| {
                // SAFETY: as in `failing_page`.
                let was_read = unsafe { (*self.source).read_page(address, &mut page) };
                was_read && PageHeader::parse(&page).is_some_and(|header| header.address.0 == address)
            },
        )
    }

    /// The transaction that the last record returned has committed or prepared, if it has.
    pub fn transaction(&self) -> Option<Transaction> {
        // SAFETY: only this reader uses the state, whose record is valid until the next one is read. PostgreSQL passes
        // the same data to the same functions, which only read them.
        unsafe {
            let record = (*self.state).record;
            if record.is_null() || u32::from((*record).header.xl_rmid) != pg_sys::RmgrIds::RM_XACT_ID {
                return None;
            }
            let (info, data) = ((*record).header.xl_info, (*record).main_data);
            let kind = match u32::from(info) & pg_sys::XLOG_XACT_OPMASK {
                pg_sys::XLOG_XACT_COMMIT => Kind::Commit,
                pg_sys::XLOG_XACT_COMMIT_PREPARED => Kind::CommitPrepared,
                pg_sys::XLOG_XACT_PREPARE => {
                    let prepared = data.cast::<pg_sys::xl_xact_prepare>().read_unaligned();
                    let (xid, time) = (prepared.xid.into_inner(), prepared.prepared_at);
                    return Some(Transaction { xid, time, kind: Kind::Prepare });
                }
                _ => return None,
            };
            let mut parsed = pg_sys::xl_xact_parsed_commit::default();
            pg_sys::ParseCommitRecord(info, data.cast(), &mut parsed);
            let xid = match kind {
                Kind::CommitPrepared => parsed.twophase_xid,
                _ => (*record).header.xl_xid,
            };
            Some(Transaction { xid: xid.into_inner(), time: parsed.xact_time, kind })
        }
    }

    /// The checkpoint whose record begins at `position`; `None` if there is no such record.
    pub fn checkpoint_at(&mut self, position: Lsn) -> Option<Checkpoint> {
        self.begin_at(position);
        self.next_decoded()?.1.checkpoint()
    }

    /// Places the reader at the first record that begins at `position`, which must be the end of a record, or after it.
    /// False if there is none.
    ///
    /// Unlike [`WalReader::seek`], this does not check that the record follows the one before. So `position` should be
    /// the fork of a timeline in this history: there a record must begin.
    pub fn seek_first(&mut self, position: Lsn) -> bool {
        // SAFETY: only this reader uses the state, and the position is not 0, which would be invalid. The call returns
        // 0 if it finds no record.
        unsafe {
            crate::pg::compat::find_next_record(self.state, position.0.max(self.segment_size.bytes())) != 0
        }
    }

    /// Finds the record that ends at `position` and returns it. [`WalReader::next`] then returns the record that
    /// follows.
    ///
    /// This reads the records up to `position`, because only then does PostgreSQL's reader check that the next record
    /// refers to this one as its predecessor. Without that check, old content of a recycled file may look like the next
    /// record.
    pub fn seek(&mut self, position: Lsn) -> Option<Record> {
        let size = self.segment_size;
        let page = position.0.saturating_sub(1) / PAGE * PAGE;
        let segment = size.round_down(Lsn(page)).0;
        // Most records are short, so it is enough to begin a few pages earlier. More is needed after a WAL switch,
        // which leaves the rest of its segment empty.
        let pages =
            (0..).map(|n| (1_u64 << n) - 1).map(|n| n * PAGE).take_while(|back| segment + back < page);
        let mut starts = pages.map(|back| page - back).chain([segment]);
        if let Some(record) = starts.find_map(|from| self.read_up_to(Lsn(from), position)) {
            return Some(record);
        }
        // The record may begin in an earlier segment. No other record begins in the segments that it fills.
        let mut from = segment;
        while segment - from <= MAX_SPAN && self.continues_up_to(from, segment) {
            from = from.checked_sub(size.bytes())?;
        }
        (from < segment).then(|| self.read_up_to(Lsn(from), position)).flatten()
    }

    /// Whether the page at `from` begins with the rest of a record that ends at `position` or later. This may
    /// return true by mistake, and then more WAL than necessary is read. It never returns false by mistake.
    fn continues_up_to(&mut self, from: u64, position: u64) -> bool {
        let mut page = vec![0; PAGE as usize];
        // SAFETY: the source lives as long as this reader. PostgreSQL's reader, which also uses it, does not run now.
        if !unsafe { (*self.source).read_page(from, &mut page) } {
            return false;
        }
        let rest = PageHeader::parse(&page).and_then(|header| header.continuation);
        rest.is_some_and(|rest| from + super::wal_page::max_size_of(rest) >= position)
    }

    /// Places the reader at `position` if this is where the first record of a segment begins, and returns whether it
    /// is. The WAL of a base backup may begin so: there is no record before it.
    pub fn seek_segment_start(&mut self, position: Lsn) -> bool {
        let offset = self.segment_size.offset(position);
        let first = offset == 0 || offset == LONG_PAGE_HEADER;
        if first {
            self.begin_at(position);
        }
        first
    }

    /// Reads from the first record at or after `start` up to the one that ends at `position`, and returns that one.
    fn read_up_to(&mut self, start: Lsn, position: Lsn) -> Option<Record> {
        // Position 0 is invalid for PostgreSQL's reader.
        let start = start.0.max(self.segment_size.bytes());
        // SAFETY: only this reader uses the state. The call returns 0 if it finds no record.
        if unsafe { crate::pg::compat::find_next_record(self.state, start) } == 0 {
            return None;
        }
        loop {
            let record = self.next()?;
            if same_place(record.end.0, position.0) {
                return Some(record);
            }
            if record.end > position {
                return None;
            }
        }
    }
}

/// Whether two positions are the same place in the WAL. At the beginning of a page there are two: PostgreSQL gives the
/// end of a record as the position before the page's header, and a redo point as the one behind it.
fn same_place(end: u64, position: u64) -> bool {
    end == position
        || (end.is_multiple_of(PAGE)
            && [SHORT_PAGE_HEADER, LONG_PAGE_HEADER].iter().any(|header| end + header == position))
}

impl Drop for WalReader {
    fn drop(&mut self) {
        // SAFETY: `new` has allocated both, and nothing uses them any more.
        unsafe {
            if !self.state.is_null() {
                pg_sys::XLogReaderFree(self.state);
            }
            drop(Box::from_raw(self.source));
        }
    }
}
