//! The counter from which the pages of unlogged indexes get their LSNs.
//!
//! Recovery resets it (`StartupXLOG` in xlog.c). If the indexes keep their content, a lower value would make a GiST scan mistake old page
//! splits for concurrent ones.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use pgrx::pg_sys;

use crate::pg::compat;

/// The counter is within so many words from the beginning of `XLogCtlData`, which is longer.
const WORDS: usize = 48;

fn next() -> u64 {
    // SAFETY: the function only increments the counter.
    unsafe { pg_sys::GetFakeLSNForUnloggedRel() }
}

/// Only for a server in recovery, on which no other process uses the counter.
///
/// PostgreSQL can only increment it, which would take minutes after years of use, and its structure is private to xlog.c. So the counter
/// is recognized as the only word that follows the increments.
pub fn advance_to(target: u64) {
    let mut exists = false;
    // SAFETY: xlog.c has created the structure with this name and size, and its words are aligned.
    let words = unsafe {
        let shared =
            pg_sys::ShmemInitStruct(c"XLOG Ctl".as_ptr(), compat::xlog_shared_size(), &raw mut exists);
        assert!(exists, "the state of the WAL is not in shared memory");
        std::slice::from_raw_parts(shared.cast::<AtomicU64>(), WORDS)
    };
    let mut candidates: Vec<&AtomicU64> = words.iter().collect();
    for _ in 0..3 {
        let value = next() + 1;
        candidates.retain(|word| word.load(SeqCst) == value);
    }
    if let [counter] = candidates[..] {
        counter.fetch_max(target, SeqCst);
    }
    while next() < target {}
}
