//! Which WAL is still needed outside the cluster: what the agent of the leader tells the others, and what this node was
//! told by the leader.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::SeqCst};

use biha_core::{LeaderWal, NodeId, Page, Term};
use pgrx::{PGRXSharedMemory, PgAtomic, PgLwLock, pg_shmem_init};

use super::page_list::{Header, PageList};
use crate::pg::settings;

/// A leader may have so many more slots than this node can have, because `biha.keep_slots` may select only some.
const FURTHER_SLOTS: usize = 1024;

/// What a leader has told this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Told {
    pub leader: NodeId,
    pub term: Term,
    /// What it has said.
    pub wal: LeaderWal,
    /// False if the leader may have further slots.
    pub is_complete: bool,
}

// SAFETY: no other library uses this name.
static OWN_HEADER: PgLwLock<Header<()>> = unsafe { PgLwLock::new(c"biha own leader wal") };
// SAFETY: as above.
static TOLD_HEADER: PgLwLock<Header<(NodeId, Term, bool)>> =
    unsafe { PgLwLock::new(c"biha told leader wal") };
static OWN: PageList<()> = PageList::new(&OWN_HEADER);
static TOLD: PageList<(NodeId, Term, bool)> = PageList::new(&TOLD_HEADER);

/// Maps the memory for the lists. To be called in `_PG_init`, once `max_replication_slots` has its final value.
pub fn init() {
    let slots: usize =
        settings::get(c"max_replication_slots").and_then(|value| value.parse().ok()).unwrap_or(0);
    let (own, told) = (LeaderWal::pages_for(slots), LeaderWal::pages_for(slots + FURTHER_SLOTS));
    if let Err(error) = OWN.map(own).and_then(|()| TOLD.map(told)) {
        pgrx::error!("could not map shared memory for the lists of replication slots: {error}");
    }
}

/// Stores what the other members are to be told as long as this node leads. Called by the agent.
pub fn set_own(wal: LeaderWal) {
    OWN.store(&wal.into_pages(), drop);
}

/// What the other members are to be told as long as this node leads.
pub fn own() -> Option<LeaderWal> {
    LeaderWal::join(OWN.load().0)
}

/// The same as messages. `None` if they still have this serial number.
pub fn own_pages(known: Option<u32>) -> Option<Vec<LeaderWal>> {
    if known == Some(OWN.serial()) {
        return None;
    }
    let (mut pages, serial, ()) = OWN.load();
    let count = u32::try_from(pages.len()).ok()?;
    for (index, wal) in (0..).zip(&mut pages) {
        wal.page = Some(Page { serial, index, count });
    }
    Some(pages)
}

/// Stores what the leader has said. Called by the controller.
pub fn set_told(leader: NodeId, term: Term, pages: &[LeaderWal]) {
    TOLD.store(pages, |all_fit| (leader, term, all_fit));
}

/// What the last leader that this node has heard has said last; `None` if it has said nothing since shared memory was
/// made. This stays when the leader is lost, and when this node takes its place.
pub fn told() -> Option<Told> {
    let (pages, _, (leader, term, is_complete)) = TOLD.load();
    Some(Told { leader, term, wal: LeaderWal::join(pages)?, is_complete })
}

/// What was left in the archive's way when a leader was stopped. WAL files are named by their segments' numbers.
#[derive(Default)]
struct Left {
    /// On a follower: the first file that it has not archived itself; 0 if that is not known yet.
    unarchived: AtomicU64,
    /// On a leader: the former leader whose word is awaited; 0 if none is.
    former: AtomicU32,
    /// What that one says is the first file that it has not archived; 0 if it has said nothing yet.
    former_unarchived: AtomicU64,
}

// SAFETY: there are only atomics.
unsafe impl PGRXSharedMemory for Left {}

// SAFETY: no other library uses this name.
static LEFT: PgAtomic<Left> = unsafe { PgAtomic::new(c"biha left for the archive") };

/// On a follower: stores the first file that it has not archived itself, as it may have led before.
pub fn set_unarchived(file: u64) {
    LEFT.get().unarchived.store(file, SeqCst);
}

/// What [`set_unarchived`] has stored.
pub fn unarchived() -> Option<u64> {
    Some(LEFT.get().unarchived.load(SeqCst)).filter(|file| *file != 0)
}

/// What the former leader says of its archive.
pub enum FormerLeader {
    /// Nothing yet.
    Silent,
    /// All files before this one are archived.
    Has {
        /// The first that it has not archived.
        unarchived: u64,
    },
}

/// On a leader: waits for the word of the former one.
pub fn await_former_leader(former: Option<NodeId>) {
    LEFT.get().former_unarchived.store(0, SeqCst);
    LEFT.get().former.store(former.map_or(0, |id| id.0), SeqCst);
}

/// The word of the former leader. Called by the agent.
pub fn former_leader() -> FormerLeader {
    match LEFT.get().former_unarchived.load(SeqCst) {
        0 => FormerLeader::Silent,
        unarchived => FormerLeader::Has { unarchived },
    }
}

/// A follower has said which file it has not archived. Called by the controller.
pub fn heard_unarchived(from: NodeId, file: u64) {
    if LEFT.get().former.load(SeqCst) == from.0 {
        LEFT.get().former_unarchived.store(file, SeqCst);
    }
}

pub(super) fn register() {
    pg_shmem_init!(LEFT);
    pg_shmem_init!(OWN_HEADER);
    pg_shmem_init!(TOLD_HEADER);
}
