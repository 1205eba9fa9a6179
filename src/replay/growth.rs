//! Makes replay wait for disk space before it extends a relation. PostgreSQL would shut the standby down. Equal disks fill at the same
//! time, so the leader would lose its quorum just when the administrator must drop a table.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{RESERVE, wait};
use crate::files::{free_bytes, lacks_inodes};
use crate::pg::pages::block::{self, Place};
use crate::pg::pages::live_pages::block_count;
use crate::pg::pages::wal_effects::Decoded;
use crate::pg::processes::postmaster::version_directory;
use crate::pg::recovery;

/// With so much free space, a tablespace is not checked again for the interval.
const AMPLE: u64 = 1 << 30;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const HINT: &str = "Free space on that file system, or enlarge it. Replay resumes automatically.";

thread_local! {
    /// When each tablespace was last found to have ample space.
    static AMPLE_AT: Cell<BTreeMap<u32, Instant>> = const { Cell::new(BTreeMap::new()) };
}

/// Returns when there is space for the new pages of this record.
pub fn await_space(record: &Decoded<'_>) {
    let (mut ample_at, now) = (AMPLE_AT.take(), Instant::now());
    for place in record.pages().filter(|page| page.is_replaced).map(|page| page.place) {
        if ample_at.get(&place.tablespace).is_some_and(|at| now < *at + CHECK_INTERVAL) {
            continue;
        }
        await_volume(&place);
        // PostgreSQL creates the directory of a database.
        if free_bytes(&directory(&place)).is_ok_and(|free| free < AMPLE) {
            wait::while_missing(HINT, || missing_space(&place));
        } else {
            ample_at.insert(place.tablespace, now);
        }
    }
    AMPLE_AT.set(ample_at);
}

/// Returns when the file of a new relation can be created.
pub fn await_inode(place: &Place) {
    await_volume(place);
    let directory = directory(place);
    wait::while_missing(HINT, || {
        (lacks_inodes(&directory).ok()? && recovery::accepts_sessions())
            .then(|| format!("the file system of \"{}\" has too few free inodes", directory.display()))
    });
}

/// In an empty mount point PostgreSQL would create the relation again, with only the pages that it replays from now on.
fn await_volume(place: &Place) {
    if super::missing_volume(Path::new("."), place.tablespace, true).is_some() {
        let hint = format!(
            "Mount the volume; replay then resumes automatically. If its files are lost, re-clone this node. If the tablespace has been \
             dropped, create the empty directory \"{}\" there.",
            version_directory()
        );
        wait::while_missing(&hint, || super::missing_volume(Path::new("."), place.tablespace, true));
    }
}

fn directory(place: &Place) -> PathBuf {
    place.relation_path().parent().map(Path::to_owned).unwrap_or_default()
}

fn missing_space(place: &Place) -> Option<String> {
    let new_blocks = u64::from(place.block.checked_sub(block_count(place).unwrap_or(0))?) + 1;
    let directory = directory(place);
    // A node that has not finished its crash recovery can neither vote nor be rewound, so that recovery may use all space.
    let reserve = if recovery::accepts_sessions() { RESERVE } else { 0 };
    (free_bytes(&directory).ok()? < new_blocks * block::SIZE as u64 + reserve)
        .then(|| format!("the file system of \"{}\" is full", directory.display()))
}
