//! Pages that a process of this server could not read. Each process notes them when it logs its error.

use std::ffi::CStr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::SeqCst};

use once_cell::sync::OnceCell;
use pgrx::PgSqlErrorCode;

use crate::pg::log_hook::{self, Condition};
use crate::pg::pages::block::{self, Fork, Place};
use crate::pg::pages::block_range::BlockRange;
use crate::pg::processes::sharedpage::{self, Shareable};

/// How many are kept. When all slots are used, a new entry replaces an earlier one.
const SLOTS: usize = 64;

const FREE: u32 = 0;
const BEING_WRITTEN: u32 = 1;
const USED: u32 = 2;

/// A [`BlockRange`]. These are atomics because a process that reports an error may hold any lock, so it must take none.
struct Slot {
    state: AtomicU32,
    tablespace: AtomicU32,
    database: AtomicU32,
    file: AtomicU32,
    fork: AtomicU32,
    block: AtomicU32,
    count: AtomicU32,
}

/// It lies outside of PostgreSQL's shared memory, so that it outlives the crash of a process.
struct Noted {
    slots: [Slot; SLOTS],
    /// Counts the entries that were replaced, and so chooses the next one.
    replaced: AtomicUsize,
    /// Whether a process with `ignore_checksum_failure` has met a corrupt page. Before version 18 its warning names no block.
    has_ignored_failure: AtomicBool,
}
// SAFETY: there are only atomics, and zero is a free slot.
unsafe impl Shareable for Noted {}

static NOTED: OnceCell<&'static Noted> = OnceCell::new();

/// To be called in `_PG_init` of a member.
pub fn init() {
    // Without the page biha works as well, but does not detect corrupt pages.
    if let Ok(page) = sharedpage::map::<Noted>() {
        let _ = NOTED.set(page);
    }
}

/// Records the blocks that a message of PostgreSQL's storage code reports as unreadable. Its text may be in any language.
pub fn note_error(condition: Condition<'_>, text: &CStr) {
    let states = [PgSqlErrorCode::ERRCODE_DATA_CORRUPTED, PgSqlErrorCode::ERRCODE_IO_ERROR];
    if !condition.is_from_storage || !states.iter().any(|known| *known as i32 == condition.sqlstate) {
        return;
    }
    let Some(noted) = NOTED.get() else { return };
    if block::ignores_checksum_failures() {
        noted.has_ignored_failure.store(true, SeqCst);
    }
    if let Some(range) = BlockRange::in_message(text.to_bytes()) {
        noted.add(range);
    }
}

/// Whether a buffer of this server may hold a page that was read in spite of a wrong checksum.
pub fn checksum_failure_may_be_ignored() -> bool {
    !log_hook::sees(pgrx::PgLogLevel::WARNING)
        || NOTED.get().is_none_or(|noted| noted.has_ignored_failure.load(SeqCst))
}

impl Noted {
    fn add(&self, range: BlockRange) {
        if self.slots.iter().any(|slot| slot.read() == Some(range)) {
            return;
        }
        let earlier = || {
            let slot = &self.slots[self.replaced.fetch_add(1, SeqCst) % SLOTS];
            slot.claim(USED).then_some(slot)
        };
        if let Some(slot) = self.slots.iter().find(|slot| slot.claim(FREE)).or_else(earlier) {
            let Place { tablespace, database, file, fork, block } = range.first;
            slot.tablespace.store(tablespace, SeqCst);
            slot.database.store(database, SeqCst);
            slot.file.store(file, SeqCst);
            slot.fork.store(fork as u32, SeqCst);
            slot.block.store(block, SeqCst);
            slot.count.store(range.count, SeqCst);
            slot.state.store(USED, SeqCst);
        }
    }
}

impl Slot {
    fn claim(&self, state: u32) -> bool {
        self.state.compare_exchange(state, BEING_WRITTEN, SeqCst, SeqCst).is_ok()
    }

    /// An entry that is being replaced may be read as a mixture of both. That does no harm, as each reader checks the file.
    fn read(&self) -> Option<BlockRange> {
        if self.state.load(SeqCst) != USED {
            return None;
        }
        let first = Place {
            tablespace: self.tablespace.load(SeqCst),
            database: self.database.load(SeqCst),
            file: self.file.load(SeqCst),
            fork: Fork::ALL.get(self.fork.load(SeqCst) as usize).copied()?,
            block: self.block.load(SeqCst),
        };
        Some(BlockRange { first, count: self.count.load(SeqCst) })
    }
}

/// All that were noted and not forgotten yet. They may have been repaired or dropped since.
pub fn noted() -> Vec<BlockRange> {
    NOTED.get().map_or_else(Vec::new, |noted| noted.slots.iter().filter_map(Slot::read).collect())
}

/// Adds blocks that were noted before the server's start.
pub fn restore(range: BlockRange) {
    if let Some(noted) = NOTED.get() {
        noted.add(range);
    }
}

/// Removes what was noted.
pub fn forget(range: BlockRange) {
    for slot in NOTED.get().into_iter().flat_map(|noted| &noted.slots) {
        if slot.read() == Some(range) && slot.claim(USED) {
            slot.state.store(FREE, SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_accepts_new_entries() -> std::io::Result<()> {
        let noted = sharedpage::map::<Noted>()?;
        let place = |block| Place { tablespace: 1663, database: 5, file: 16390, fork: Fork::Main, block };
        let end = SLOTS as u32 + 2;
        (0..end).for_each(|block| noted.add(BlockRange { first: place(block), count: 1 }));
        let mut blocks: Vec<u32> =
            noted.slots.iter().filter_map(Slot::read).map(|range| range.first.block).collect();
        blocks.sort_unstable();
        assert_eq!(blocks, (2..end).collect::<Vec<_>>());
        Ok(())
    }
}
