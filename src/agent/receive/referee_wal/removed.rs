//! Remembers that this referee has removed WAL before a follower received it. The referee's confirmations of that WAL are void, so only
//! the leader has those commits until a follower has caught up.

use std::sync::atomic::Ordering::SeqCst;

use biha_core::{Lsn, Mode};
use pgrx::warning;

use crate::board::{self, MemberStatus, Status};
use crate::files::{self, json, paths};

/// The end of the removed WAL.
pub struct RemovedWal(Option<Lsn>);

impl RemovedWal {
    pub fn load() -> Self {
        RemovedWal(json::read(paths::REMOVED_WAL))
    }

    pub fn note(&mut self, end: Lsn) {
        self.0 = Some(end);
        if let Err(error) = json::write(paths::REMOVED_WAL, &end) {
            warning!("could not write file \"{}\": {error}", paths::REMOVED_WAL);
        }
    }

    /// Forgets the WAL once two data nodes have it, and tells the controller.
    pub fn maintain(&mut self, status: &Status) {
        let has_copy = |member: &&MemberStatus| {
            status.config.members.get(&member.id).is_some_and(|member| member.mode == Mode::Regular)
                && member.position.is_some_and(|end| end.timeline == status.term.0 && Some(end.lsn) >= self.0)
        };
        if self.0.is_some()
            && status.members.iter().filter(has_copy).count() > 1
            && files::remove_tree(paths::REMOVED_WAL.as_ref()).is_ok()
        {
            self.0 = None;
        }
        board::agent().has_removed_only_copy.store(self.0.is_some(), SeqCst);
    }
}
