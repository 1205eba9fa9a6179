//! The proof that the WAL after a fork has left no trace in the data files. Every cut of a data node's WAL requires this proof.
//!
//! A standby has not applied the tail if its minimum recovery point is not after the fork. A crashed primary has applied all of it in
//! memory. If every write that had to wait for the tail's flush is still undone, its files are as after a crash just before that flush.
//! Two kinds of writes leave no LSN:
//!
//! - A **hint bit** about a transaction of the tail. If hints are logged and `full_page_writes` has stayed on, the page has a full-page
//!   image since the last checkpoint. If the image precedes the fork, crash recovery overwrites the page. Otherwise the image is in the
//!   tail, and the page's LSN shows the write.
//! - A cleared bit of the **visibility map**. As the next leader, this node would not log the clearing that the other nodes need. So the
//!   bit must still be set in the file, or crash recovery must overwrite that page of the map.
//!
//! Files of new relations do not wait for a flush. They remain as after any crash; `replay/orphaned_files.rs` removes them if
//! their number is used again.

use std::collections::HashSet;

use biha_core::{Diagnostic, Lsn, Position, failure};

use crate::files::fault;
use crate::pg::control::ControlFile;
use crate::pg::pages::block::{self, Place, Stored};
use crate::pg::pages::visibility_map;
use crate::pg::pages::wal_effects::{ChangedPage, Decoded};
use crate::pg::pages::xact_log::{Status, StoredLog};
use crate::pg::wal::walreader::WalReader;

/// A longer tail of a primary, in bytes, is not examined. This bounds the delay of crash recovery, and the memory for the list of pages.
const MAX_LENGTH: u64 = 256 << 20;

/// What the WAL after a fork is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tail {
    /// No complete record follows the fork.
    Empty,
    /// None of its changes has reached the data files.
    Unwritten,
}

/// Examines the WAL after `fork`. The error says why the WAL cannot be cut. The server must be a standby that has been shut down, or
/// a crashed primary that has replayed nothing yet. `between_records` lets the process handle signals.
pub fn examine(
    control: &ControlFile,
    fork: Position,
    between_records: impl Fn(),
) -> Result<Tail, Diagnostic> {
    let mut reader = super::own_reader(control, fork.timeline)?;
    let mut applied = control.needs_crash_recovery().then(Applied::default);
    if reader.seek(fork.lsn).is_none() {
        return Err("the record before the fork cannot be read".into());
    }
    let (mut end, mut statuses) = (fork.lsn, StoredLog::default());
    while let Some((record, contents)) = reader.next_decoded() {
        check_control_file(control, fork)?;
        if end == fork.lsn && fault::is_injected("skip-cut-proof") {
            return Ok(Tail::Unwritten);
        }
        end = record.end;
        if let Some(applied) = &mut applied {
            if end.0 - fork.lsn.0 > MAX_LENGTH {
                return Err(failure!("more than {} MB follow the fork", MAX_LENGTH >> 20));
            }
            applied.check_record(record.start, &contents, control, fork.lsn)?;
        }
        // A standby that has crashed may have replayed further than its control file says.
        for xid in contents.outcome().into_iter().flat_map(|outcome| outcome.transactions) {
            if statuses.status(xid).map_err(|error| failure!("pg_xact cannot be read: {error}"))?
                != Status::InProgress
            {
                return Err(failure!("pg_xact has the outcome of transaction {xid}"));
            }
        }
        between_records();
    }
    match applied {
        _ if end == fork.lsn => Ok(Tail::Empty),
        Some(_) if reader.has_pages_after(end) => Err(failure!("the WAL is corrupt at {end}")),
        Some(applied) => {
            applied.check_recovery(&mut reader, control, fork.lsn, between_records).map(|()| Tail::Unwritten)
        }
        None => Ok(Tail::Unwritten),
    }
}

fn check_control_file(control: &ControlFile, fork: Position) -> Result<(), &'static str> {
    let is_after =
        control.checkpoint >= fork.lsn || control.min_recovery > fork.lsn || control.timeline > fork.timeline;
    if is_after { Err("the last checkpoint or the minimum recovery point is after the fork") } else { Ok(()) }
}

/// The checks of a tail that the server has applied in memory.
#[derive(Default)]
struct Applied {
    checked_pages: HashSet<Place>,
    /// The pages of visibility maps whose files lack a bit that the tail has cleared.
    changed_maps: HashSet<Place>,
}

impl Applied {
    fn check_record(
        &mut self,
        start: Lsn,
        record: &Decoded<'_>,
        control: &ControlFile,
        fork: Lsn,
    ) -> Result<(), Diagnostic> {
        if !record.changes_only_pages_and_status() {
            return Err(failure!("the {} record at {start} may have changed files", record.type_name()));
        }
        for page in record.pages().filter(|page| self.checked_pages.insert(page.place)) {
            check_page(page, fork, control.checksums)?;
        }
        for (heap, bit) in record.cleared_map_bits() {
            let map = visibility_map::page_of(&heap);
            if !matches!(block::read_file(&map), Stored::Sound(page) if visibility_map::bits(&page, heap.block) & bit != 0)
            {
                self.changed_maps.insert(map);
            }
        }
        Ok(())
    }

    /// Checks that crash recovery up to the fork undoes the writes that leave no LSN.
    fn check_recovery(
        mut self,
        reader: &mut WalReader,
        control: &ControlFile,
        fork: Lsn,
        between_records: impl Fn(),
    ) -> Result<(), Diagnostic> {
        let (mut has_images, mut end) = (control.logs_page_images, control.redo);
        reader.begin_at(control.redo);
        while has_images && end < fork {
            let (record, contents) =
                reader.next_decoded().ok_or_else(|| failure!("the WAL is corrupt at {end}"))?;
            (has_images, end) = (!contents.changes_full_page_writes(), record.end);
            if !self.changed_maps.is_empty() {
                for page in contents.pages().filter(|page| page.is_replaced) {
                    self.changed_maps.remove(&page.place);
                }
            }
            // Handling signals costs more than reading a record.
            if record.start.0 >> 20 != record.end.0 >> 20 {
                between_records();
            }
        }
        match self.changed_maps.iter().next() {
            _ if !has_images => Err("full_page_writes was off, or hint bits were not logged".into()),
            Some(map) => Err(failure!(
                "the visibility map \"{}\" may have been written after the fork",
                map.relation_path().display()
            )),
            None => Ok(()),
        }
    }
}

/// Checks a page at the tail's first reference to it.
fn check_page(page: ChangedPage, fork: Lsn, has_checksums: bool) -> Result<(), Diagnostic> {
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
    Err(failure!("block {} of \"{}\" {problem}", page.place.block, page.place.relation_path().display()))
}
