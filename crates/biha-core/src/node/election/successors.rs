//! Could another member lead if this node ended now?
//!
//! If so, this node's data directory must not start as a primary, not even without biha: it would accept writes beside the
//! new leader. If not, whoever takes biha out on purpose has a writable server at once.

use std::collections::BTreeSet;

use crate::NodeId;
use crate::config::Member;

use crate::node::Leader;
use crate::node::{Node, Role};

impl Node {
    /// Could another member lead if this node ended now? A member that is merely silent may be cut off from this node
    /// only, and counts as one that can.
    pub fn others_could_lead(&self) -> bool {
        // Whoever does not lead may have missed the newest configuration.
        let Role::Leader(leader) = &self.role else { return true };
        // The target is elected with this node's vote, even if the other voters are no quorum.
        if leader.ongoing_handover.is_some() {
            return true;
        }
        let has_ended = |id: &NodeId| self.peers.get(id).is_some_and(|peer| peer.ended);
        !self.other_voters(leader).iter().all(has_ended) && self.is_replaceable(leader)
    }

    /// Whether the other members could elect a leader without this leader's vote, if they all ran.
    pub(in crate::node) fn is_replaceable(&self, leader: &Leader) -> bool {
        let others = self.other_voters(leader);
        let may_lead = |id: &NodeId| self.config.members.get(id).is_some_and(Member::is_electable);
        let enough = others.len() >= self.config.nquorum() || self.config.stale_quorums;
        let is_unsettled = leader.change.as_ref().is_some_and(|change| !change.is_on_quorum());
        is_unsettled || enough && others.iter().any(may_lead)
    }

    /// As long as no quorum has the newest configuration, the others may elect by an older one.
    fn other_voters(&self, leader: &Leader) -> BTreeSet<NodeId> {
        let unsettled = leader.change.as_ref().filter(|change| !change.is_on_quorum());
        let configs = unsettled.into_iter().flat_map(|change| &change.old).chain([&self.config]);
        configs.flat_map(|config| config.voters()).filter(|id| *id != self.hard.node).collect()
    }

    /// Takes note of proof that a member's controller has ended, or that it lives.
    pub(in crate::node) fn note_end(&mut self, id: NodeId, ended: bool) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.ended = ended;
        }
    }
}
