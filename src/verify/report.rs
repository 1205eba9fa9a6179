//! The result of a verification.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::time::SystemTime;

use biha_core::{Doubt, Findings, NodeId, Stamp, Standing};
use serde::Serialize;

use super::catalog::Name;
use super::protocol::{Item, Reading, Target};
use crate::files::last_verification::Summary;

/// The most findings with each verdict that are listed. The others are only counted.
const MAX_LISTED: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum RelationVerdict {
    Different,
    NotCompared,
    Equal,
}

impl RelationVerdict {
    pub fn name(self) -> &'static str {
        ["different", "not compared", "equal"][self as usize]
    }

    pub fn of(summary: &Summary) -> RelationVerdict {
        match summary {
            Summary { different: 1.., .. } => RelationVerdict::Different,
            Summary { not_compared: 1.., .. } => RelationVerdict::NotCompared,
            _ => RelationVerdict::Equal,
        }
    }
}

/// What is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Kind {
    Block,
    File,
    Transaction,
    Node,
}

impl Kind {
    pub fn name(self) -> &'static str {
        ["block", "file", "transaction", "node"][self as usize]
    }

    pub(super) fn of(target: Target) -> Kind {
        match target {
            Target::Blocks(_) | Target::Sequence(..) => Kind::Block,
            Target::File(_) | Target::RelationMap(_) => Kind::File,
            Target::Transactions => Kind::Transaction,
        }
    }
}

/// A statement about some elements on one node.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    pub verdict: RelationVerdict,
    /// `None` if the nodes disagree without a majority, or if the finding concerns all nodes.
    pub node: Option<NodeId>,
    pub kind: Kind,
    pub name: Name,
    /// The first element, if the elements are consecutive.
    pub item: Option<Item>,
    pub count: u64,
    pub detail: String,
    pub hint: String,
    /// The difference is in data that the hint's statement rebuilds on all nodes, and the leader's copy is not known to be right. A
    /// re-clone would not help, so no node comes into doubt.
    pub needs_rebuild: bool,
    /// What each node has read of the first element.
    pub evidence: Vec<(NodeId, Reading)>,
}

impl Finding {
    pub(super) fn new(
        verdict: RelationVerdict,
        node: Option<NodeId>,
        kind: Kind,
        detail: impl Into<String>,
        hint: impl Into<String>,
    ) -> Finding {
        let (detail, hint) = (detail.into(), hint.into());
        Finding {
            verdict,
            node,
            kind,
            name: Name::default(),
            item: None,
            count: 1,
            detail,
            hint,
            needs_rebuild: false,
            evidence: Vec::new(),
        }
    }

    /// The number of the first block or transaction.
    pub fn first(&self) -> Option<u32> {
        self.item.filter(|_| self.kind != Kind::File).map(|item| item.first)
    }

    fn is_continued_by(&self, next: &Finding) -> bool {
        let is_next = |(own, its): (Item, Item)| {
            own.target == its.target && u64::from(own.first) + self.count == u64::from(its.first)
        };
        self.node == next.node
            && self.needs_rebuild == next.needs_rebuild
            && self.detail == next.detail
            && self.item.zip(next.item).is_some_and(is_next)
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let place = [
            self.node.filter(|_| self.kind != Kind::Node).map(|node| format!("node {node}")),
            self.name.database.as_ref().map(|name| format!("database \"{name}\"")),
            self.name.relation.as_ref().map(|name| format!("relation {name}")),
            self.first().map(|number| format!("{} {number}", self.kind.name())),
        ];
        let place = place.into_iter().flatten().collect::<Vec<_>>().join(", ");
        write!(f, "{place}{}{}", if place.is_empty() { "" } else { ": " }, self.detail)
    }
}

/// The findings that are counted together: their verdict, node and kind, and [`Finding::needs_rebuild`].
type Group = (RelationVerdict, Option<NodeId>, Kind, bool);

#[derive(Debug, Default)]
pub struct ComparisonReport {
    listed: BTreeMap<RelationVerdict, Vec<Finding>>,
    /// The count and a hint.
    unlisted: BTreeMap<Group, (u64, String)>,
    /// The first of the worst differences of each node.
    suspects: BTreeMap<NodeId, Doubt>,
}

impl ComparisonReport {
    /// Counts the elements of an item without listing them.
    pub(super) fn count(&mut self, verdict: RelationVerdict, node: NodeId, item: Item) {
        self.unlisted.entry((verdict, Some(node), Kind::of(item.target), false)).or_default().0 +=
            u64::from(item.count);
    }

    pub(super) fn add(&mut self, finding: Finding) {
        let listed = self.listed.entry(finding.verdict).or_default();
        if let Some(last) = listed
            .iter_mut()
            .rfind(|last| last.node == finding.node)
            .filter(|last| last.is_continued_by(&finding))
        {
            last.count += finding.count;
        } else if listed.len() < MAX_LISTED || finding.kind == Kind::Node {
            listed.push(finding);
        } else {
            let (count, hint) = self
                .unlisted
                .entry((finding.verdict, finding.node, finding.kind, finding.needs_rebuild))
                .or_default();
            (*count, *hint) = (*count + finding.count, finding.hint);
        }
    }

    /// Adds a difference, which gives these nodes this standing unless it needs a rebuild.
    pub(super) fn add_difference(&mut self, finding: Finding, nodes: &[NodeId], standing: Standing) {
        for id in nodes.iter().filter(|_| !finding.needs_rebuild) {
            let known = self.suspects.entry(*id).or_default();
            if standing > known.standing {
                *known = Doubt::new(standing, &Finding { node: None, ..finding.clone() }.to_string());
            }
        }
        self.add(finding);
    }

    /// What the comparison means for the record of doubts. Only a comparison of all data can find a node intact.
    pub fn for_record(&self, began: Stamp, covers_all_data: bool) -> Findings {
        let findings = self.findings();
        let is_equal = |id: &NodeId| {
            let mut own = findings.iter().filter(|found| found.node.is_none_or(|node| node == *id));
            covers_all_data && own.all(|found| found.verdict == RelationVerdict::Equal)
        };
        let equal = findings.iter().filter_map(|found| found.node).filter(is_equal).collect();
        Findings { began, suspects: self.suspects.clone(), equal }
    }

    /// All findings, the differences first.
    pub fn findings(&self) -> Vec<Finding> {
        let totals = self.unlisted.iter().map(|(&(verdict, node, kind, needs_rebuild), (count, hint))| {
            let detail = if verdict == RelationVerdict::Equal {
                String::new()
            } else {
                format!("these {}s are not listed individually", kind.name())
            };
            Finding { count: *count, needs_rebuild, ..Finding::new(verdict, node, kind, detail, hint) }
        });
        let mut all: Vec<Finding> = self.listed.values().flatten().cloned().chain(totals).collect();
        all.sort_by_key(|finding| (finding.verdict, finding.needs_rebuild));
        // A node that is wrong in one place can have the only intact copy of a disputed place, so no re-clone is advised.
        let is_grave =
            |finding: &Finding| finding.verdict == RelationVerdict::Different && !finding.needs_rebuild;
        let tie = all.iter().find(|finding| is_grave(finding) && finding.node.is_none());
        if let Some(hint) = tie.map(|tie| tie.hint.clone()) {
            all.iter_mut()
                .filter(|finding| is_grave(finding))
                .for_each(|finding| finding.hint.clone_from(&hint));
        }
        all
    }

    pub fn summary(&self) -> Summary {
        let findings = self.findings();
        let total = |verdict| {
            findings.iter().filter(|finding| finding.verdict == verdict).map(|finding| finding.count).sum()
        };
        Summary {
            finished_at: SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs()),
            equal: total(RelationVerdict::Equal),
            different: total(RelationVerdict::Different),
            not_compared: total(RelationVerdict::NotCompared),
            detail: findings
                .first()
                .filter(|first| first.verdict != RelationVerdict::Equal)
                .map(Finding::to_string)
                .unwrap_or_default(),
        }
    }
}
