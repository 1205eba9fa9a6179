//! Decides whether items are equal on all nodes, although no node stops writing or replaying.
//!
//! An item is **equal** on a follower as soon as both it and the leader have shown the same digest. The other items are split into single
//! elements, and read in *ordered* rounds: first on the leader, and then on each follower that has replayed the leader's WAL up to that
//! reading. An element is **different** if such rounds give the same unequal readings for [`STABLE_TIME`]. An element that keeps changing
//! is watched on all nodes at once, in the hope of a common version, and is otherwise **not compared**.

mod blame;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use biha_core::{Lsn, NodeId};

use super::Error;
use super::catalog::{Catalog, Sizes};
use super::nodes::Nodes;
use super::protocol::{FANOUT, Item, Reading, Target, Value};
use super::report::{ComparisonReport, Finding, Kind, RelationVerdict};
use crate::pg::pages::raw_catalog::Storage;

/// The leader logs a commit or a truncation before it changes pg_xact or the file, so a follower can be ahead for a moment.
const STABLE_TIME: Duration = Duration::from_millis(if cfg!(test) { 20 } else { 3000 });
/// An element is watched once it has changed between so many ordered rounds, and is abandoned after the second number.
const CHANGES_BEFORE_WATCH: u32 = 2;
const MAX_CHANGES: u32 = 24;
/// The most elements that are watched at a time.
const MAX_WATCHED: usize = 128;
/// With so many undecided items, no new ones are read. This bounds the memory.
const MAX_OPEN: usize = 32_768;

/// An item that is not decided for all followers.
struct Open {
    item: Item,
    undecided: Vec<NodeId>,
    /// The followers on which the item is equal to the leader's.
    matched: Vec<NodeId>,
    /// The leader has shown only defects, which need no follower to be confirmed.
    is_defective: bool,
    /// The readings of the leader and of the undecided followers in the last ordered round.
    readings: Vec<(NodeId, Reading)>,
    /// When the first round with these readings ended.
    stable_since: Instant,
    changes: u32,
}

impl Open {
    fn new(item: Item, undecided: Vec<NodeId>, matched: Vec<NodeId>) -> Open {
        Open {
            item,
            undecided,
            matched,
            is_defective: false,
            readings: Vec::new(),
            stable_since: Instant::now(),
            changes: 0,
        }
    }

    fn is_decided(&self) -> bool {
        self.undecided.is_empty() && !self.is_defective
    }
}

type RoundReadings = BTreeMap<NodeId, Vec<Reading>>;

pub struct Comparison<'a> {
    pub nodes: Nodes<'a>,
    pub catalog: Catalog,
    pub report: ComparisonReport,
    /// The followers have replayed all WAL after this position since their repair. A page for which that WAL has a full-page image
    /// cannot have kept a trace of the discarded WAL, and needs no common version.
    pub repaired_at: Option<Lsn>,
    /// The number of such pages.
    pub overwritten: u64,
    open: Vec<Open>,
    /// The files that have been found missing or unusable on a node, with the reason.
    file_defects: BTreeMap<(Storage, NodeId), String>,
}

impl<'a> Comparison<'a> {
    pub fn new(nodes: Nodes<'a>) -> Self {
        Comparison {
            nodes,
            catalog: Catalog::default(),
            report: ComparisonReport::default(),
            repaired_at: None,
            overwritten: 0,
            open: Vec::new(),
            file_defects: BTreeMap::new(),
        }
    }

    /// Begins to compare the files of the catalog, and returns their sizes.
    pub fn compare_files(&mut self) -> Result<Sizes, Error> {
        let (mut files, mut sizes) = (self.catalog.files().into_iter(), Sizes::new());
        while let Some(batch) = self.nodes.next_batch(&mut files) {
            let readings = self.first_round(&batch)?;
            for (index, item) in batch.iter().enumerate() {
                let lengths = || readings.values().map(|of_node| of_node[index].blocks.unwrap_or(0));
                if let Target::File(storage) = item.target {
                    sizes.insert(storage, lengths().min().unwrap_or(0)..=lengths().max().unwrap_or(0));
                }
            }
        }
        Ok(sizes)
    }

    /// Compares items of any length, and completes the report.
    pub fn finish(&mut self, items: &[Item]) -> Result<(), Error> {
        let (mut done, total) = (0, items.iter().map(Item::bytes).sum());
        let mut ranges = items.iter().flat_map(|item| item.split(item.target.range_length()));
        while let Some(batch) = self.nodes.next_batch(&mut ranges) {
            self.nodes.caller.progress(done, total);
            self.first_round(&batch)?;
            done += batch.iter().map(Item::bytes).sum::<u64>();
        }
        self.nodes.caller.progress(total, total);
        self.decide_all_but(0)?;
        for node in self.nodes.followers() {
            if let Some(error) = self.nodes.failure(node) {
                let hint =
                    "Repeat the verification when the node follows the leader and runs this version of biha.";
                self.report.add(Finding::new(
                    RelationVerdict::NotCompared,
                    Some(node),
                    Kind::Node,
                    error.to_string(),
                    hint,
                ));
            }
        }
        Ok(())
    }

    fn first_round(&mut self, items: &[Item]) -> Result<RoundReadings, Error> {
        let readings = self.nodes.read(&self.nodes.all(), items, false)?;
        let followers = self.nodes.followers();
        for (index, item) in items.iter().enumerate() {
            let mut open = Open::new(*item, followers.clone(), Vec::new());
            if self.note_matches(&mut open, &readings, index) {
                self.keep(open);
            }
        }
        if self.open.len() >= MAX_OPEN {
            self.decide_all_but(MAX_OPEN / 2)?;
        }
        Ok(readings)
    }

    fn decide_all_but(&mut self, remaining: usize) -> Result<(), Error> {
        let (mut pause, mut round) = (Duration::ZERO, 0);
        while self.open.len() > remaining {
            self.nodes.pause_until(Instant::now() + pause)?;
            let began = Instant::now();
            self.ordered_round()?;
            let is_different =
                |open: &Open| !open.readings.is_empty() && open.stable_since + STABLE_TIME <= began;
            round += 1;
            // The early check saves the wait for relations that were dropped.
            if round == 3 || self.open.iter().any(is_different) {
                self.forget_dropped()?;
            }
            for open in self.open.extract_if(.., |open| is_different(open)).collect::<Vec<_>>() {
                self.blame(open);
            }
            self.watch_round()?;
            pause = (pause * 2 + STABLE_TIME / 1000).min(STABLE_TIME / 10);
        }
        Ok(())
    }

    fn ordered_round(&mut self) -> Result<(), Error> {
        let (leader, items) = (self.nodes.leader, self.open.iter().map(|open| open.item).collect::<Vec<_>>());
        let followers: BTreeSet<NodeId> =
            self.open.iter().flat_map(|open| open.undecided.iter().copied()).collect();
        let mut readings = self.nodes.read(&[leader], &items, false)?;
        self.nodes.await_replay()?;
        readings.extend(self.nodes.read(&Vec::from_iter(followers), &items, false)?);
        for (index, mut open) in std::mem::take(&mut self.open).into_iter().enumerate() {
            if !self.note_matches(&mut open, &readings, index) {
                continue;
            }
            if open.item.count == 1 && !open.is_decided() {
                let late: Vec<NodeId> =
                    open.undecided.extract_if(.., |id| self.nodes.is_behind(*id)).collect();
                let hint = "Repeat the verification when the node has caught up, or allow a longer lag.";
                self.abandon(open.item, late, "the node has not replayed the leader's changes in time", hint);
                // A file's length is not compared, and may grow.
                let reading = |id: &NodeId| (*id, Reading { blocks: None, ..readings[id][index].clone() });
                let now = std::iter::once(&leader).chain(&open.undecided).map(reading).collect();
                self.note_change(&mut open, now);
            }
            self.keep(open);
        }
        Ok(())
    }

    fn note_change(&mut self, open: &mut Open, readings: Vec<(NodeId, Reading)>) {
        if readings == open.readings {
            return;
        }
        let lsn = readings[0].1.lsn;
        let has_leader_changed = open.readings.first().is_some_and(|(_, before)| before.lsn < lsn);
        open.changes += u32::from(!open.readings.is_empty());
        (open.readings, open.stable_since) = (readings, Instant::now());
        let has_image = self
            .repaired_at
            .zip(self.nodes.images_since)
            .is_some_and(|(fork, redo)| fork <= redo && redo < lsn);
        if has_leader_changed && has_image {
            self.overwritten += 1;
            open.undecided.clear();
            open.is_defective = false;
        } else if open.changes >= MAX_CHANGES {
            open.is_defective = false;
            let hint = "Repeat the verification at a quieter time.";
            self.abandon(
                open.item,
                std::mem::take(&mut open.undecided),
                "the data changed continuously",
                hint,
            );
        }
    }

    fn watch_round(&mut self) -> Result<(), Error> {
        let watched: Vec<Open> =
            self.open.extract_if(.., |open| open.changes >= CHANGES_BEFORE_WATCH).take(MAX_WATCHED).collect();
        let items: Vec<Item> = watched.iter().map(|open| open.item).collect();
        let readings = self.nodes.read(&self.nodes.all(), &items, true)?;
        for (index, mut open) in watched.into_iter().enumerate() {
            if self.note_matches(&mut open, &readings, index) {
                self.keep(open);
            }
        }
        Ok(())
    }

    /// Decides the item for the followers that agree with the leader or have failed. Returns false if the item no longer matters.
    fn note_matches(&mut self, open: &mut Open, readings: &RoundReadings, index: usize) -> bool {
        if readings.values().any(|of_node| of_node[index].value == Value::Truncated) {
            return false;
        }
        let (item, leaders) = (open.item, &readings[&self.nodes.leader][index]);
        let is_leaders = |digest: u64| leaders.digests().any(|wanted| wanted == digest);
        open.undecided.retain(|id| {
            match readings.get(id) {
                Some(own) if !own[index].digests().any(is_leaders) => return true,
                Some(_) => open.matched.push(*id),
                None => self.report.count(RelationVerdict::NotCompared, *id, item),
            }
            false
        });
        open.is_defective = open.matched.is_empty() && leaders.digests().next().is_none();
        true
    }

    /// Counts an item that is decided. Any other is kept for the next round, in smaller parts.
    fn keep(&mut self, open: Open) {
        if open.is_decided() {
            let leader = (!open.matched.is_empty()).then_some(self.nodes.leader);
            open.matched
                .into_iter()
                .chain(leader)
                .for_each(|id| self.report.count(RelationVerdict::Equal, id, open.item));
        } else if open.item.count == 1 {
            self.open.push(open);
        } else {
            let parts = open.item.split(open.item.count.div_ceil(FANOUT));
            self.open.extend(parts.map(|part| Open::new(part, open.undecided.clone(), open.matched.clone())));
        }
    }

    fn forget_dropped(&mut self) -> Result<(), Error> {
        let storages = self.open.iter().filter_map(|open| open.item.target.storage()).collect();
        let dropped = self.catalog.dropped(&mut self.nodes, storages)?;
        self.open.retain(|open| open.item.target.storage().is_none_or(|storage| !dropped.contains(&storage)));
        Ok(())
    }

    fn abandon(&mut self, item: Item, nodes: Vec<NodeId>, detail: &str, hint: &str) {
        for node in nodes {
            self.report.add(self.finding(RelationVerdict::NotCompared, Some(node), item, detail, hint));
        }
    }

    fn finding(
        &self,
        verdict: RelationVerdict,
        node: Option<NodeId>,
        item: Item,
        detail: &str,
        hint: &str,
    ) -> Finding {
        Finding {
            name: self.catalog.name(item.target),
            item: Some(item),
            ..Finding::new(verdict, node, Kind::of(item.target), detail, hint)
        }
    }
}
