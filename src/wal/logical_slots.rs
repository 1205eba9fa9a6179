//! The logical replication slots of consumers such as subscribers: which of them this node has as good copies of the leader's, and the
//! states of decoding that belong to them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::{fs, io};

use biha_core::{DecodingState, LogicalSlot, LogicalSlots, Lsn, Timeline};
use biha_io::record::{self, Class, Record};

use crate::board::{self, Status};
use crate::files::paths;
use crate::pg::wal::slots::{self, Logical};
use crate::pg::{compat, recovery, settings, xact};
use crate::settings::{guc, keep_slots};
use crate::wal::slots::{Kept, can_decode_from, leader_of};

/// The slots that this node has, or has made as copies, and the timeline on which each is good; 0 if it is not good yet.
///
/// A copy is good on the timeline of the leader that holds back the dead rows of the catalog for this node. Another leader may have
/// removed them.
pub type Good = BTreeMap<String, Timeline>;

const GOOD: Record<Good> =
    Record::with_format(paths::LOGICAL_SLOTS, Class::Evidence, encode_good, decode_good);

fn is_set(name: &std::ffi::CStr, value: &str) -> bool {
    settings::get(name).as_deref() == Some(value)
}

/// Whether this node can keep copies of the leader's logical slots: it must be able to decode, and to ask its leader to keep the dead rows
/// of the catalog for it.
pub fn are_kept() -> bool {
    slots::can_decode() && !is_set(c"wal_receiver_status_interval", "0")
}

/// Whether PostgreSQL copies the leader's failover slots to this node while it follows.
pub fn are_synchronized() -> bool {
    compat::HAS_FAILOVER_SLOTS
        && slots::can_decode()
        && is_set(c"hot_standby_feedback", "on")
        && is_set(c"sync_replication_slots", "on")
}

fn is_synchronized(slot: &LogicalSlot) -> bool {
    slot.failover != Some(false) && are_synchronized()
}

/// Whether biha copies this slot of the leader.
pub fn is_copied(slot: &LogicalSlot) -> bool {
    let has_states = slot.failover.is_some() || !compat::HAS_FAILOVER_SLOTS;
    has_states && are_kept() && keep_slots::names(&slot.name) && !is_synchronized(slot)
}

/// Whether biha or PostgreSQL copies this slot of the leader.
pub fn has_copies(slot: &LogicalSlot) -> bool {
    is_copied(slot) || is_synchronized(slot)
}

/// Has the WAL receiver ask for the dead rows of the catalog that these slots need. Returns whether that is a change.
pub fn ask_for_rows<'a>(copies: impl Iterator<Item = &'a LogicalSlot>) -> bool {
    let next = xact::next_full_id();
    // A slot's ID may be slightly ahead of replay.
    let full_id = |id: u32| next.saturating_add_signed(id.wrapping_sub(next as u32).cast_signed().into());
    let oldest = copies.map(|slot| full_id(slot.catalog_xmin)).min().unwrap_or(0);
    board::agent().needed_catalog_rows.swap(oldest + 1, SeqCst) != oldest + 1
}

/// What [`ask_for_rows`] has found, as a [`Policy`](crate::pg::intercept::catalog_feedback::Policy).
pub fn needed_rows() -> Option<u64> {
    board::agent().needed_catalog_rows.load(SeqCst).checked_sub(1)
}

/// The state of the logical slots that this node keeps, or that PostgreSQL copies to it.
pub(super) fn kept(status: &Status) -> Vec<Kept> {
    if !slots::can_decode() {
        return Vec::new();
    }
    let own = slots::persistent_logical();
    let is_usable = |slot: &slots::SlotState| !slot.lost && slot.restart.is_some_and(can_decode_from);
    if !recovery::in_progress() {
        let kept = |Logical { slot, .. }| Kept {
            lacking: false,
            ..kept_as(&slot.name, is_usable(&slot), Some(&slot))
        };
        return own.into_iter().map(kept).collect();
    }
    let (good, synchronized) = (read_good().unwrap_or_default(), slots::synchronized());
    let describe = |leaders: LogicalSlot| {
        let name = &leaders.name;
        if is_synchronized(&leaders) {
            let copy = synchronized.iter().map(|own| &own.slot).find(|copy| copy.name == *name);
            return kept_as(name, copy.is_some_and(is_usable), copy);
        }
        let copy = own.iter().map(|own| &own.slot).find(|copy| copy.name == *name);
        let kept = kept_as(name, good.get(name) == Some(&status.term.0) && copy.is_some_and(is_usable), copy);
        // A slot of the same name that a user has made on this standby never becomes a copy.
        let is_users = compat::STANDBYS_DECODE && copy.is_some() && !good.contains_key(name);
        Kept { lacking: kept.lacking && !is_users, ..kept }
    };
    told(status).unwrap_or_default().slots.into_iter().filter(has_copies).map(describe).collect()
}

fn kept_as(name: &str, ready: bool, slot: Option<&slots::SlotState>) -> Kept {
    Kept {
        name: name.to_owned(),
        ready,
        lacking: !ready,
        restart: slot.and_then(|slot| slot.restart),
        active: slot.is_some_and(|slot| slot.user.is_some()),
    }
}

/// The logical slots of the leader that this node follows; `None` if it has not told them in this term.
pub fn told(status: &Status) -> Option<LogicalSlots> {
    let told = board::leader_wal::told()?;
    (Some(told.leader) == status.leader && told.term == status.term).then_some(told.wal.logical)
}

/// The names of the slots that this node has copied from another leader. It needs no shared memory.
pub fn read_copies() -> io::Result<Vec<String>> {
    Ok(read_good()?.into_iter().filter(|(_, timeline)| is_copy(*timeline)).map(|(name, _)| name).collect())
}

/// Whether a slot that is good on this timeline is a copy of another leader's.
fn is_copy(timeline: u32) -> bool {
    timeline == 0 || leader_of(timeline).is_some_and(|leader| leader != guc::node_id())
}

/// Reads which slots are good.
pub fn read_good() -> io::Result<Good> {
    Ok(GOOD.load_or_set_aside()?.unwrap_or_default())
}

/// Writes it down, durably.
pub fn write_good(good: &Good) -> io::Result<()> {
    GOOD.store(good)
}

fn decode_good(content: &[u8]) -> io::Result<Good> {
    let mut good = Good::new();
    for line in record::decode_lines(content)? {
        let (name, timeline) = line.split_once(' ').ok_or_else(record::malformed)?;
        good.insert(name.to_owned(), timeline.parse().map_err(|_| record::malformed())?);
    }
    Ok(good)
}

fn encode_good(good: &Good) -> io::Result<Vec<u8>> {
    let text: String = good.iter().map(|(name, timeline)| format!("{name} {timeline}\n")).collect();
    Ok(text.into_bytes())
}

/// Where PostgreSQL saves the state with which decoding can begin at this position (`SnapBuildSerialize` in snapbuild.c).
fn state_path(lsn: Lsn) -> String {
    format!("pg_logical/snapshots/{:X}-{:X}.snap", lsn.0 >> 32, lsn.0 & u64::from(u32::MAX))
}

/// Reads that state; `None` if there is none.
pub fn read_state(lsn: Lsn) -> io::Result<Option<Vec<u8>>> {
    match fs::read(state_path(lsn)) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Gives this node the leader's state, durably. A checkpoint removes it once no slot needs it.
pub fn write_state(state: &DecodingState) -> io::Result<()> {
    if read_state(state.lsn)?.as_ref() == Some(&state.content) {
        return Ok(());
    }
    biha_io::durable_write(state_path(state.lsn).as_ref(), &state.content)
}

/// Where a table of the catalog was last rewritten of which PostgreSQL still keeps a record (`LOGICAL_REWRITE_FORMAT` in rewriteheap.h); 0 if
/// there is none. A standby keeps it, too, if it has a logical slot.
pub fn last_rewrite() -> io::Result<Lsn> {
    let mut last = Lsn(0);
    for entry in fs::read_dir("pg_logical/mappings")? {
        last = last.max(rewritten_at(&entry?.file_name().to_string_lossy()).unwrap_or(last));
    }
    Ok(last)
}

fn rewritten_at(file: &str) -> Option<Lsn> {
    let (high, low) = file.strip_prefix("map-")?.split('-').nth(2)?.split_once('_')?;
    let number = |text| u64::from_str_radix(text, 16).ok();
    Some(Lsn((number(high)? << 32) + number(low)?))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn files_have_postgresqls_names() {
        assert_eq!(rewritten_at("map-5-4eb-1_3000148-2f0-2f1"), Some(Lsn(0x1_0300_0148)));
        assert_eq!(rewritten_at("other"), None);
        assert_eq!(state_path(Lsn(0x12_0300_0148)), "pg_logical/snapshots/12-3000148.snap");
    }

    #[test]
    fn the_record_has_its_released_format() {
        let content = "cdc 7\nsubscriber 0\n";
        assert_eq!(GOOD.rewritten(content).unwrap(), content);
    }
}
