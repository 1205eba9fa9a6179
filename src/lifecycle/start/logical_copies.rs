//! Lets a follower start after `wal_level` was lowered. PostgreSQL refuses to start with a logical slot then, and nobody could drop a copy of the
//! leader's in time: it would be made again.

use std::io;

use crate::files::{slot_directory, state_files};
use crate::pg::{control, slots};
use crate::settings::guc;
use crate::wal::logical_slots;

/// Removes this node's copies of logical slots if it cannot decode. Returns their names. Slots from the time when it led stay.
pub fn clear() -> io::Result<Vec<String>> {
    if slots::can_decode() {
        return Ok(Vec::new());
    }
    let mut removed = Vec::new();
    for (name, timeline) in logical_slots::read_good()? {
        if is_copy(timeline) && slot_directory::drop_slot(&name)? {
            removed.push(name);
        }
    }
    Ok(removed)
}

/// Whether a slot that is good on this timeline is a copy of another leader's.
fn is_copy(timeline: u32) -> bool {
    let state = control::read().and_then(|file| state_files::load_state(file.system_identifier).ok());
    let led = state.and_then(|state| state.timelines.get(&timeline).map(|entry| entry.leader));
    timeline == 0 || led.is_some_and(|leader| leader != guc::node_id())
}
