//! Carries the consumers' replication slots across a repair, which empties pg_replslot.
//!
//! A physical slot survives unless it points into the discarded WAL. No logical slot does, because the repair can replace the catalog rows
//! that it needs. For each slot that does not survive, an empty file remains until the agent has reported the loss.

use std::path::Path;
use std::{fs, io};

use biha_core::{NodeId, Position};

use super::{logical_slots, slots};
use crate::files::paths::SAVED_SLOTS;
use crate::files::{
    create_private_directory, entries, entry_exists, move_over, remove_tree, slot_directory, sync_directory,
    sync_parent,
};
use crate::pg::wal::slots::Stored;
use crate::settings::{guc, keep_slots};

const STATE: &str = "state";

/// To be called before a repair that discards the WAL after `fork`. The server must be down.
pub fn save(fork: Option<Position>) -> io::Result<()> {
    let (copies, logical_copies) = (slots::read_copies()?, logical_slots::read_copies()?);
    let (has_led, local) =
        (fork.and_then(|fork| slots::leader_of(fork.timeline)) == Some(guc::node_id()), slots::read_local()?);
    let names = entries(slot_directory::DIR.as_ref())?.into_iter().flat_map(|name| name.into_string());
    // The directory of a dropped slot has a suffix.
    for name in names.filter(|name| !name.starts_with(NodeId::SERVER_NAME_PREFIX) && !name.contains('.')) {
        let (own, saved) = (Path::new(slot_directory::DIR).join(&name), Path::new(SAVED_SLOTS).join(&name));
        let state = if own.is_dir() { fs::read(own.join(STATE))? } else { continue };
        let Some(slot) = Stored::parse(&state) else { continue };
        fs::create_dir_all(SAVED_SLOTS)?;
        remove_tree(&saved)?;
        // The consumer of a slot that the leader had no time to announce goes to the next leader. Here the slot would only retain WAL.
        let is_unannounced =
            has_led && keep_slots::names(&name) && !copies.contains(&name) && !local.contains(&name);
        if !slot.is_logical && !is_unannounced && fork.is_none_or(|fork| slot.restart <= fork.lsn) {
            create_private_directory(&saved)?;
            biha_io::durable_write(&saved.join(STATE), &state)?;
        } else if !(slot.is_synchronized || copies.contains(&name) || logical_copies.contains(&name)) {
            fs::write(&saved, "")?;
        }
        saved.ancestors().take(2).try_for_each(sync_parent)?;
    }
    Ok(())
}

/// To be called at each start, before PostgreSQL reads the slots.
pub fn restore() -> io::Result<()> {
    for name in entries(SAVED_SLOTS.as_ref())? {
        let (own, saved) = (Path::new(slot_directory::DIR).join(&name), Path::new(SAVED_SLOTS).join(&name));
        if entry_exists(&own) {
            // The repair has not taken place.
            remove_tree(&saved)?;
        } else if saved.join(STATE).exists() {
            move_over(&saved, &own)?;
            sync_directory(slot_directory::DIR.as_ref())?;
        }
    }
    Ok(())
}

/// The names of the slots that repairs have removed.
pub fn removed() -> io::Result<Vec<String>> {
    Ok(entries(SAVED_SLOTS.as_ref())?.into_iter().flat_map(|name| name.into_string()).collect())
}

pub fn forget() -> io::Result<()> {
    remove_tree(SAVED_SLOTS.as_ref())
}
