//! A site that was evicted by a forced quorum, and comes back.
//!
//! Its nodes stay in the configuration, though not as members. The leader sends them that configuration until each confirms that it has
//! it, and so takes no part in its old cluster any more. Then the node is added again as a joining member, and is rewound as any other.
//! Nodes without a site stay removed until an operator takes them back.

use std::collections::BTreeMap;

use crate::command::same_address;
use crate::config::{ClusterConfig, Member, Mode};
use crate::event::EventKind;
use crate::hardstate::NodeErrorKind;
use crate::message::Message;
use crate::{NodeId, Term};

use crate::node::{Node, Role};

/// So many terms are left to an evicted site. If its power returns before the WAN link, it elects leaders of its own, and pg_rewind
/// cannot tell two timelines with the same number apart. Each number that is left out costs a history file, and `bihactl restore` looks
/// over gaps of 64 at most.
const TERMS_LEFT: u32 = 32;

impl Node {
    /// The members with a site that `new` leaves out, as they are to come back. Where the data of a whole site is lost, its nodes come
    /// back without votes: it must not hold the majority again before an operator says so.
    pub(in crate::node) fn nodes_evicted_by(&self, new: &ClusterConfig) -> BTreeMap<NodeId, Member> {
        let has_data = |config: &ClusterConfig, site: &str| {
            config.members.values().any(|member| member.site == site && member.mode == Mode::Regular)
        };
        let mut lost = self.config.members.clone();
        lost.retain(|id, member| !new.members.contains_key(id) && !member.site.is_empty());
        for member in lost.values_mut() {
            member.can_vote &= has_data(new, &member.site) || !has_data(&self.config, &member.site);
        }
        lost
    }

    /// Leaves the next terms to the evicted nodes. If this node leads, that ends its leadership.
    pub(in crate::node) fn leave_terms_out(&mut self) {
        self.observe_term(Term(self.known_terms.highest().0.saturating_add(TERMS_LEFT)));
    }

    /// The other nodes learn of those terms from the version of the configuration.
    pub(in crate::node) fn note_terms_left_out(&mut self) {
        if !self.config.given_up.is_empty() {
            self.known_terms.note_term(self.config.version.term);
        }
    }

    /// The error with which this node leaves the cluster that it had by the `old` configuration. If each side has evicted the other, an
    /// operator has chosen this node's data, too, and it is not rewound automatically.
    pub(in crate::node) fn removal_error(&self, old: &ClusterConfig) -> (NodeErrorKind, &'static str) {
        let is_mutual = old.given_up.contains_key(&self.config.version.leader);
        if self.config.given_up.contains_key(&self.hard.node) && !is_mutual {
            (
                NodeErrorKind::Evicted,
                "this node was evicted with its site; the leader readmits it, except in service mode",
            )
        } else {
            (NodeErrorKind::Removed, "this node was removed from the cluster")
        }
    }

    /// This node as it is to come back by this configuration, if it does so automatically.
    fn returns_as<'a>(&self, config: &'a ClusterConfig) -> Option<&'a Member> {
        let stays_out = self.hard.error.as_ref().is_some_and(|error| error.kind == NodeErrorKind::Removed);
        config.given_up.get(&self.hard.node).filter(|_| !stays_out)
    }

    /// Is this node a member again that the `old` configuration had evicted? At another address, another node has got its number.
    pub(in crate::node) fn is_taken_back(&self, old: &ClusterConfig) -> bool {
        self.returns_as(old).zip(self.own_member()).is_some_and(|(then, now)| same_address(then, now))
    }

    /// The leader does this with each heartbeat.
    pub(in crate::node) fn tell_evicted_nodes(&mut self) {
        for to in self.config.given_up.keys().copied().collect::<Vec<_>>() {
            self.send(to, Message::Config(Box::new(self.config.clone())));
        }
    }

    /// Answers a member that has sent a configuration, if this node is evicted by its newest one.
    pub(in crate::node) fn acknowledge_eviction(&mut self, to: NodeId) {
        if let Some(own) = self.returns_as(&self.config).filter(|_| self.config.members.contains_key(&to)) {
            self.send(to, Message::EvictionAck(own.clone()));
        }
    }

    /// A node has confirmed that it was evicted. If it cannot be added now, it confirms again after the next heartbeat.
    pub(in crate::node) fn take_back(&mut self, id: NodeId) {
        let is_free = matches!(&self.role, Role::Leader(leader) if leader.is_free_to_change());
        let node = self.config.given_up.get(&id).filter(|_| is_free && !self.in_service_mode());
        let Some(node) = node.cloned() else { return };
        let cause = format!("node {id} of site \"{}\" has returned and is rejoining", node.site);
        // Its vote may not fit the quorums any more.
        let without_vote = Member { can_vote: false, ..node.clone() };
        if let Ok(config) =
            self.config_with_node(id, node).or_else(|_| self.config_with_node(id, without_vote))
        {
            self.record_event(EventKind::Config, &cause, Vec::new());
            self.start_change(None, config);
        }
    }
}
