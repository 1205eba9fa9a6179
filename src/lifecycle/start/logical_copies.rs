//! Removes the slots of logical replication that do harm on a follower, and that no running server could drop in time.

use std::io;

use crate::files::{slot_directory, state_files};
use crate::pg::compat;
use crate::pg::wal::slots;
use crate::wal::logical_slots;

/// Removes this node's copies of logical slots if it cannot decode, because PostgreSQL would refuse to start. Returns their names. Slots from
/// the time when it led stay.
pub fn clear() -> io::Result<Vec<String>> {
    if slots::can_decode() {
        return Ok(Vec::new());
    }
    let mut removed = Vec::new();
    for name in logical_slots::read_copies()? {
        if slot_directory::drop_slot(&name)? {
            removed.push(name);
        }
    }
    Ok(removed)
}

/// Removes the slot with which subscriptions retain dead rows, unless this node is the only member. Nothing advances that slot on a follower,
/// and feedback would carry its `xmin` to the leader. PostgreSQL creates the slot again on a primary.
pub fn clear_reserved() -> io::Result<Vec<String>> {
    let may_follow = || state_files::files().load_config().is_ok_and(|config| config.members.len() > 1);
    match compat::RESERVED_SLOT {
        Some(name) if may_follow() && slot_directory::drop_slot(name)? => Ok(vec![name.to_owned()]),
        _ => Ok(Vec::new()),
    }
}
