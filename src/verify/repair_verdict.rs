//! What the findings of a comparison mean for a repaired node. A re-clone destroys the node's data, so these functions are pure, and the
//! tests enumerate their input.

use biha_core::NodeId;

use super::report::{Finding, RelationVerdict};

#[derive(Debug)]
pub enum RepairVerdict {
    /// The text says what was compared.
    Passed(String),
    /// The only differences are in data that must be rebuilt on the leader.
    NeedsRebuild(Vec<Finding>),
    /// This node agrees with the majority, from which the leader differs.
    LeaderDiffers(Vec<Finding>),
    /// This node is wrong, and no other node is in doubt.
    Failed(Vec<Finding>),
    /// The copies differ, and this node may have data that its source would lack.
    Undecided(Vec<Finding>),
    /// Not everything could be compared, for this reason.
    Incomplete(String),
}

/// The nodes with data. `me` is the repaired node.
pub struct Participants {
    pub me: NodeId,
    pub leader: NodeId,
    pub nodes: Vec<NodeId>,
}

/// The findings with this verdict that concern the node, alone or among all nodes.
pub fn about(findings: &[Finding], verdict: RelationVerdict, node: NodeId) -> Vec<Finding> {
    let concerns = |found: &&Finding| found.verdict == verdict && found.node.is_none_or(|id| id == node);
    findings.iter().filter(concerns).cloned().collect()
}

impl Participants {
    fn leads(&self) -> bool {
        self.me == self.leader
    }

    /// Could the other followers decide what a comparison with the leader alone has left undecided?
    pub fn others_could_decide(&self, findings: &[Finding]) -> bool {
        !self.leads()
            && self.nodes.len() > 2
            && matches!(self.objection(findings), Some(RepairVerdict::Undecided(_)))
    }

    /// Does a second comparison replace the first? A difference that has disappeared was overwritten, and not decided.
    pub fn has_decided(&self, second: &[Finding]) -> bool {
        about(second, RelationVerdict::NotCompared, self.me).is_empty()
            && second.iter().any(|found| found.verdict == RelationVerdict::Different)
    }

    /// The outcome, unless the repair has passed.
    pub fn outcome(&self, findings: &[Finding]) -> Option<RepairVerdict> {
        let (to_rebuild, others): (Vec<_>, Vec<_>) =
            findings.iter().cloned().partition(|found| found.needs_rebuild);
        self.objection(&others)
            .or((!to_rebuild.is_empty()).then_some(RepairVerdict::NeedsRebuild(to_rebuild)))
    }

    /// What these findings would mean if none of the data could be rebuilt.
    fn objection(&self, findings: &[Finding]) -> Option<RepairVerdict> {
        let differences = findings.iter().filter(|found| found.verdict == RelationVerdict::Different);
        if !about(findings, RelationVerdict::Different, self.me).is_empty() {
            let is_only_suspect = differences.clone().all(|found| found.node == Some(self.me));
            let differences = differences.cloned().collect();
            return Some(if is_only_suspect {
                RepairVerdict::Failed(differences)
            } else {
                RepairVerdict::Undecided(differences)
            });
        }
        // A leader is verified by any follower with which it was compared completely.
        let witnesses = self.nodes.iter().filter(|id| (**id == self.me) != self.leads());
        let gaps: Option<Vec<Finding>> = witnesses
            .map(|id| about(findings, RelationVerdict::NotCompared, *id).into_iter().next())
            .collect();
        if let Some(gaps) = gaps {
            let reason = gaps.first().map_or_else(|| "no other node has data".into(), Finding::to_string);
            return Some(RepairVerdict::Incomplete(reason));
        }
        Some(about(findings, RelationVerdict::Different, self.leader))
            .filter(|found| !found.is_empty())
            .map(RepairVerdict::LeaderDiffers)
    }
}

#[cfg(test)]
mod tests {
    use std::mem::discriminant;

    use super::super::report::Kind;
    use super::*;

    /// What a comparison has found about one node.
    const RESULTS: [RelationVerdict; 3] =
        [RelationVerdict::Equal, RelationVerdict::Different, RelationVerdict::NotCompared];

    #[test]
    fn a_node_is_replaced_only_if_it_is_the_only_suspect_and_passes_only_if_it_was_compared() {
        let finding = |verdict, node| Finding::new(verdict, node, Kind::Block, "", "");
        for (count, leader, has_tie) in
            (2..=5).flat_map(|n| [(n, 1, false), (n, 1, true), (n, 2, false), (n, 2, true)])
        {
            let nodes: Vec<NodeId> = (1..=count).map(NodeId).collect();
            let participants = Participants { me: NodeId(1), leader: NodeId(leader), nodes: nodes.clone() };
            for number in 0..3_usize.pow(count) {
                let results: Vec<RelationVerdict> =
                    (0..count).map(|at| RESULTS[number / 3_usize.pow(at) % 3]).collect();
                let mut findings: Vec<Finding> =
                    nodes.iter().zip(&results).map(|(id, result)| finding(*result, Some(*id))).collect();
                findings.extend(has_tie.then(|| finding(RelationVerdict::Different, None)));

                let (own, others) = (results[0], &results[1..]);
                let is_compared = match leader {
                    1 => others.iter().any(|result| *result != RelationVerdict::NotCompared),
                    _ => own != RelationVerdict::NotCompared,
                };
                let is_suspect = has_tie || own == RelationVerdict::Different;
                let is_source_in_doubt = has_tie || others.contains(&RelationVerdict::Different);
                let outcome = participants.outcome(&findings);
                let is_right = match outcome {
                    Some(RepairVerdict::Failed(_)) => is_suspect && !is_source_in_doubt,
                    Some(RepairVerdict::Undecided(_)) => is_suspect && is_source_in_doubt,
                    Some(RepairVerdict::Incomplete(_)) => !is_suspect && !is_compared,
                    Some(RepairVerdict::LeaderDiffers(_)) => {
                        !is_suspect && is_compared && others[0] == RelationVerdict::Different
                    }
                    Some(RepairVerdict::NeedsRebuild(_)) => false,
                    Some(RepairVerdict::Passed(_)) | None => !is_suspect && is_compared,
                };
                assert!(is_right, "leader {leader}, {results:?}, tie: {has_tie}: {outcome:?}");

                // Data that needs a rebuild is reported, and changes no other outcome.
                findings.push(Finding { needs_rebuild: true, ..finding(RelationVerdict::Different, None) });
                let expected = outcome.unwrap_or(RepairVerdict::NeedsRebuild(Vec::new()));
                assert_eq!(
                    participants.outcome(&findings).as_ref().map(discriminant),
                    Some(discriminant(&expected))
                );
            }
        }
    }
}
