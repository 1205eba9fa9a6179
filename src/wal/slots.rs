//! The replication slots of consumers that are no members, such as a backup server: those of the leader, and this node's copies
//! of them, which `agent/kept_slots.rs` makes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use biha_core::{KeptSlot, Lsn, NodeId};

use crate::board::{self, Status};
use crate::files::paths;
use crate::pg::slots::{self, Slot};
use crate::pg::{recovery, walsender};
use crate::settings::keep_slots;
use crate::wal::logical_slots;

/// A slot that this node has, or should have as a copy of the leader's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// Its name.
    pub name: String,
    /// If this node leads, the consumer can go on here.
    pub ready: bool,
    /// It keeps WAL from here on; `None` if it keeps none, or if there is no copy.
    pub restart: Option<Lsn>,
    /// Somebody uses it here.
    pub active: bool,
}

/// All of them, as they are now, and those of logical consumers.
pub fn kept(status: &Status) -> Vec<Kept> {
    let mut kept = physical(status);
    kept.extend(logical_slots::kept(status));
    kept
}

fn physical(status: &Status) -> Vec<Kept> {
    let own = made_by_users();
    if !recovery::in_progress() {
        let kept = |slot: Slot| Kept {
            ready: !slot.lost,
            restart: slot.restart,
            active: slot.user.is_some(),
            name: slot.name,
        };
        return own.into_iter().map(kept).collect();
    }
    let copies = read_copies().unwrap_or_default();
    let wanted = told(status).unwrap_or_default().into_iter().filter(|slot| keep_slots::names(&slot.name));
    wanted.map(|leaders| copy_of(leaders, own.iter().filter(|slot| copies.contains(&slot.name)))).collect()
}

/// How the copy of this slot of the leader is, if it is among `copies`.
fn copy_of<'a>(leaders: KeptSlot, mut copies: impl Iterator<Item = &'a Slot>) -> Kept {
    let copy = copies.find(|copy| copy.name == leaders.name);
    Kept {
        ready: copy.is_some_and(|copy| copy.as_copy().is_ready(leaders.restart_lsn)),
        restart: copy.and_then(|copy| copy.restart),
        active: copy.is_some_and(|copy| copy.user.is_some()),
        name: leaders.name,
    }
}

/// The physical slots on this server that are no member's, and stay until somebody drops them.
pub fn made_by_users() -> Vec<Slot> {
    slots::persistent()
        .into_iter()
        .filter(|slot| !slot.name.starts_with(NodeId::SERVER_NAME_PREFIX))
        .collect()
}

/// How far the members that receive WAL from this server have it on disk. Each streams through a slot with its name.
pub fn flushed_by_members() -> BTreeMap<NodeId, Lsn> {
    let (slots, flushed) = (slots::list(), walsender::flushed());
    let of_member = |slot: Slot| Some((NodeId::from_server_name(&slot.name)?, *flushed.get(&slot.user?)?));
    slots.into_iter().filter_map(of_member).collect()
}

/// The slots of the leader that this node follows; `None` if it has not told them in this term.
pub fn told(status: &Status) -> Option<Vec<KeptSlot>> {
    let told = board::leader_wal::told()?;
    (Some(told.leader) == status.leader && told.term == status.term).then_some(told.wal.slots)
}

/// The names of the slots that are copies, or become copies as soon as another node leads.
pub fn read_copies() -> io::Result<BTreeSet<String>> {
    read(Path::new(paths::SLOTS))
}

/// Writes down these names, durably.
pub fn write_copies(names: &BTreeSet<String>) -> io::Result<()> {
    write(Path::new(paths::SLOTS), names)
}

fn read(path: &Path) -> io::Result<BTreeSet<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(error),
    }
}

fn write(path: &Path, names: &BTreeSet<String>) -> io::Result<()> {
    let text: String = names.iter().map(|name| format!("{name}\n")).collect();
    biha_io::durable_write(path, text.as_bytes())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_copies_are_read_as_written() {
        let path = std::env::temp_dir().join(format!("biha-slots-{}", std::process::id()));
        assert!(read(&path).unwrap().is_empty(), "there is no file");
        let names = BTreeSet::from(["barman".to_owned(), "w".to_owned()]);
        write(&path, &names).unwrap();
        assert_eq!(read(&path).unwrap(), names);
        fs::remove_file(path).unwrap();
    }
}
