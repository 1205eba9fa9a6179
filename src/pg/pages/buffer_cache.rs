//! Lists the pages that shared buffers hold, and reads pages into them.

use pgrx::{FromDatum, pg_sys};

use super::block::{Page, SIZE};
use crate::pg::compat::{self, BM_DIRTY, BM_PERMANENT, BM_VALID, BufferState};
use crate::pg::place::{Fork, Place};

/// The highest usage count of a buffer (`BM_MAX_USAGE_COUNT`). Each access raises the count, and the clock sweep lowers it.
pub const MAX_USAGE: u32 = 5;
const USAGE_MASK: u8 = 0x0f;

/// The number of shared buffers.
pub fn size() -> usize {
    // SAFETY: this is a plain value, the same in all processes.
    unsafe { pg_sys::NBuffers }.unsigned_abs() as usize
}

/// The pages of permanent relations in shared buffers, each with its usage count.
///
/// No buffer header is locked, so that no session waits. The result is therefore only a hint: a buffer that is being replaced may yield
/// a page that does not exist.
pub fn pages() -> impl Iterator<Item = (Place, u32)> {
    const FLAGS: BufferState = BM_VALID | BM_PERMANENT;
    headers(1).filter_map(|(state, tag)| {
        let [tablespace, database, file] = compat::files_in_tag(&tag);
        let fork = Fork::from_number(tag.forkNum)?;
        let usage = u32::from((state >> pg_sys::BUF_USAGECOUNT_SHIFT) as u8 & USAGE_MASK);
        (state & FLAGS == FLAGS).then_some((
            Place { tablespace, database, file, fork, block: tag.blockNum },
            usage.min(MAX_USAGE),
        ))
    })
}

/// Estimates the number of dirty buffers from a sample, in a time that does not depend on `shared_buffers`.
pub fn estimate_dirty() -> usize {
    const SAMPLE: usize = 8192;
    let step = size().div_ceil(SAMPLE);
    step * headers(step).filter(|(state, _)| state & BM_DIRTY != 0).count()
}

/// The state and the tag of every `step`-th buffer, read without a lock.
fn headers(step: usize) -> impl Iterator<Item = (BufferState, pg_sys::BufferTag)> {
    (0..size()).step_by(step).map(header)
}

fn header(index: usize) -> (BufferState, pg_sys::BufferTag) {
    assert!(index < size());
    // SAFETY: the array has this descriptor and is never unmapped. Other processes change these integers at any time, so they are read as
    // volatile.
    unsafe {
        let descriptor = pg_sys::BufferDescriptors.add(index).cast::<pg_sys::BufferDesc>();
        (
            (&raw const (*descriptor).state.value).read_volatile(),
            (&raw const (*descriptor).tag).read_volatile(),
        )
    }
}

/// Whether a page is in shared buffers at this moment.
pub fn contains(place: &Place) -> bool {
    find(place).is_some()
}

/// The index of a page's buffer, which may be replaced at any time.
fn find(place: &Place) -> Option<i32> {
    let mut tag = compat::buffer_tag(place);
    // SAFETY: this is the lookup of `PrefetchSharedBuffer`.
    let index = unsafe {
        let hash = pg_sys::BufTableHashCode(&raw mut tag);
        let partition = pg_sys::BUFFER_MAPPING_LWLOCK_OFFSET + hash % pg_sys::NUM_BUFFER_PARTITIONS;
        let lock = &raw mut (*pg_sys::MainLWLockArray.add(partition as usize)).lock;
        pg_sys::LWLockAcquire(lock, pg_sys::LWLockMode::LW_SHARED);
        let index = pg_sys::BufTableLookup(&raw mut tag, hash);
        pg_sys::LWLockRelease(lock);
        index
    };
    (index >= 0).then_some(index)
}

/// Copies a page whose buffer is newer than its file, and returns whether there is such a buffer. To be called in a transaction.
///
/// Unlike `PrefetchSharedBuffer`, this touches no file, so the relation needs no lock.
pub fn copy_if_dirty(place: &Place, page: &mut Page) -> bool {
    let Some(index) = find(place) else { return false };
    let (is_dirty, buffer) = (header(index.unsigned_abs() as usize).0 & BM_DIRTY != 0, index + 1);
    // SAFETY: the page is copied under a pin and a share lock.
    unsafe {
        if !is_dirty || !compat::pin_if_unchanged(place, buffer) {
            return false;
        }
        compat::lock_buffer(buffer, compat::BufferLock::Shared);
        *page.bytes_mut() = pg_sys::BufferGetPage!(buffer).get().cast::<[u8; SIZE]>().read();
        pg_sys::UnlockReleaseBuffer(buffer);
        true
    }
}

/// Numbers of pages that [`load`] has dealt with.
#[derive(Clone, Copy, Debug, Default)]
pub struct Loaded {
    /// These were read from their files.
    pub read: usize,
    /// These were in shared buffers already.
    pub cached: usize,
}

/// Reads blocks of the fork at `place` into shared buffers, and gives each at least this usage count. It skips blocks that do not
/// exist, and a relation that is locked. To be called in a transaction in the relation's database. A corrupt page raises an ERROR.
pub fn load(place: &Place, blocks: &[u32], usage: u32) -> Loaded {
    let mut loaded = Loaded::default();
    let Some(relation) = open(place) else { return loaded };
    let fork = place.fork.number();
    // SAFETY: the relation is open, and its lock keeps replay from truncating or dropping the files. Each pin is released at once.
    unsafe {
        // `smgrexists` would close all segments of the fork, and the next call would open them again.
        let exists = place.relation_path().exists();
        let length = if exists { pg_sys::RelationGetNumberOfBlocksInFork(relation, fork) } else { 0 };
        let blocks = blocks.iter().copied().filter(|block| *block < length);
        // This lets the kernel read the missing blocks concurrently.
        for block in blocks.clone() {
            match pg_sys::PrefetchBuffer(relation, fork, block).recent_buffer {
                0 => loaded.read += 1,
                _ => loaded.cached += 1,
            }
        }
        for block in blocks.flat_map(|block| std::iter::repeat_n(block, usage.clamp(1, MAX_USAGE) as usize)) {
            let mode = pg_sys::ReadBufferMode::RBM_NORMAL;
            pg_sys::ReleaseBuffer(pg_sys::ReadBufferExtended(
                relation,
                fork,
                block,
                mode,
                std::ptr::null_mut(),
            ));
        }
        pg_sys::RelationClose(relation);
    }
    loaded
}

/// Opens the permanent relation that has these files, and locks it until the end of the transaction.
fn open(place: &Place) -> Option<pg_sys::Relation> {
    let arguments = [place.tablespace, place.file].map(|number| Some(pg_sys::Datum::from(number)));
    // SAFETY: a transaction is open. `pg_filenode_relation` takes two OIDs, and returns an OID or null.
    unsafe {
        let found = pgrx::direct_function_call_as_datum(pg_sys::pg_filenode_relation, &arguments)?;
        let oid = pg_sys::Oid::from_datum(found, false)?;
        if !pg_sys::ConditionalLockRelationOid(oid, pg_sys::AccessShareLock as pg_sys::LOCKMODE) {
            return None;
        }
        // The relation may have been dropped, or given other files, before it was locked.
        let relation = pg_sys::try_relation_open(oid, pg_sys::NoLock as pg_sys::LOCKMODE);
        if compat::files(relation.as_ref()?) == [place.tablespace, place.database, place.file]
            && (*(*relation).rd_rel).relpersistence as u8 == pg_sys::RELPERSISTENCE_PERMANENT
        {
            return Some(relation);
        }
        pg_sys::RelationClose(relation);
    }
    None
}
