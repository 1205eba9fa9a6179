//! Commits that must be at other sites before they are acknowledged (`biha.set_sync_sites()`).
//!
//! PostgreSQL has no hook between a commit's record and the moment when other sessions see its rows. So they see them while the commit
//! waits here. To keep that short, a synchronous commit first waits until enough sites are connected.

use std::sync::atomic::Ordering::SeqCst;

use biha_core::Lsn;

use super::{poll, synchronous};
use crate::board;
use crate::pg::xact;
use crate::wal::slots;

/// Whether the cluster's configuration wants commits to be at other sites.
#[inline]
pub fn is_wanted() -> bool {
    board::gate().awaits_sites.load(SeqCst)
}

/// Whether the commit that was just made must be there.
#[inline]
pub fn is_needed() -> bool {
    is_wanted() && synchronous::session_waits()
}

/// Whether enough sites have flushed the WAL up to `end`.
pub fn have(end: Lsn) -> bool {
    !is_wanted()
        || board::site_rule().is_some_and(|rule| {
            let flushed = slots::flushed_by_members();
            rule.is_met(|id| flushed.get(&id).is_some_and(|flushed| *flushed >= end))
        })
}

/// Before a commit: waits until enough sites are connected, or the gate is shut. An interrupt raises an ERROR.
pub fn await_connected() {
    poll::before_commit(|| !xact::commits_synchronously() || have(Lsn(0)));
}
