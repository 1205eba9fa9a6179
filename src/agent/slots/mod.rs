//! The replication slots on this server. There are two kinds:
//!
//! - *Member slots* retain WAL for the other members ([`members`]).
//! - *Kept slots* belong to consumers outside the cluster, such as backup servers and subscribers. Every follower keeps a copy of
//!   each, so that the consumer can continue after a failover ([`kept_physical`], [`kept_logical`]). Users know them by
//!   `biha.keep_slots` and `biha.kept_slots()`.

pub mod kept_logical;
mod kept_physical;
mod losses;
pub mod members;
pub mod readiness;
mod running_copies;

use std::collections::BTreeSet;
use std::time::Instant;

use biha_core::{KeptSlot, LogicalSlots, Lsn};

use self::kept_logical::KeptLogicalSlots;
use self::kept_physical::KeptPhysicalSlots;
use self::losses::SlotLosses;
use self::members::MemberSlots;
use self::running_copies::RunningCopies;
use super::download_result::DownloadResult;
use crate::board::Status;
use crate::pg::recovery;

/// Maintains all replication slots.
#[derive(Default)]
pub struct Slots {
    members: MemberSlots,
    physical: KeptPhysicalSlots,
    logical: KeptLogicalSlots,
    losses: SlotLosses,
    running_copies: RunningCopies,
    /// On a leader: the names of the kept slots, and when one was last created or dropped.
    names: BTreeSet<String>,
    changed_at: Option<Instant>,
}

impl Slots {
    /// To be called once a second, after the startup process has read the slots from disk. The archive needs the WAL from `needed` on.
    /// On a leader this returns the kept slots, which the followers must be told.
    pub fn maintain(
        &mut self,
        status: &Status,
        needed: Option<Lsn>,
    ) -> Option<(Vec<KeptSlot>, LogicalSlots)> {
        self.members.maintain(status, needed);
        self.running_copies.maintain(status);
        let physical = self.physical.maintain(status);
        self.losses.maintain(status);
        if recovery::in_progress() {
            self.logical.follow(status);
            return None;
        }
        let (physical, logical) = physical.zip(self.logical.lead(status))?;
        let names = physical.iter().map(|slot| &slot.name).chain(logical.slots.iter().map(|slot| &slot.name));
        let before = std::mem::replace(&mut self.names, names.cloned().collect());
        if before != self.names {
            self.changed_at = Some(Instant::now());
        }
        Some((physical, logical))
    }

    pub fn note_fetch(&mut self, outcome: &DownloadResult) {
        self.losses.note_fetch(outcome);
    }

    /// When this leader last noticed that a kept slot was created or dropped.
    pub fn changed_at(&self) -> Option<Instant> {
        self.changed_at
    }
}
