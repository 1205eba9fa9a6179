//! The record of the nodes whose data is in doubt.
//!
//! Every node has a copy, and the nodes merge their copies in any order and without a leader. A record in the WAL could be lost in a
//! failover, and would not reach a node that must not replay.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Merge, NodeId, Standing, Term};

/// The most bytes of a description, so that the record of the largest cluster fits into one message.
const MAX_DETAIL: usize = 300;

/// Orders the beginnings and ends of doubts without a clock. A comparison takes place within one term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp {
    term: Term,
    number: u64,
}

/// What a comparison has found against a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Doubt {
    /// The consequence for the node.
    pub standing: Standing,
    /// The first difference.
    pub detail: String,
    /// The node in whose favor an operator has decided.
    #[serde(default)]
    decided_for: Option<NodeId>,
}

impl Doubt {
    /// A doubt whose description is cut to the length that the record keeps.
    pub fn new(standing: Standing, detail: &str) -> Doubt {
        Doubt {
            standing,
            detail: detail[..detail.floor_char_boundary(MAX_DETAIL)].to_owned(),
            decided_for: None,
        }
    }
}

/// The result of a comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Findings {
    /// [`Doubts::stamp`] at the beginning. The comparison ends no later doubt.
    pub began: Stamp,
    /// The nodes with a difference.
    pub suspects: BTreeMap<NodeId, Doubt>,
    /// The nodes of which all data was compared and found equal.
    pub equal: BTreeSet<NodeId>,
}

/// What changes the record.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DoubtChange {
    /// Another copy of the record was received or read.
    Merge(Doubts),
    /// A comparison has ended.
    Compared(Findings),
    /// An operator has declared this node intact.
    DeclareIntact(NodeId),
    /// The data of this node is a new copy.
    Replaced(NodeId),
}

/// The last doubt about a node, which is in force unless it has ended since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Entry {
    raised: Stamp,
    doubt: Doubt,
    ended: Stamp,
}

/// The record. Nodes exchange it as JSON, so a new field needs a default. The entry of a removed node stays, because that node can rejoin
/// with its data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Doubts(BTreeMap<NodeId, Entry>);

impl Merge for Doubts {
    fn merge(&mut self, other: &Doubts) {
        for (id, theirs) in &other.0 {
            let own = self.0.entry(*id).or_default();
            if (theirs.raised, &theirs.doubt) > (own.raised, &own.doubt) {
                (own.raised, own.doubt) = (theirs.raised, theirs.doubt.clone());
            }
            own.ended = own.ended.max(theirs.ended);
        }
    }
}

impl Doubts {
    /// The doubt that is in force about this node.
    pub fn about(&self, id: NodeId) -> Option<&Doubt> {
        self.0.get(&id).filter(|entry| entry.raised > entry.ended).map(|entry| &entry.doubt)
    }

    /// The standing of this node, as far as the record tells.
    pub fn standing(&self, id: NodeId) -> Standing {
        self.about(id).map_or(Standing::Trusted, |doubt| doubt.standing)
    }

    /// Whether any node is in doubt, even a node that has been removed.
    pub fn has_node_in_doubt(&self) -> bool {
        self.0.keys().any(|id| self.standing(*id).is_in_doubt())
    }

    /// A stamp that precedes no doubt that is known in this term, and precedes every doubt that is raised later.
    pub fn stamp(&self, term: Term) -> Stamp {
        let known = || self.0.values().flat_map(|entry| [entry.raised, entry.ended]);
        Stamp {
            term: known().map(|stamp| stamp.term).fold(term, Term::max),
            number: known().map(|stamp| stamp.number).max().unwrap_or(0),
        }
    }

    /// Applies a change in this term. `data_nodes` is the number of members with data.
    pub fn apply(&mut self, change: &DoubtChange, term: Term, data_nodes: usize) {
        match change {
            DoubtChange::Merge(other) => self.merge(other),
            DoubtChange::Compared(findings) => self.note(findings, term, data_nodes),
            DoubtChange::DeclareIntact(id) => self.declare_intact(*id, term),
            DoubtChange::Replaced(id) => self.end(*id, self.stamp(term)),
        }
    }

    fn note(&mut self, findings: &Findings, term: Term, data_nodes: usize) {
        // Nodes can share their damage. So their agreement counts only if no absent node could contradict them, and if they are the
        // majority or include a node that is not in doubt. A page that has become readable needs no such proof.
        let equal = &findings.equal;
        let is_complete = equal.len() + findings.suspects.len() >= data_nodes;
        let has_witness = equal.iter().any(|id| self.about(*id).is_none()) || 2 * equal.len() > data_nodes;
        for id in equal.iter().filter(|_| equal.len() > 1 && has_witness) {
            if is_complete || self.standing(*id) == Standing::Corrupt {
                self.end(*id, findings.began);
            }
        }
        for (id, doubt) in &findings.suspects {
            self.raise(*id, doubt.clone(), term);
        }
    }

    /// Records a doubt, unless a worse one is in force. Either way, no comparison that has begun already can end the doubt.
    pub(crate) fn raise(&mut self, id: NodeId, doubt: Doubt, term: Term) {
        let last = self.stamp(term);
        let decided_for = doubt.decided_for.or(self.about(id).and_then(|known| known.decided_for));
        let worse = self.about(id).filter(|known| known.standing > doubt.standing).cloned();
        let entry = self.0.entry(id).or_default();
        (entry.raised, entry.doubt) = (
            Stamp { number: last.number.saturating_add(1), ..last },
            Doubt { decided_for, ..worse.unwrap_or(doubt) },
        );
    }

    fn end(&mut self, id: NodeId, up_to: Stamp) {
        if let Some(entry) = self.0.get_mut(&id).filter(|entry| entry.raised > entry.ended) {
            entry.ended = entry.ended.max(up_to);
        }
    }

    /// This also decides a dispute in which the node takes part, or revokes a decision against the node.
    pub(crate) fn declare_intact(&mut self, intact: NodeId, term: Term) {
        let is_decided = self.standing(intact) == Standing::Disputed;
        let revoked = self.about(intact).and_then(|doubt| Some((doubt.decided_for?, doubt.detail.clone())));
        self.end(intact, self.stamp(term));
        if let Some((other, detail)) = revoked {
            self.raise(other, Doubt::new(Standing::Disputed, &detail), term);
        }
        for id in Vec::from_iter(self.0.keys().copied().filter(|_| is_decided)) {
            if let Some(doubt) = self.about(id).filter(|doubt| doubt.standing == Standing::Disputed) {
                self.raise(
                    id,
                    Doubt { standing: Standing::Differs, decided_for: Some(intact), ..doubt.clone() },
                    term,
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use Standing::{Differs, Disputed, Trusted};

    const TERM: Term = Term(5);

    fn compared(began: Stamp, suspects: &[(u32, Standing)], equal: &[u32]) -> DoubtChange {
        DoubtChange::Compared(Findings {
            began,
            suspects: suspects
                .iter()
                .map(|(id, standing)| (NodeId(*id), Doubt::new(*standing, "")))
                .collect(),
            equal: equal.iter().copied().map(NodeId).collect(),
        })
    }

    fn compare(record: &mut Doubts, suspects: &[(u32, Standing)], equal: &[u32]) {
        record.apply(&compared(record.stamp(TERM), suspects, equal), TERM, 4);
    }

    fn standings(record: &Doubts) -> [Standing; 4] {
        [1, 2, 3, 4].map(|id| record.standing(NodeId(id)))
    }

    #[test]
    fn only_a_later_comparison_of_all_nodes_ends_a_doubt() {
        let mut record = Doubts::default();
        let before = record.stamp(TERM);
        compare(&mut record, &[(1, Differs), (2, Differs)], &[3, 4]);
        let absent = record.clone();
        record.apply(&compared(before, &[], &[1, 2, 3, 4]), TERM, 4);
        compare(&mut record, &[], &[1, 2]);
        compare(&mut record, &[(1, Disputed)], &[2]);
        compare(&mut record, &[], &[1, 2, 3]);
        assert_eq!(standings(&record), [Differs, Differs, Trusted, Trusted]);

        compare(&mut record, &[(2, Differs)], &[1, 3, 4]);
        record.merge(&absent);
        assert_eq!(standings(&record), [Trusted, Differs, Trusted, Trusted]);
    }

    #[test]
    fn an_operator_decides_a_dispute_but_a_new_copy_does_not() {
        let mut record = Doubts::default();
        compare(&mut record, &[(1, Disputed), (2, Disputed), (3, Disputed)], &[]);
        record.apply(&DoubtChange::Replaced(NodeId(3)), TERM, 4);
        record.apply(&DoubtChange::DeclareIntact(NodeId(4)), TERM, 4);
        assert_eq!(standings(&record), [Disputed, Disputed, Trusted, Trusted]);
        record.apply(&DoubtChange::DeclareIntact(NodeId(2)), TERM, 4);
        assert_eq!(standings(&record), [Differs, Trusted, Trusted, Trusted]);
    }

    #[test]
    fn a_revoked_decision_does_not_end_the_difference() {
        let mut record = Doubts::default();
        compare(&mut record, &[(1, Disputed), (2, Disputed)], &[]);
        record.declare_intact(NodeId(2), TERM);
        compare(&mut record, &[(1, Differs)], &[]);
        record.declare_intact(NodeId(1), TERM);
        assert_eq!(standings(&record), [Trusted, Disputed, Trusted, Trusted]);
    }

    fn any_record() -> impl Strategy<Value = Doubts> {
        prop::collection::vec((1..=3_u32, 0..3_u8, 1..=3_u32), 0..6).prop_map(|changes| {
            let mut record = Doubts::default();
            for (id, kind, term) in changes {
                match kind {
                    0 => record.declare_intact(NodeId(id), Term(term)),
                    _ => record.raise(
                        NodeId(id),
                        Doubt::new([Disputed, Differs][usize::from(kind - 1)], ""),
                        Term(term),
                    ),
                }
            }
            record
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_order_of_merges_does_not_matter(a in any_record(), b in any_record(), c in any_record()) {
            let merged = |records: [&Doubts; 4]| {
                let mut all = Doubts::default();
                records.into_iter().for_each(|record| all.merge(record));
                all
            };
            prop_assert_eq!(merged([&a, &b, &c, &a]), merged([&c, &c, &b, &a]));
        }
    }
}
