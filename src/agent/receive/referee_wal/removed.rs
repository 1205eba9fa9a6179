//! Remembers that this referee has removed WAL before a follower received it. The referee's confirmations of that WAL are void, so only
//! the leader has those commits until a follower has caught up.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;

use biha_core::{Lsn, Mode, NodeId};
use biha_io::record::{Class, Loaded, Record};
use pgrx::warning;

use crate::board::{self, Status};
use crate::files::paths;

const RECORD: Record<Lsn> = Record::json(paths::REMOVED_WAL, Class::Evidence);

/// Whether this referee has removed WAL of which there may be no second copy.
pub enum RemovedWal {
    None,
    UpTo(Lsn),
    /// The record is unreadable.
    UpToUnknown,
}

impl RemovedWal {
    pub fn load() -> Self {
        match RECORD.load() {
            Loaded::Present(end) => RemovedWal::UpTo(end),
            Loaded::Absent => RemovedWal::None,
            Loaded::Unreadable(_) => RemovedWal::UpToUnknown,
        }
    }

    pub fn note(&mut self, end: Lsn) {
        *self = RemovedWal::UpTo(end);
        if let Err(error) = RECORD.store(&end) {
            warning!("could not write file \"{}\": {error}", paths::REMOVED_WAL);
        }
    }

    /// Forgets the WAL once two data nodes have it, and tells the controller.
    pub fn maintain(&mut self, status: &Status) {
        let ends = ends_of_data_nodes(status);
        match *self {
            RemovedWal::None => {}
            // The removed WAL has come from a leader, so it ends at or before the end of the present leader's WAL.
            RemovedWal::UpToUnknown => {
                if let Some(end) = status.leader.and_then(|leader| ends.get(&leader)) {
                    self.note(*end);
                }
            }
            RemovedWal::UpTo(removed) => {
                let copies = ends.values().filter(|end| **end >= removed).count();
                if copies > 1 && RECORD.remove().is_ok() {
                    *self = RemovedWal::None;
                }
            }
        }
        board::agent().has_removed_only_copy.store(!matches!(self, RemovedWal::None), SeqCst);
    }
}

/// Where the WAL ends on each data node that has reached the current timeline.
fn ends_of_data_nodes(status: &Status) -> BTreeMap<NodeId, Lsn> {
    let mut ends = BTreeMap::new();
    for member in &status.members {
        let has_data =
            status.config.members.get(&member.id).is_some_and(|member| member.mode == Mode::Regular);
        if let Some(end) = member.position
            && has_data
            && end.timeline == status.term.0
        {
            ends.insert(member.id, end.lsn);
        }
    }
    ends
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = "50331648";
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
    }
}
