//! PostgreSQL's directory of replication slots, for use before the server has read it.

use std::io;
use std::path::Path;

use super::{move_over, with_suffix};

/// The directory, relative to the data directory.
pub const DIR: &str = "pg_replslot";

/// Drops a slot by renaming its directory, as PostgreSQL does, which removes such directories when it starts. A partly removed slot would
/// cause a PANIC. Returns whether the slot existed.
pub fn drop_slot(name: impl AsRef<Path>) -> io::Result<bool> {
    let slot = Path::new(DIR).join(name);
    if !slot.is_dir() {
        return Ok(false);
    }
    move_over(&slot, &with_suffix(&slot, ".tmp")).map(|()| true)
}
