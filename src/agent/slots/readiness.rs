//! Tells the controller whether a consumer of one of the leader's slots could not continue on this node
//! ([`biha_core::ServerStatus::lacks_slots`]), and on a leader whether there are consumers.

use std::sync::atomic::Ordering;

use crate::board::{self, Status};
use crate::pg::recovery;
use crate::pg::wal::slots as pg_slots;
use crate::wal::{kept_slots, logical_slots, slots};

/// To be called before this node begins to stream from a leader, which makes it a possible target of a switchover. If there is any sign
/// of consumers, the copies count as not ready until they have been compared with that leader's slots.
pub fn reset() {
    let has_slots =
        |told: board::leader_wal::Told| !told.wal.slots.is_empty() || !told.wal.logical.slots.is_empty();
    let has_consumers = board::leader_wal::told().is_some_and(has_slots)
        || slots::read_copies().is_ok_and(|copies| !copies.is_empty())
        || logical_slots::read_good().is_ok_and(|good| !good.is_empty())
        || recovery::is_consistent() && !pg_slots::synchronized().is_empty();
    set(has_consumers);
}

/// Compares the copies with the leader's slots. Without a report from the current leader the last result stays in force: after the leader
/// is lost, that result decides which node stands for election first.
pub fn report(status: &Status) {
    if !recovery::in_progress() {
        set(false);
        let mut all = slots::made_by_users().into_iter().chain(pg_slots::logical());
        board::agent().has_consumers.store(all.any(|slot| slot.user.is_some()), Ordering::Relaxed);
    } else if recovery::is_consistent() && slots::told(status).is_some() {
        let has_unknown_slots = board::leader_wal::told().is_some_and(|told| !told.is_complete);
        set(has_unknown_slots || kept_slots::all(status).iter().any(|slot| slot.lacking));
    }
}

fn set(lacks_slots: bool) {
    board::agent().lacks_slots.store(lacks_slots, Ordering::SeqCst);
}
