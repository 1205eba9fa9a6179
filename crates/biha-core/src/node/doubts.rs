//! The standing of each member's data, and what that means for rewinds and re-clones of this node. `election/last_resort.rs` has the rules
//! for elections.

use std::collections::BTreeMap;

use crate::command::CommandResult;
use crate::doubt_remedy::DataNode;
use crate::{
    Doubt, DoubtChange, DoubtRemedy, Doubts, EventKind, Mode, NodeErrorKind, NodeId, Standing,
    why_not_overwritten,
};

use super::{Node, invalid};

/// This node's copy of the cluster's record of doubts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct DoubtRecord {
    merged: Doubts,
    /// The stored copy was unreadable, and no other member's copy has been merged since.
    is_lost: bool,
}

impl Node {
    /// This node's copy of the record. The caller stores it, and sends it to the other members.
    pub fn doubts(&self) -> &Doubts {
        &self.doubts.merged
    }

    /// The stored record of doubts is unreadable. This node's own data then counts as unverified, until another member's record is merged.
    pub fn note_lost_doubts(&mut self) {
        // A single node has nobody to ask, and a node that joins later knows nothing of the past.
        self.doubts.is_lost = self.config.members.len() > 1;
    }

    /// Whether this node has lost its record of doubts, and another member could supply that record.
    pub fn awaits_doubts(&self) -> bool {
        self.doubts.is_lost && self.config.members.len() > 1
    }

    /// The standing of a member, as far as this node knows.
    pub(super) fn standing(&self, id: NodeId) -> Standing {
        let unrecorded = if id == self.hard.node {
            self.own_unrecorded_standing()
        } else if self.peers.get(&id).is_some_and(|peer| peer.is_unverified) {
            Standing::Pending
        } else {
            Standing::Trusted
        };
        self.doubts.merged.standing(id).max(unrecorded)
    }

    /// What this node knows of its last repair. The error outlasts a restart.
    fn own_unrecorded_standing(&self) -> Standing {
        match self.hard.error.as_ref().map(|error| error.kind) {
            Some(NodeErrorKind::VerificationFailed) => Standing::Differs,
            Some(NodeErrorKind::VerificationUndecided) => Standing::Disputed,
            _ if self.repair_check.latest().is_unverified() || self.awaits_doubts() => Standing::Pending,
            _ => Standing::Trusted,
        }
    }

    /// The members that are not trusted.
    pub fn standings(&self) -> BTreeMap<NodeId, Standing> {
        let all = self.config.members.keys().map(|id| (*id, self.standing(*id)));
        all.filter(|(_, standing)| *standing != Standing::Trusted).collect()
    }

    /// The operator's next step, or `None` if the record has no doubt about a member.
    pub fn doubt_remedy(&self) -> Option<DoubtRemedy> {
        if !self.doubts.merged.has_node_in_doubt() {
            return None;
        }
        let mut nodes = Vec::new();
        for seen in self.member_views() {
            let Some(member) =
                self.config.members.get(&seen.id).filter(|member| member.mode == Mode::Regular)
            else {
                continue;
            };
            // The other members know of this node's own error only that its data is unverified, and all must name the same step.
            let standing =
                self.doubts.merged.standing(seen.id).max(self.standing(seen.id).min(Standing::Pending));
            nodes.push(DataNode {
                id: seen.id,
                standing,
                state: seen.state,
                is_electable: member.is_electable(),
            });
        }
        DoubtRemedy::choose(&nodes, self.leader())
    }

    /// Whether this member is not trusted.
    pub(super) fn is_unverified(&self, id: NodeId) -> bool {
        self.standing(id) != Standing::Trusted
    }

    pub(super) fn change_doubts(&mut self, change: &DoubtChange) {
        let before = self.doubts.merged.clone();
        let me = self.hard.node;
        let data_nodes = self.config.members.values().filter(|member| member.mode == Mode::Regular).count();
        self.doubts.merged.apply(change, self.hard.term, data_nodes);
        // The node that makes a change records it for the whole cluster.
        let is_merge = matches!(change, DoubtChange::Merge(_));
        if !is_merge {
            self.record_doubt_events(&before, change);
        }
        let is_restored = is_merge && std::mem::take(&mut self.doubts.is_lost);
        if is_restored || before.standing(me) != self.doubts.merged.standing(me) {
            self.acknowledge_again();
        }
    }

    fn record_doubt_events(&mut self, before: &Doubts, change: &DoubtChange) {
        let members = self.config.members.keys().copied();
        for id in
            Vec::from_iter(members.filter(|id| before.standing(*id) != self.doubts.merged.standing(*id)))
        {
            let text = match (self.doubts.merged.about(id), change) {
                (Some(doubt), _) => format!("{}: {}", doubt.standing.describe(id), doubt.detail),
                (None, DoubtChange::DeclareIntact(_)) => format!("an operator has declared node {id} intact"),
                (None, DoubtChange::Replaced(_)) => format!("node {id} has a new copy of the data"),
                (None, _) => format!("a comparison has found node {id} intact"),
            };
            self.record_event(EventKind::Repair, &text, Vec::new());
        }
    }

    /// Why this node must not be rewound or re-cloned under this leader; `None` if it may.
    pub(super) fn overwrite_obstacle(&self, leader: NodeId) -> Option<String> {
        let me = self.hard.node;
        why_not_overwritten((me, self.standing(me)), (leader, self.standing(leader)))
    }

    /// An operator who re-clones a node that is in doubt gives up its copy, and thereby decides a dispute in favor of the leader, unless
    /// a third node takes part in the dispute.
    pub(super) fn give_up_copy(&mut self, leader: NodeId) -> CommandResult {
        let (me, source) = (self.hard.node, self.standing(leader));
        let mut others = self.config.members.keys().filter(|id| ![me, leader].contains(id));
        let decides = self.standing(me).is_in_doubt()
            && source == Standing::Disputed
            && others.all(|id| self.standing(*id) != Standing::Disputed);
        if let Some(why) = why_not_overwritten((me, Standing::Differs), (leader, source)).filter(|_| !decides)
        {
            let hint = self.doubt_remedy().map(|remedy| remedy.advice().into_hint()).unwrap_or_default();
            return Err(invalid(format!("the leader must not be copied: {why}"), hint));
        }
        if decides {
            self.change_doubts(&DoubtChange::DeclareIntact(leader));
        }
        if self.standing(me) == Standing::Disputed {
            self.doubts.merged.raise(
                me,
                Doubt::new(Standing::Differs, "an operator has given up this copy"),
                self.hard.term,
            );
        }
        Ok(())
    }
}
