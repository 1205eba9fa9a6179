//! The operator's next step while a node's data is in doubt.
//!
//! A step that helps one node can be refused because of another node's standing, so remedies for single nodes can form a circle. The step is
//! therefore chosen for the whole cluster. `tests/rules/doubt_remedies.rs` follows the steps from every state.

use crate::{NodeId, NodeState, Standing};

/// A member with data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataNode {
    pub(crate) id: NodeId,
    /// The recorded doubt, or else whether the last repair is verified.
    pub(crate) standing: Standing,
    pub(crate) state: NodeState,
    pub(crate) is_electable: bool,
}

impl DataNode {
    /// Whether the node has the leader's history, so that it can be compared and can take over.
    fn is_current(&self) -> bool {
        self.state == NodeState::Follower || self.state.is_leader()
    }

    fn is_offline(&self) -> bool {
        self.state == NodeState::Unknown
    }
}

/// One step toward a cluster without doubts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DoubtRemedy {
    /// Every other step needs a leader.
    RestoreLeader,
    /// This node is offline.
    Start(NodeId),
    /// The verification of this node's repair has not finished.
    AwaitVerification(NodeId),
    /// A trusted node can decide the dispute.
    Compare,
    /// This node's pages must be repaired.
    RepairPages {
        /// The node with the corrupt pages.
        node: NodeId,
        /// Whether a comparison with a trusted node can end the doubt afterwards.
        has_witness: bool,
    },
    /// This follower's data must be replaced.
    Reclone(NodeId),
    /// This follower has better data than the leader.
    SwitchOver(NodeId),
    /// This follower has better data than the leader, but cannot be elected.
    MakeElectable(NodeId),
    /// This node was declared intact, but the failed verification of its repair keeps it from following.
    ResetError {
        /// The node that is not in doubt.
        intact: NodeId,
        /// The leader, which is in doubt.
        leader: NodeId,
    },
    /// The operator must decide which of these disputed nodes is intact.
    DecideDispute(Vec<NodeId>),
    /// The operator must decide whether to keep the data of this follower, which is the only disputed node.
    KeepOrReclone(NodeId),
    /// No node is known to be intact, so the operator must accept one of these nodes or restore a backup.
    ChooseCopy(Vec<NodeId>),
    /// The better node cannot follow the leader, so the operator must give up the data of one of them.
    ChooseHistory {
        /// The node that is not in doubt.
        intact: NodeId,
        /// The leader, which is in doubt.
        leader: NodeId,
    },
}

/// The text of a [`DoubtRemedy`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// Complete sentences, or the words that introduce the command.
    pub text: String,
    /// What to type, if the step needs no decision.
    pub command: Option<String>,
}

impl DoubtRemedy {
    /// The next step, or `None` if no node is in doubt.
    pub(crate) fn choose(nodes: &[DataNode], leader: Option<NodeId>) -> Option<DoubtRemedy> {
        let first_in_doubt = nodes.iter().find(|node| node.standing.is_in_doubt())?;
        let Some(leader) = nodes.iter().find(|node| Some(node.id) == leader) else {
            return Some(DoubtRemedy::RestoreLeader);
        };
        if leader.standing == Standing::Corrupt {
            return Some(repair_pages(leader, nodes));
        }
        if let Some(remedy) = decide_dispute(leader, nodes) {
            return Some(remedy);
        }
        if leader.standing.is_in_doubt() {
            return Some(replace_leader(leader, nodes));
        }
        let online = nodes.iter().find(|node| node.standing.is_in_doubt() && !node.is_offline());
        Some(match online {
            None => DoubtRemedy::Start(first_in_doubt.id),
            Some(node) if node.standing == Standing::Corrupt && node.is_current() => {
                repair_pages(node, nodes)
            }
            Some(node) => reclone(node, nodes),
        })
    }

    /// The step in words.
    pub fn advice(&self) -> Advice {
        let typed = |text: String, command: String| Advice { text, command: Some(command) };
        let told = |text: String| Advice { text, command: None };
        match self {
            DoubtRemedy::RestoreLeader => told("First solve the problem no_leader.".to_owned()),
            DoubtRemedy::Start(id) => {
                told(format!("Start node {id}. If it is permanently lost, run \"bihactl remove --id {id}\"."))
            }
            DoubtRemedy::AwaitVerification(id) => typed(
                format!("Node {id} can take over when its repair is verified. To wait for that"),
                "bihactl status --wait".to_owned(),
            ),
            DoubtRemedy::Compare => typed(
                "A third node can decide. If its replay is delayed or paused, name the intact node with \
                 \"SELECT biha.declare_intact(N)\" instead. To compare the nodes"
                    .to_owned(),
                "bihactl verify".to_owned(),
            ),
            DoubtRemedy::RepairPages { node, has_witness: true } => typed(
                format!("Replace the pages of node {node} with \"bihactl repair --scan\". Afterwards"),
                "bihactl verify".to_owned(),
            ),
            DoubtRemedy::RepairPages { node, has_witness: false } => told(format!(
                "Replace the pages of node {node} with \"bihactl repair --scan\". If a page cannot be repaired, dump its relation \
                 from another node, which may have the only readable copy, and restore it. No trusted node can be compared with \
                 node {node}, so when no corrupt page is left, call \"SELECT biha.declare_intact({node})\"."
            )),
            DoubtRemedy::Reclone(id) => {
                typed(format!("To replace the data of node {id}"), format!("bihactl reclone --id {id}"))
            }
            DoubtRemedy::SwitchOver(id) => typed(
                format!("Node {id} has better data than the leader, so first"),
                format!("bihactl switchover --to {id}"),
            ),
            DoubtRemedy::MakeElectable(id) => told(format!(
                "Node {id} has better data than the leader, but cannot be elected. Make it electable with \
                 biha.set_can_be_leader({id}, true) and biha.set_can_vote({id}, true)."
            )),
            DoubtRemedy::ResetError { intact, leader } => told(format!(
                "Dump the named relations from node {intact}, because the leader's WAL can overwrite them. If that node has the \
                 error VERIFICATION_UNDECIDED, call \"SELECT biha.reset_node_error()\" there. With another error it cannot take \
                 over, so restore a backup, or accept the leader's data with \"SELECT biha.declare_intact({leader})\"."
            )),
            DoubtRemedy::DecideDispute(nodes) => told(format!(
                "Back up every node, and compare the named relations on nodes {}. Name the intact node with \
                 \"SELECT biha.declare_intact(N)\"; this problem then names the next step.",
                listed(nodes)
            )),
            DoubtRemedy::KeepOrReclone(id) => told(format!(
                "Back up node {id}, and compare the named relations on that node and on the leader. If the leader is intact, run \
                 \"bihactl reclone --id {id}\". If node {id} is intact, dump those relations from it, call \
                 \"SELECT biha.declare_intact({id})\", and run \"bihactl verify\"."
            )),
            DoubtRemedy::ChooseCopy(nodes) => told(format!(
                "No node is known to be intact. Either restore a backup, or accept the best copy with \
                 \"SELECT biha.declare_intact(N)\", where N is one of: {}.",
                listed(nodes)
            )),
            DoubtRemedy::ChooseHistory { intact, leader } => told(format!(
                "Node {intact} is not in doubt, but does not follow the leader. If that lasts, choose one of the two histories. To \
                 keep the leader's commits, dump the named relations from node {intact}, call \
                 \"SELECT biha.declare_intact({leader})\", and restore those relations on the leader. To keep the data of node \
                 {intact} instead, see docs/operate/verification.md."
            )),
        }
    }
}

impl Advice {
    /// The text with the command, as the hint of an error.
    pub fn into_hint(self) -> String {
        match self.command {
            Some(command) => format!("{}: {command}", self.text),
            None => self.text,
        }
    }
}

fn repair_pages(corrupt: &DataNode, nodes: &[DataNode]) -> DoubtRemedy {
    let has_witness = nodes.iter().any(is_witness);
    match nodes.iter().find(|node| node.is_offline()) {
        // That node may have the pages.
        Some(offline) if !has_witness => DoubtRemedy::Start(offline.id),
        _ => DoubtRemedy::RepairPages { node: corrupt.id, has_witness },
    }
}

/// A re-clone is refused if writes would stop without the node.
fn reclone(target: &DataNode, nodes: &[DataNode]) -> DoubtRemedy {
    let remaining = nodes.iter().filter(|node| node.id != target.id && !node.is_offline()).count();
    match nodes.iter().find(|node| node.is_offline()) {
        Some(offline) if 2 * remaining <= nodes.len() => DoubtRemedy::Start(offline.id),
        _ => DoubtRemedy::Reclone(target.id),
    }
}

fn is_witness(node: &DataNode) -> bool {
    node.is_current() && !node.standing.is_in_doubt()
}

/// Returns `None` if no follower is disputed.
fn decide_dispute(leader: &DataNode, nodes: &[DataNode]) -> Option<DoubtRemedy> {
    let disputed = ids(nodes, |node| node.standing == Standing::Disputed);
    if disputed.iter().all(|id| *id == leader.id) {
        return None;
    }
    if let Some(offline) = nodes.iter().find(|node| node.is_offline()) {
        return Some(DoubtRemedy::Start(offline.id));
    }
    if nodes.len() > 2 && nodes.iter().all(DataNode::is_current) && nodes.iter().any(is_witness) {
        return Some(DoubtRemedy::Compare);
    }
    Some(match disputed[..] {
        [only] if !leader.standing.is_in_doubt() => DoubtRemedy::KeepOrReclone(only),
        // The leader may be the better of two wrong copies.
        [only] => DoubtRemedy::DecideDispute(vec![leader.id, only]),
        _ => DoubtRemedy::DecideDispute(disputed),
    })
}

/// No node is copied from a leader in doubt, so another node must lead, or the operator must accept this leader.
fn replace_leader(leader: &DataNode, nodes: &[DataNode]) -> DoubtRemedy {
    let better = nodes.iter().filter(|node| node.standing <= Standing::Corrupt);
    let best = better.min_by_key(|node| {
        // The order is that of the operator's effort and risk.
        let can_return =
            node.is_offline() || node.state == NodeState::NodeError && node.standing == Standing::Pending;
        (node.standing.is_in_doubt(), !node.is_current(), !can_return, node.standing, !node.is_electable)
    });
    let Some(best) = best else { return DoubtRemedy::ChooseCopy(ids(nodes, DataNode::is_current)) };
    match (best.state, best.standing) {
        (NodeState::Follower, Standing::Pending) => DoubtRemedy::AwaitVerification(best.id),
        (NodeState::Follower, _) if best.is_electable => DoubtRemedy::SwitchOver(best.id),
        (NodeState::Follower, _) => DoubtRemedy::MakeElectable(best.id),
        (NodeState::Unknown, _) => DoubtRemedy::Start(best.id),
        (NodeState::NodeError, Standing::Pending) => {
            DoubtRemedy::ResetError { intact: best.id, leader: leader.id }
        }
        (_, Standing::Corrupt) => DoubtRemedy::ChooseCopy(ids(nodes, DataNode::is_current)),
        _ => DoubtRemedy::ChooseHistory { intact: best.id, leader: leader.id },
    }
}

fn ids(nodes: &[DataNode], is_wanted: impl Fn(&DataNode) -> bool) -> Vec<NodeId> {
    nodes.iter().filter(|node| is_wanted(node)).map(|node| node.id).collect()
}

fn listed(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}
