//! The replication slots of consumers that are no members, such as a backup server: those of the leader, and this node's copies
//! of them, which `agent/slots/kept_physical.rs` makes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use biha_core::wal::SegmentSize;
use biha_core::{HistoryEntry, KeptSlot, Lsn, NodeId, Timeline};
use biha_io::record::{self, Class, Record};

use crate::board::{self, Status};
use crate::files::{paths, state_files};
use crate::pg::wal::slots::{self, SlotState};
use crate::pg::wal::{wal_page, walsender};
use crate::pg::{control, recovery, xlog};
use crate::settings::keep_slots;
use crate::wal::{DIR, history};

/// The names of the slots that are copies.
const COPIES: Record<BTreeSet<String>> =
    Record::with_format(paths::SLOTS, Class::Evidence, encode_names, decode_names);
/// The names of the slots that users have created on this node while it followed.
const LOCAL: Record<BTreeSet<String>> =
    Record::with_format(paths::LOCAL_SLOTS, Class::Evidence, encode_names, decode_names);

/// A slot that this node has, or should have as a copy of the leader's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// Its name.
    pub name: String,
    /// If this node leads, the consumer can continue here.
    pub ready: bool,
    /// The consumer can continue on the leader, but could not on this follower, whose copy is meant to serve it.
    pub lacking: bool,
    /// It keeps WAL from here on; `None` if it keeps none, or if there is no copy.
    pub restart: Option<Lsn>,
    /// Somebody uses it here.
    pub active: bool,
}

/// The state of the physical slots that this node keeps.
pub(super) fn kept(status: &Status) -> Vec<Kept> {
    let own = made_by_users();
    if !recovery::in_progress() {
        let kept = |slot: SlotState| Kept {
            ready: !slot.lost && slot.restart.is_none_or(can_stream_from),
            lacking: false,
            restart: slot.restart,
            active: slot.user.is_some(),
            name: slot.name,
        };
        // No other node will ever have a copy of a local slot.
        let local = read_local().unwrap_or_default();
        return own.into_iter().filter(|slot| !local.contains(&slot.name)).map(kept).collect();
    }
    let copies = read_copies().unwrap_or_default();
    let wanted = told(status).unwrap_or_default().into_iter().filter(|slot| keep_slots::names(&slot.name));
    wanted.map(|leaders| copy_of(leaders, &own, &copies)).collect()
}

/// The state of the copy of this slot of the leader. `copies` names those of this node's `own` slots that are copies.
fn copy_of(leaders: KeptSlot, own: &[SlotState], copies: &BTreeSet<String>) -> Kept {
    let slot = own.iter().find(|slot| slot.name == leaders.name);
    let copy = slot.filter(|slot| copies.contains(&slot.name));
    let needed = Some(leaders.restart_lsn).filter(|restart| restart.0 != 0);
    let ready = copy.is_some_and(|copy| copy.as_copy().is_ready(leaders.restart_lsn))
        && needed.is_none_or(can_stream_from);
    Kept {
        ready,
        // A slot of the same name that a user has made here never becomes a copy. A slot that keeps no WAL on the leader only has to exist.
        lacking: slot.is_none() || copy.is_some() && needed.is_some() && !ready,
        restart: copy.and_then(|copy| copy.restart),
        active: copy.is_some_and(|copy| copy.user.is_some()),
        name: leaders.name,
    }
}

/// Whether `pg_wal` has each file that logical decoding reads from `restart` on.
pub(super) fn can_decode_from(restart: Lsn) -> bool {
    has_files(|history, end, size| history::files_between(history, restart, end, size))
}

/// Whether `pg_wal` has each file that a WAL sender opens for a physical consumer which resumes at `restart`.
fn can_stream_from(restart: Lsn) -> bool {
    restart >= xlog::removed_up_to()
        && has_files(|history, end, size| history::files_for_sender(history, restart, end, size))
}

/// `names` gets this server's timeline history, the end of its WAL, and the segment size.
fn has_files(names: impl Fn(&[HistoryEntry], Lsn, SegmentSize) -> Vec<String>) -> bool {
    let Some(end) = wal_page::end_of_wal() else { return false };
    history::read_as_postgresql(end.timeline).is_ok_and(|history| {
        names(&history, end.lsn, xlog::segment_size()).iter().all(|name| Path::new(DIR).join(name).exists())
    })
}

/// The physical slots on this server that are no member's, and stay until somebody drops them.
pub fn made_by_users() -> Vec<SlotState> {
    slots::persistent()
        .into_iter()
        .filter(|slot| !slot.name.starts_with(NodeId::SERVER_NAME_PREFIX))
        .collect()
}

/// How far the members that receive WAL from this server have it on disk. Each streams through a slot with its name.
pub fn flushed_by_members() -> BTreeMap<NodeId, Lsn> {
    let (slots, flushed) = (slots::list(), walsender::flushed());
    let of_member =
        |slot: SlotState| Some((NodeId::from_server_name(&slot.name)?, *flushed.get(&slot.user?)?));
    slots.into_iter().filter_map(of_member).collect()
}

/// The slots of the leader that this node follows; `None` if it has not told them in this term.
pub fn told(status: &Status) -> Option<Vec<KeptSlot>> {
    let told = board::leader_wal::told()?;
    (Some(told.leader) == status.leader && told.term == status.term).then_some(told.wal.slots)
}

/// The names of the slots that are copies, or become copies as soon as another node leads.
pub fn read_copies() -> io::Result<BTreeSet<String>> {
    Ok(COPIES.load_or_set_aside()?.unwrap_or_default())
}

/// Writes down these names, durably.
pub fn write_copies(names: &BTreeSet<String>) -> io::Result<()> {
    COPIES.store(names)
}

/// The node that has led on a timeline, according to the state file.
pub fn leader_of(timeline: Timeline) -> Option<NodeId> {
    let state = state_files::load_state(control::read()?.system_identifier).ok()?;
    state.timelines.get(&timeline).map(|entry| entry.leader)
}

/// The names of this node's local slots.
pub fn read_local() -> io::Result<BTreeSet<String>> {
    Ok(LOCAL.load_or_set_aside()?.unwrap_or_default())
}

/// Updates and returns the list of this node's local slots. `is_local` gets each slot's name, and whether the slot is listed.
pub fn update_local(
    own: &[SlotState],
    is_local: impl Fn(&str, bool) -> bool,
) -> io::Result<BTreeSet<String>> {
    let before = read_local()?;
    let local = own
        .iter()
        .map(|slot| &slot.name)
        .filter(|name| is_local(name, before.contains(*name)))
        .cloned()
        .collect();
    if local != before {
        LOCAL.store(&local)?;
    }
    Ok(local)
}

fn decode_names(content: &[u8]) -> io::Result<BTreeSet<String>> {
    Ok(record::decode_lines(content)?.map(str::to_owned).collect())
}

fn encode_names(names: &BTreeSet<String>) -> io::Result<Vec<u8>> {
    let text: String = names.iter().map(|name| format!("{name}\n")).collect();
    Ok(text.into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = "barman\nw\n";
        assert_eq!(COPIES.rewritten(content).unwrap(), content);
    }
}
