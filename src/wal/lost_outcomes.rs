//! The hint bits that pg_rewind overlooks.
//!
//! pg_rewind restores the pages that the WAL mentions since the last common checkpoint. A standby logs no hint bits, but writes them with
//! any page that replay has left dirty. A transaction that began before that checkpoint, and whose end is discarded, can therefore leave
//! hints of that end in older pages. A rewind clears those hints.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use biha_core::{Lsn, Position};
use pgrx::pg_sys::RELSEG_SIZE;
use rangemap::RangeInclusiveSet;

use super::history;
use crate::pg::block::{self, Fork, Page};
use crate::pg::control::ControlFile;
use crate::pg::place::{Locator, Place};
use crate::pg::wal_effects::Checkpoint;
use crate::pg::walreader::WalReader;
use crate::pg::xact_log::{FIRST_NORMAL, Status, StoredLog, precedes};
use crate::pg::{heap_page, page_scan};

type Blocks = BTreeMap<Locator, RangeInclusiveSet<u32>>;

/// What the WAL after a fork says about transactions.
pub struct Discarded {
    pub fork: Position,
    /// The end of this WAL.
    pub end: Position,
    /// The last checkpoint before the fork.
    pub common: Checkpoint,
    /// The transactions that it commits, and the prepared transactions that it rolls back.
    pub revocable: HashSet<u32>,
    /// The pages from which it may have removed row versions.
    pub pruned: HashSet<Place>,
}

/// The transactions and subtransactions that began before the last common checkpoint, and whose outcome may differ on the leader.
#[derive(Debug, Default)]
pub struct LostOutcomes {
    transactions: HashSet<u32>,
    /// The blocks that they have changed; `None` if the WAL does not reach back to their beginning.
    blocks: Option<Blocks>,
    has_checksums: bool,
}

impl LostOutcomes {
    /// Reads this node's WAL and pg_xact, before the rewind.
    pub fn find(
        Discarded { fork, common, revocable, .. }: Discarded,
        control: &ControlFile,
    ) -> io::Result<LostOutcomes> {
        let timeline = control.timeline.max(fork.timeline);
        let next = common.next_transaction as u32;
        let mut transactions: HashSet<u32> =
            revocable.into_iter().filter(|xid| precedes(*xid, next)).collect();
        // A promotion ends the open transactions without a record. The leader may have more of the former timeline, with their commits.
        let own = history::read(timeline)?.or_no_ancestors();
        if let Some(oldest) = common.oldest_open.filter(|oldest| precedes(*oldest, next))
            && history::switch_points(&own).any(|promotion| promotion.lsn == fork.lsn)
        {
            let mut log = StoredLog::default();
            for xid in (0..next.wrapping_sub(oldest)).map(|offset| oldest.wrapping_add(offset)) {
                if xid >= FIRST_NORMAL
                    && matches!(log.status(xid)?, Status::InProgress | Status::SubCommitted)
                {
                    transactions.insert(xid);
                }
            }
        }
        if transactions.is_empty() {
            return Ok(LostOutcomes::default());
        }
        let mut reader = super::own_reader(control, timeline).map_err(io::Error::other)?;
        let blocks = changed_blocks(&mut reader, &transactions, common, fork.lsn);
        Ok(LostOutcomes { transactions, blocks, has_checksums: control.checksums })
    }

    /// Whether [`LostOutcomes::clear_hints`] reads every table.
    pub fn needs_full_scan(&self) -> bool {
        !self.transactions.is_empty() && self.blocks.is_none()
    }

    /// Clears the hints in the rewound files below `data`, and returns the number of changed pages. The caller syncs the files.
    pub fn clear_hints(&self, data: &Path) -> io::Result<u64> {
        if self.transactions.is_empty() {
            return Ok(0);
        }
        let (all, mut page, mut changed) = (RangeInclusiveSet::from([0..=u32::MAX]), Page::empty(), 0);
        page_scan::for_each_file(data, |path, first| {
            let wanted = self.blocks.as_ref().map_or(Some(&all), |blocks| blocks.get(&first.locator()));
            let Some(wanted) = wanted.filter(|_| first.fork == Fork::Main) else { return Ok(()) };
            let file = File::options().read(true).write(true).open(path)?;
            // The copy of a file that the source was extending can end within a page.
            let length = (file.metadata()?.len() / block::SIZE as u64).min(RELSEG_SIZE.into()) as u32;
            for number in (0..length).filter(|number| wanted.contains(&(first.block + number))) {
                // A new checksum would hide the damage of a page.
                if page.read_at(&file, number)?
                    && page.damage(first.block + number, self.has_checksums).is_none()
                    && heap_page::clear_hints(&mut page, &self.transactions)
                {
                    if self.has_checksums {
                        page.seal(first.block + number);
                    }
                    file.write_all_at(page.bytes(), u64::from(number) * block::SIZE as u64)?;
                    changed += 1;
                }
            }
            Ok(())
        })?;
        Ok(changed)
    }
}

/// Reads the WAL from a checkpoint at which none of the transactions had begun.
fn changed_blocks(
    reader: &mut WalReader,
    transactions: &HashSet<u32>,
    mut first: Checkpoint,
    fork: Lsn,
) -> Option<Blocks> {
    let mut blocks = Blocks::new();
    while transactions.iter().any(|xid| precedes(*xid, first.next_transaction as u32)) {
        first = reader.previous_checkpoint(&first)?;
    }
    let mut end = first.redo;
    reader.begin_at(end);
    while end < fork {
        let (record, contents) = reader.next_decoded()?;
        end = record.end;
        if transactions.contains(&contents.xid()) {
            for place in contents.pages().map(|page| page.place).filter(|place| place.fork == Fork::Main) {
                blocks.entry(place.locator()).or_default().insert(place.block..=place.block);
            }
        }
    }
    Some(blocks)
}
