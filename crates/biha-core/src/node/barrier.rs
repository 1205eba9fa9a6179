//! Positions in the WAL that enough standbys must have flushed before the leader may continue.

use crate::{Lsn, Position};

/// Whether enough standbys have the WAL that a new leader has inherited. Only then it may commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub(in crate::node) enum InheritedWal {
    /// The leader is not known to have written the first record of its timeline.
    #[default]
    Unknown,
    /// Enough standbys must have flushed the WAL up to here.
    Until(Lsn),
    /// Enough standbys have it.
    Safe,
}

/// How far commits depend on a new configuration alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub(in crate::node) enum FlushBarrier {
    /// The change was made in this step. Commits may still be acknowledged by the old configuration.
    #[default]
    New,
    /// From now on commits are acknowledged by the new configuration.
    InForce,
    /// All commits acknowledged by the old configuration are before this position. Enough standbys must have
    /// flushed the WAL up to here.
    Until(Lsn),
}

impl FlushBarrier {
    /// Fixes the barrier at the end of the WAL once the new rule is in force. `end` is `None` while commits may still pass by the old rule.
    pub(in crate::node) fn advance(&mut self, end: Option<Position>) {
        if let (FlushBarrier::InForce, Some(end)) = (*self, end) {
            *self = FlushBarrier::Until(end.lsn);
        }
    }

    /// Where the commits of the old rule end, if that is known yet.
    pub(in crate::node) fn position(self) -> Option<Lsn> {
        if let FlushBarrier::Until(end) = self { Some(end) } else { None }
    }

    /// Are all commits of the old rule before this position?
    pub(in crate::node) fn is_passed_by(self, flushed: Lsn) -> bool {
        self.position().is_some_and(|end| flushed >= end)
    }
}
