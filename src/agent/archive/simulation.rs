//! Runs the decisions about inherited segments and gaps against a model of three nodes, with random outages, re-clones and failovers.

use std::collections::BTreeSet;

use biha_core::wal::SegmentSize;
use biha_core::{HistoryEntry, NodeId};

use super::gaps::{Evidence, Members, Step};
use super::inheritance::{earlier_backlog, unreported};
use super::progress::Progress;

const SIZE: SegmentSize = SegmentSize::SMALLEST;

#[derive(Clone)]
struct Node {
    is_up: bool,
    files: BTreeSet<u64>,
    /// The files that wait for this node's archiver.
    marks: BTreeSet<u64>,
    report: Progress,
}

struct Model {
    nodes: [Node; 3],
    leader: usize,
    history: Vec<HistoryEntry>,
    /// The segment that is being written.
    current: u64,
    gaps: BTreeSet<u64>,
    archive: BTreeSet<u64>,
    given_up: BTreeSet<u64>,
    /// False removes the rule that a leader remembers the gaps of its previous term.
    keeps_backlog: bool,
}

impl Model {
    fn new(keeps_backlog: bool) -> Model {
        let report = Progress { leader: NodeId(0), term: 1, history: 1, segment: 0 };
        let node = Node { is_up: true, files: BTreeSet::new(), marks: BTreeSet::new(), report };
        let [gaps, archive, given_up] = Default::default();
        let history = vec![HistoryEntry { timeline: 1, fork: SIZE.start(0) }];
        Model {
            nodes: [0; 3].map(|_| node.clone()),
            leader: 0,
            history,
            current: 1,
            gaps,
            archive,
            given_up,
            keeps_backlog,
        }
    }

    fn elect(&mut self, id: usize) {
        self.leader = id;
        self.history
            .push(HistoryEntry { timeline: self.history.len() as u32 + 1, fork: SIZE.start(self.current) });
        let (Node { is_up, files, marks, report }, own) = (&mut self.nodes[id], NodeId(id as u32));
        let inherited = unreported(*report, &self.history, own, SIZE);
        marks.extend(inherited.clone().filter(|number| files.contains(number)));
        let backlog = earlier_backlog(*report, &self.history, own, SIZE).filter(|_| self.keeps_backlog);
        (*is_up, self.gaps) =
            (true, backlog.chain(inherited).filter(|number| !files.contains(number)).collect());
    }

    /// Returns false if the leader gives up a segment that a node has.
    fn fill_gaps(&mut self) -> bool {
        for number in
            std::mem::take(&mut self.gaps).into_iter().filter(|number| !self.archive.contains(number))
        {
            let holders = || self.nodes.iter().filter(|node| node.files.contains(&number));
            let members =
                if self.nodes.iter().all(|node| node.is_up) { Members::LackIt } else { Members::Incomplete };
            if holders().any(|node| node.is_up) {
                self.nodes[self.leader].files.insert(number);
                self.nodes[self.leader].marks.insert(number);
            } else if (Evidence { members, is_accepted: false, is_beyond_limit: false }).step()
                != Step::GiveUp
            {
                self.gaps.insert(number);
            } else if holders().next().is_some() {
                return false;
            } else {
                self.given_up.insert(number);
            }
        }
        true
    }

    /// Returns false if a report covers a segment that is neither archived nor reported as lost.
    fn step(&mut self, action: u64, id: usize) -> bool {
        let first_owed =
            self.nodes[self.leader].marks.iter().chain(&self.gaps).copied().fold(self.current, u64::min);
        let term = self.history.len() as u32;
        let report =
            Progress { leader: NodeId(self.leader as u32), term, history: term, segment: first_owed - 1 };
        let node = &mut self.nodes[id];
        match action {
            0 | 1 => {
                self.nodes
                    .iter_mut()
                    .filter(|node| node.is_up)
                    .for_each(|node| node.files.extend([self.current]));
                self.nodes[self.leader].marks.insert(self.current);
                self.current += 1;
            }
            2 => self.archive.extend(self.nodes[self.leader].marks.pop_first()),
            3 | 4 if node.is_up => node.report = report,
            5 => node.files.retain(|number| *number > node.report.segment || node.marks.contains(number)),
            6 if id != self.leader => node.is_up = !node.is_up,
            7 if id != self.leader => {
                *node = Node { is_up: true, files: BTreeSet::new(), marks: BTreeSet::new(), report }
            }
            8 => self.elect(id),
            _ => return self.fill_gaps(),
        }
        (1..first_owed).all(|number| self.archive.contains(&number) || self.given_up.contains(&number))
    }
}

fn first_failing_seed(keeps_backlog: bool) -> Option<u64> {
    (0..1000u64).find(|seed| {
        let mut model = Model::new(keeps_backlog);
        !(0..100u8).all(|step| {
            let random = twox_hash::XxHash3_64::oneshot_with_seed(*seed, &[step]);
            model.step(random % 10, (random / 10 % 3) as usize)
        })
    })
}

#[test]
fn every_segment_is_archived_or_reported_and_none_is_given_up_that_a_node_has() {
    assert_eq!(first_failing_seed(true), None);
    assert!(first_failing_seed(false).is_some(), "the simulation does not find a missing rule");
}
