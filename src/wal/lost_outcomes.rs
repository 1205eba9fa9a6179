//! The hint bits that pg_rewind overlooks.
//!
//! pg_rewind restores the pages that the WAL mentions since the last common checkpoint. A standby logs no hint bits, but writes them with
//! any page that replay has left dirty. A transaction that began before that checkpoint, and whose end is discarded, can therefore leave
//! hints of that end in older pages. A rewind clears those hints.

use std::collections::{BTreeMap, HashSet};
use std::io;

use biha_core::{Lsn, Position};
use rangemap::RangeInclusiveSet;

use super::history;
use crate::pg::control::ControlFile;
use crate::pg::pages::wal_effects::Checkpoint;
use crate::pg::pages::xact_log::{FIRST_NORMAL, Status, StoredLog, precedes};
use crate::pg::place::{Fork, Locator, Place};
use crate::pg::progress::Scan;
use crate::pg::wal::walreader::WalReader;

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
    pub transactions: HashSet<u32>,
    /// The blocks that they have changed; `None` if the WAL does not reach back to their beginning.
    blocks: Option<Blocks>,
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
        let own = history::read(timeline)?;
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
        Ok(LostOutcomes { transactions, blocks })
    }

    /// Whether the hints can be in any table.
    pub fn needs_full_scan(&self) -> bool {
        !self.transactions.is_empty() && self.blocks.is_none()
    }

    pub fn may_have_changed(&self, relation: Locator) -> bool {
        self.blocks.as_ref().is_none_or(|blocks| blocks.contains_key(&relation))
    }

    pub fn may_have_changed_page(&self, place: Place) -> bool {
        let Some(blocks) = &self.blocks else { return true };
        blocks.get(&place.locator()).is_some_and(|changed| changed.contains(&place.block))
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
    let mut scan = Scan::new("reading the WAL of the discarded transactions", "records");
    while end < fork {
        let (record, contents) = reader.next_decoded()?;
        scan.advance();
        end = record.end;
        if transactions.contains(&contents.xid()) {
            for place in contents.pages().map(|page| page.place).filter(|place| place.fork == Fork::Main) {
                blocks.entry(place.locator()).or_default().insert(place.block..=place.block);
            }
        }
    }
    Some(blocks)
}
