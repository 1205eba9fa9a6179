//! Consumers of WAL that are no members, such as a backup server. They get only WAL that the next leader has as well. With
//! more they could not go on there: PostgreSQL refuses to stream from a position that is not in its history.

use std::cell::Cell;
use std::sync::atomic::Ordering;

use biha_core::{Lsn, NodeId};
use once_cell::sync::OnceCell;
use pgrx::warning;

use crate::board;
use crate::pg::{compat, recovery, wal_page, wal_stream, xlog};
use crate::wal::slots;

/// Says whether the server is being stopped. A consumer gets all WAL then, as the followers do: the next leader takes over
/// only once it has all.
static IS_ENDING: OnceCell<fn() -> bool> = OnceCell::new();

thread_local! {
    /// Enough followers have had the WAL up to here on disk. Only the main thread sends any.
    static SAFE: Cell<Lsn> = const { Cell::new(Lsn(0)) };
}

/// Called once, in `_PG_init` of a configured node.
pub fn init(is_ending: fn() -> bool) {
    let _ = IS_ENDING.set(is_ending);
}

/// To be called in the WAL sender of such a consumer.
pub fn begin() {
    wal_stream::hold_back_unless(may_have);
}

/// To be called in a WAL sender that decodes for a subscriber or another consumer. Since version 17 PostgreSQL itself lets that wait for the
/// followers (`synchronized_standby_slots`).
pub fn begin_decoding() {
    if !compat::HAS_FAILOVER_SLOTS {
        wal_stream::hold_back_changes_unless(|_, end| may_know(end) == end, may_know);
    }
}

/// Up to where a consumer may know of changes whose WAL ends here.
fn may_know(end: Lsn) -> Lsn {
    if SAFE.get() < end {
        if may_have_all() {
            return end;
        }
        let Some(safe) = on_followers() else { return end };
        SAFE.set(SAFE.get().max(safe));
    }
    end.min(SAFE.get())
}

fn may_have_all() -> bool {
    recovery::in_progress() || IS_ENDING.get().is_some_and(|is_ending| is_ending())
}

fn may_have(begin: Lsn, end: Lsn) -> bool {
    if may_have_all() {
        return true;
    }
    let Some(safe) = on_followers() else { return true };
    let segment = xlog::segment_size();
    let boundary = Lsn(end.0 / segment * segment);
    safe >= end && (boundary <= begin || holds_boundary(boundary, safe, segment))
}

/// Up to where enough followers have the WAL on disk; `None` if none is needed. If commits wait for other sites, so do consumers: the
/// next leader may be there.
fn on_followers() -> Option<Lsn> {
    let awaited = board::awaited();
    let sites = board::gate().awaits_sites.load(Ordering::SeqCst).then(board::site_rule).flatten();
    if awaited.count == 0 && sites.is_none() {
        return None;
    }
    let members = slots::flushed_by_members();
    let is_safe = |end: &Lsn| {
        let has = |id: NodeId| members.get(&id).is_some_and(|flushed| flushed >= end);
        awaited.followers.iter().filter(|id| has(**id)).count() >= awaited.count
            && sites.as_ref().is_none_or(|sites| sites.is_met(has))
    };
    Some(members.values().copied().filter(is_safe).max().unwrap_or(Lsn(0)))
}

/// With this WAL a consumer completes a segment, and asks for the next one from then on. A new leader's timeline begins at the
/// end of a record. So it must have one that ends at the boundary or after it.
fn holds_boundary(boundary: Lsn, safe: Lsn, segment: u64) -> bool {
    match wal_page::first_end(boundary) {
        Ok(Some(end)) => safe >= end,
        // It is not on disk yet, or was long ago, on an older timeline.
        Ok(None) => safe.0 >= boundary.0 + segment,
        Err(error) => {
            warning!("could not read the WAL at {boundary}: {error}");
            true
        }
    }
}
