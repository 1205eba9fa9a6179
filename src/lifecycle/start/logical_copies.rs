//! Lets a follower start after `wal_level` was lowered. PostgreSQL refuses to start with a logical slot then, and nobody could drop a copy of the
//! leader's in time: it would be made again.

use std::io;

use crate::files::slot_directory;
use crate::pg::slots;
use crate::wal::logical_slots;

/// Removes this node's copies of logical slots if it cannot decode. Returns their names. Slots from the time when it led stay.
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
