//! What the leader tells the others of the WAL that is still needed outside the cluster. No decision about roles
//! depends on it: the core only carries it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Lsn, NodeId, Timeline};

/// The most slots of each kind in one message.
const MAX_SLOTS: usize = 64;
/// The longest name of a slot, in bytes: PostgreSQL has no longer ones.
const MAX_NAME: usize = 63;
/// The most bytes of decoding states in one message. One has some hundred, and four more for each transaction that has changed
/// the catalog beside a long one. With this limit the largest message still fits into a frame.
const MAX_STATES: usize = 32 * 1024;

/// The leader sends this beside its heartbeats, when it has changed and once a second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaderWal {
    /// The timeline up to which the archive has all history files, and the number up to which it has all segments; `None` if that is
    /// not known, or nothing is archived.
    pub archived: Option<(Timeline, u64)>,
    /// The physical replication slots that somebody has made on the leader.
    pub slots: Vec<KeptSlot>,
    /// Its logical ones.
    pub logical: LogicalSlots,
    /// The place of this message among those that list all slots; `None` in a follower's report.
    pub page: Option<Page>,
}

/// One of the messages into which a [`LeaderWal`] is divided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Page {
    /// Identifies the list. A full queue drops messages, and the pages of two lists must not be joined.
    pub serial: u32,
    /// The number of this page, from 0.
    pub index: u32,
    /// The number of pages in the list.
    pub count: u32,
}

/// The pages of a list that have arrived so far.
#[derive(Debug, Default)]
pub struct ReceivedPages(Vec<LeaderWal>);

impl ReceivedPages {
    /// Adds a page. Returns all pages if this is the last, and none was lost.
    pub fn add(&mut self, wal: LeaderWal) -> Option<Vec<LeaderWal>> {
        let page = wal.page?;
        let expected =
            self.0.last().and_then(|last| last.page).map(|last| Page { index: last.index + 1, ..last });
        if expected != Some(page) {
            self.0.clear();
            if page.index != 0 {
                return None;
            }
        }
        self.0.push(wal.limited());
        (page.index + 1 >= page.count).then(|| std::mem::take(&mut self.0))
    }
}

/// A physical replication slot on the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeptSlot {
    /// Its name.
    pub name: String,
    /// Its consumer needs the WAL from here on.
    pub restart_lsn: Lsn,
}

/// The logical replication slots on the leader, and what a copy of them needs besides the WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogicalSlots {
    /// The slots.
    pub slots: Vec<LogicalSlot>,
    /// The states of decoding that PostgreSQL has saved where the slots begin (pg_logical/snapshots).
    pub states: Vec<DecodingState>,
    /// Decoding that begins here or before may need what PostgreSQL has written down of a rewritten table of the catalog (VACUUM FULL).
    /// 0 if there was none.
    pub rewritten: Lsn,
    /// The members for which the leader keeps dead rows of the catalog, and the oldest transaction that these are kept for.
    pub rows_kept: Vec<(NodeId, u32)>,
}

/// A logical replication slot on the leader, as in PostgreSQL's `ReplicationSlotPersistentData`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogicalSlot {
    /// Its name.
    pub name: String,
    /// Number of its database.
    pub database: u32,
    /// The library that decodes.
    pub plugin: String,
    /// Prepared transactions are decoded.
    pub two_phase: bool,
    /// Since here.
    pub two_phase_at: Lsn,
    /// Decoding begins here.
    pub restart_lsn: Lsn,
    /// The oldest transaction whose dead rows of the catalog decoding needs.
    pub catalog_xmin: u32,
    /// The consumer has confirmed that it has all up to here.
    pub confirmed_flush: Lsn,
    /// Decoding begins with a saved state. Only a slot whose consumer has not got far needs none.
    pub has_state: bool,
    /// Whether it is a failover slot, which PostgreSQL 17 and later can copy. `None` from version 0.7.0, which there lists only such
    /// slots, and without their states.
    pub failover: Option<bool>,
}

/// A state of decoding that PostgreSQL has saved.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DecodingState {
    /// Decoding can begin here with it.
    pub lsn: Lsn,
    /// The content of its file.
    #[serde(with = "serde_bytes")]
    pub content: Vec<u8>,
}

impl LeaderWal {
    /// The number of pages for so many slots.
    pub fn pages_for(slots: usize) -> usize {
        slots.div_ceil(MAX_SLOTS).max(1)
    }

    /// Divides the slots into messages, which have no [`Page`] yet. Each decoding state goes with the first slot that needs it.
    pub fn into_pages(self) -> Vec<LeaderWal> {
        let LogicalSlots { slots, states, rewritten, rows_kept } = self.logical;
        let count = LeaderWal::pages_for(self.slots.len().max(slots.len()));
        let mut states: BTreeMap<Lsn, DecodingState> =
            states.into_iter().map(|state| (state.lsn, state)).collect();
        let (mut physical, mut logical) = (self.slots.chunks(MAX_SLOTS), slots.chunks(MAX_SLOTS));
        let mut pages = Vec::new();
        for _ in 0..count {
            let slots = logical.next().unwrap_or_default().to_vec();
            let states = slots.iter().filter_map(|slot| states.remove(&slot.restart_lsn)).collect();
            let page = LeaderWal {
                archived: self.archived,
                slots: physical.next().unwrap_or_default().to_vec(),
                logical: LogicalSlots { slots, states, rewritten, rows_kept: rows_kept.clone() },
                page: None,
            };
            pages.push(page.limited());
        }
        pages
    }

    /// Undoes [`LeaderWal::into_pages`]; `None` without a page.
    pub fn join(pages: impl IntoIterator<Item = LeaderWal>) -> Option<LeaderWal> {
        pages.into_iter().reduce(|mut all, page| {
            all.slots.extend(page.slots);
            all.logical.slots.extend(page.logical.slots);
            all.logical.states.extend(page.logical.states);
            all
        })
    }

    /// Leaves out the slots and states that do not fit into a message, and slots with names that PostgreSQL does not allow: the names get
    /// into files.
    #[must_use]
    pub fn limited(mut self) -> LeaderWal {
        let is_name = |name: &str| {
            let allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'_';
            (1..=MAX_NAME).contains(&name.len()) && name.bytes().all(allowed)
        };
        self.slots.retain(|slot| is_name(&slot.name));
        self.slots.truncate(MAX_SLOTS);
        let LogicalSlots { slots, states, .. } = &mut self.logical;
        slots.retain(|slot| is_name(&slot.name) && slot.plugin.len() <= MAX_NAME);
        slots.truncate(MAX_SLOTS);
        let mut room = MAX_STATES;
        states.retain(|state| {
            let left = room.checked_sub(state.content.len());
            room = left.unwrap_or(room);
            left.is_some()
        });
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logical_slot(name: &str, restart: u64) -> LogicalSlot {
        LogicalSlot {
            name: name.to_owned(),
            database: 5,
            plugin: name.to_owned(),
            two_phase: false,
            two_phase_at: Lsn(0),
            restart_lsn: Lsn(restart),
            catalog_xmin: 3,
            confirmed_flush: Lsn(1),
            has_state: true,
            failover: Some(false),
        }
    }

    #[test]
    fn the_pages_have_every_slot_and_state() {
        for (physical, logical) in [(0, 0), (64, 1), (65, 0), (3, 1000)] {
            let kept = |number| KeptSlot { name: format!("p{number}"), restart_lsn: Lsn(number) };
            let logical = LogicalSlots {
                slots: (0..logical).map(|number| logical_slot(&format!("l{number}"), number)).collect(),
                states: (0..logical)
                    .map(|number| DecodingState { lsn: Lsn(number), content: vec![1; 200] })
                    .collect(),
                rewritten: Lsn(1),
                rows_kept: vec![(NodeId(2), 3)],
            };
            let wal = LeaderWal {
                archived: Some((1, 1)),
                slots: (0..physical).map(kept).collect(),
                logical,
                page: None,
            };
            assert_eq!(LeaderWal::join(wal.clone().into_pages()), Some(wal));
        }
    }

    #[test]
    fn a_list_with_a_lost_page_is_not_used() {
        let mut received = ReceivedPages::default();
        let mut add = |serial, index| {
            let page = Some(Page { serial, index, count: 3 });
            received.add(LeaderWal { page, ..LeaderWal::default() }).map(|pages| pages.len())
        };
        assert_eq!([add(1, 0), add(1, 2)], [None; 2]);
        assert_eq!([add(1, 0), add(2, 1), add(2, 2)], [None; 3]);
        assert_eq!([add(2, 0), add(3, 0), add(3, 1), add(3, 2)], [None, None, None, Some(3)]);
    }

    #[test]
    fn the_largest_message_fits_into_a_frame() {
        let name = "x".repeat(MAX_NAME);
        let (lsn, xid) = (Lsn(u64::MAX), u32::MAX);
        let logical = LogicalSlot {
            database: xid,
            two_phase_at: lsn,
            catalog_xmin: xid,
            confirmed_flush: lsn,
            ..logical_slot(&name, lsn.0)
        };
        let logical = LogicalSlots {
            slots: vec![logical; MAX_SLOTS],
            states: vec![DecodingState { lsn, content: vec![255; MAX_STATES / MAX_SLOTS] }; MAX_SLOTS],
            rewritten: Lsn(1),
            rows_kept: vec![(NodeId(1), 3); 64],
        };
        let slots = vec![KeptSlot { name, restart_lsn: lsn }; MAX_SLOTS];
        let packed = cbor4ii::serde::to_vec(
            Vec::new(),
            &LeaderWal { archived: Some((1, 1)), slots, logical, page: None },
        );
        assert!(packed.is_ok_and(|bytes| bytes.len() + 1024 < crate::wire::MAX_BODY));
    }

    #[test]
    fn what_has_no_room_is_left_out() {
        let slot = |length| KeptSlot { name: "x".repeat(length), restart_lsn: Lsn(1) };
        let mut slots = vec![slot(MAX_NAME + 1), KeptSlot { name: "../w".to_owned(), restart_lsn: Lsn(1) }];
        slots.extend((0..=MAX_SLOTS).map(|_| slot(MAX_NAME)));
        let state = |length| DecodingState { lsn: Lsn(1), content: vec![0; length] };
        let states = vec![state(500), state(MAX_STATES), state(MAX_STATES - 500)];
        let logical = LogicalSlots { states, ..LogicalSlots::default() };
        let limited = LeaderWal { archived: None, slots, logical, page: None }.limited();
        assert_eq!(limited.slots, vec![slot(MAX_NAME); MAX_SLOTS]);
        assert_eq!(limited.logical.states, [state(500), state(MAX_STATES - 500)]);
    }
}
