//! Which revision of the message formats each other node reads. Nodes of different releases form one cluster during an upgrade.

use std::collections::BTreeMap;

use crate::{Incarnation, NodeId, Revision, wire};

/// The newest revision that each node has announced, with the incarnation that did so.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct AnnouncedRevisions(BTreeMap<NodeId, (Incarnation, Revision)>);

impl AnnouncedRevisions {
    pub fn note(&mut self, node: NodeId, incarnation: Incarnation, revision: Revision) {
        let newest = revision.max(self.of(node, Some(incarnation)));
        self.0.insert(node, (incarnation, newest));
    }

    /// An announcement of another incarnation does not count, because the node may have restarted with an earlier release.
    pub fn of(&self, node: NodeId, incarnation: Option<Incarnation>) -> Revision {
        match self.0.get(&node) {
            Some((announcer, revision)) if Some(*announcer) == incarnation => *revision,
            _ => wire::OLDEST_REVISION,
        }
    }
}
