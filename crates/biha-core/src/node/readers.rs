//! What a node may show to applications: a leader current rows, and any other node older rows, but no node rows that the cluster discards.

use crate::hardstate::NodeErrorKind;
use crate::wal::history::{Ancestry, ancestry};
use crate::{Millis, Timeline};

use super::{Node, Role, Wal};

impl Node {
    /// Until when no other node acknowledges a commit, so that this node's rows are current; 0 if it does not lead. Unlike the commit
    /// gate, this needs neither standbys nor `minnodes`.
    ///
    /// The caller must make the value known before it executes the outputs of a step, which may let another node be elected.
    pub fn leads_until(&self) -> Millis {
        let Role::Leader(leader) = &self.role else { return 0 };
        if self.stopping || !leader.is_staying_leader() {
            0
        } else if self.is_replaceable(leader) {
            leader.lease(&self.config, self.hard.node, self.now)
        } else {
            Millis::MAX
        }
    }

    /// Whether this node may show rows that another leader lacks, if it does not lead now. `None` until its WAL position is known.
    pub fn has_doubtful_rows(&self) -> Option<bool> {
        if let Role::Leader(leader) = &self.role {
            // At a lossless level, a commit is invisible until every quorum has it.
            return Some(!leader.history.is_empty() && !self.config.quorums_are_lossless());
        }
        let error = self.hard.error.as_ref().map(|error| error.kind);
        let has_diverged = matches!(
            error,
            Some(NodeErrorKind::Diverged | NodeErrorKind::RewindFailed | NodeErrorKind::TimelineConflict)
        );
        if has_diverged || self.has_discarded_history() || self.server.in_production {
            return Some(true);
        }
        match (self.wal, self.leader_history()) {
            (Wal::Receiving { .. }, _) => Some(false),
            (Wal::Stopped { position }, history @ [_, ..]) => {
                Some(ancestry(position, history) != Ancestry::Contained)
            }
            _ => Some(self.hard.may_have_own_wal(&self.config, self.position()?.timeline)),
        }
    }
}

impl crate::HardState {
    /// Whether WAL that ends on this timeline may have commits that this node wrote as the leader, and that no other member has.
    pub fn may_have_own_wal(&self, config: &crate::ClusterConfig, timeline: Timeline) -> bool {
        let is_alone = config.members.keys().eq([&self.node]);
        !is_alone && self.timelines.range(timeline..).any(|(_, entry)| entry.leader == self.node)
    }
}
