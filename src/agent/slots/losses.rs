//! Records the slots whose consumers cannot continue. The problem outlasts the slot, until an operator acknowledges it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use biha_core::Lsn;
use biha_health::backups::{Lost, SlotFate};
use pgrx::warning;

use crate::agent::download_result::DownloadResult;
use crate::board::{self, Status};
use crate::pg::wal::slots::{self, SlotState};
use crate::pg::{recovery, xlog};
use crate::wal::slots::{made_by_users, read_copies};
use crate::wal::{logical_slots, saved_slots};

/// The time that the controller gets to store and send a loss, before the repair's own list is removed.
const STORAGE_TIME: Duration = Duration::from_secs(3);

/// The state of the list of slots that a repair has removed.
#[derive(Default)]
enum RepairList {
    #[default]
    Unread,
    Reported(Instant),
    Removed,
}

#[derive(Default)]
pub struct SlotLosses {
    invalidated: BTreeSet<String>,
    without_wal: BTreeSet<(String, Lsn)>,
    repair_list: RepairList,
}

impl SlotLosses {
    pub fn maintain(&mut self, status: &Status) {
        let all =
            made_by_users().into_iter().chain(slots::persistent_logical().into_iter().map(|own| own.slot));
        let invalidated: BTreeSet<String> =
            all.filter(|slot| slot.lost && !is_copy(slot)).map(|slot| slot.name).collect();
        invalidated.difference(&self.invalidated).for_each(|name| report(name, SlotFate::Invalidated));
        self.invalidated = invalidated;

        let handled = match self.repair_list {
            RepairList::Unread if !recovery::in_progress() || logical_slots::told(status).is_some() => {
                self.repair_list = RepairList::Reported(Instant::now());
                saved_slots::removed().map(|names| {
                    names.iter().for_each(|name| report_unless_on_leader(name, SlotFate::Repair))
                })
            }
            RepairList::Reported(at) if at.elapsed() > STORAGE_TIME => {
                self.repair_list = RepairList::Removed;
                saved_slots::forget()
            }
            _ => Ok(()),
        };
        handled.unwrap_or_else(|error| {
            warning!("could not report the replication slots that a repair has removed: {error}")
        });
    }

    pub fn note_fetch(&mut self, outcome: &DownloadResult) {
        let Some(end) = outcome.nowhere.last().map(|number| xlog::segment_size().end(*number)) else {
            return;
        };
        // A connected consumer is about to advance its slot.
        for slot in made_by_users().into_iter().filter(|slot| slot.user.is_none() && !is_copy(slot)) {
            if slot
                .restart
                .is_some_and(|restart| restart < end && self.without_wal.insert((slot.name.clone(), restart)))
            {
                report(&slot.name, SlotFate::WithoutWal);
            }
        }
    }
}

/// A follower's copy has no consumer, and is created again.
fn is_copy(SlotState { name, .. }: &SlotState) -> bool {
    recovery::in_progress()
        && (read_copies().is_ok_and(|copies| copies.contains(name))
            || logical_slots::are_kept()
                && logical_slots::read_good().is_ok_and(|good| good.contains_key(name))
            || slots::synchronized().iter().any(|copy| copy.slot.name == *name))
}

/// Reports a slot that this node has lost, unless the consumer can continue with the leader's copy of it.
pub fn report_unless_on_leader(name: &str, fate: SlotFate) {
    let told = board::status().as_ref().and_then(logical_slots::told).unwrap_or_default();
    if !told.slots.iter().any(|slot| slot.name == name && logical_slots::has_copies(slot)) {
        report(name, fate);
    }
}

fn report(name: &str, fate: SlotFate) {
    board::backups::report(Lost::Slot { name: name.to_owned(), fate });
}
