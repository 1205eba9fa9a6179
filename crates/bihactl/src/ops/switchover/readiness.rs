//! How soon a follower could take over.

use biha_core::{NodeState, REPLAYED_SOON, Successor};

use crate::sql::{ClusterView, NodeView};

/// A replication lag of up to so many bytes is usual on a busy leader.
const RECEIVED_SOON: i64 = 1024 * 1024;

/// The running follower that could accept writes soonest.
pub(super) fn ready_soonest(view: &ClusterView, wanted: impl Fn(&NodeView) -> bool) -> Option<&NodeView> {
    let fit = |node: &&NodeView| {
        wanted(node)
            && node.online
            && node.can_be_leader
            && node.can_vote
            && !node.joining
            && !node.is_referee()
            && node.is_in(NodeState::Follower)
            && Some(node.id) != view.leader
    };
    let successor = |node: &NodeView| Successor {
        id: node.node_id(),
        standing: node.standing,
        is_far: view.leader().is_some_and(|leader| leader.site != node.site),
        lag: node.lag,
        replay_lag: node.replay_lag,
    };
    view.nodes.iter().filter(fit).min_by_key(|node| successor(node).rank())
}

/// How many bytes of WAL a node must receive before it could take over, if that may take long enough to matter.
pub fn to_receive(node: &NodeView) -> Option<i64> {
    node.lag.filter(|bytes| *bytes > RECEIVED_SOON)
}

/// How many bytes of WAL a node must replay before it could accept writes, if that takes long enough to matter.
pub(super) fn to_replay(node: &NodeView) -> Option<i64> {
    node.replay_lag.filter(|bytes| u64::try_from(*bytes).is_ok_and(|bytes| bytes > REPLAYED_SOON))
}
