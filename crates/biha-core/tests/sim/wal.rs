//! The WAL of a simulated server. It has real records, so that the WAL of two servers can be compared, and
//! follows PostgreSQL's rules for streaming.

use std::borrow::Cow;
use std::collections::BTreeSet;

use biha_core::*;

/// Size of a record in bytes, and that of a [`Kind::Bulk`].
pub const RECORD: u64 = 0x10;
const BULK: u64 = 64 * 1024;
/// Size of a WAL page in bytes.
pub const PAGE: u64 = 8192;

/// The content of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A transaction; the number is unique in the simulation.
    Commit(u64),
    /// The first record of a timeline, with the node that opened it.
    NewTimeline(NodeId),
    /// A shutdown checkpoint, with the node that wrote it.
    Shutdown(NodeId),
    /// A transaction begins that has more subtransactions than PostgreSQL tells its standbys of, or ends.
    Batch { open: bool },
    /// A part of a bulk load. Only these take time on a slow link.
    Bulk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Record {
    pub timeline: Timeline,
    pub end: Lsn,
    pub kind: Kind,
}

/// All the WAL of a server, and the history files in its pg_wal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Log {
    pub records: Vec<Record>,
    pub history: Vec<HistoryEntry>,
    pub files: BTreeSet<Timeline>,
}

impl Default for Log {
    /// All data directories begin as copies of the same one.
    fn default() -> Self {
        let first = Record { timeline: 1, end: Lsn(0x100), kind: Kind::Commit(0) };
        let history = vec![HistoryEntry { timeline: 1, fork: Lsn(0) }];
        Log { records: vec![first], history, files: BTreeSet::new() }
    }
}

impl Log {
    pub fn end(&self) -> Position {
        let last = self.records.last().expect("a log is never empty");
        Position { timeline: last.timeline, lsn: last.end }
    }

    pub fn append(&mut self, kind: Kind) {
        let timeline = self.history.last().expect("a log has a timeline").timeline;
        let end = Lsn(self.end().lsn.0 + if kind == Kind::Bulk { BULK } else { RECORD });
        self.records.push(Record { timeline, end, kind });
    }

    /// Opens a timeline as PostgreSQL does: the number must be above every history file's.
    pub fn open_timeline(&mut self, timeline: Timeline, by: NodeId) -> Result<(), String> {
        if timeline <= self.max_timeline() {
            return Err(format!("timeline {timeline} is not above {}", self.max_timeline()));
        }
        self.history.push(HistoryEntry { timeline, fork: self.end().lsn });
        self.files.extend(2..=timeline);
        self.append(Kind::NewTimeline(by));
        Ok(())
    }

    pub fn max_timeline(&self) -> Timeline {
        self.files.last().copied().unwrap_or(0).max(self.end().timeline)
    }

    pub fn complete(&self) -> bool {
        matches!(self.records.last(), Some(Record { kind: Kind::Shutdown(_), .. }))
    }

    /// Does a standby that has replayed all of this, and started with its first `at_start` records, know all transactions that run?
    /// If not, PostgreSQL lets nobody in. A server that leaves recovery or stops has ended them.
    pub fn tells_transactions(&self, at_start: usize) -> bool {
        let (before, since) = self.records.split_at(at_start.min(self.records.len()));
        let ends = |record: &Record| {
            !matches!(record.kind, Kind::Commit(_) | Kind::Bulk | Kind::Batch { open: true })
        };
        let decides = |record: &&Record| !matches!(record.kind, Kind::Commit(_) | Kind::Bulk);
        since.iter().any(ends) || before.iter().rev().find(decides).is_none_or(ends)
    }

    /// Does a record end at `position`, followed only by promotions and shutdowns of this node?
    pub fn has_only_promotions_after(&self, position: Position, id: NodeId) -> bool {
        let (before, after) = self.records.split_at(self.records_until(position.lsn));
        before.last().is_some_and(|last| (last.timeline, last.end) == (position.timeline, position.lsn))
            && after.iter().all(|record| [Kind::NewTimeline(id), Kind::Shutdown(id)].contains(&record.kind))
    }

    pub fn has_commit(&self, id: u64) -> bool {
        self.records.iter().any(|r| r.kind == Kind::Commit(id))
    }

    /// Does PostgreSQL let this server stream from `source`? Its WAL must end on the source's history, and
    /// not after the source's end.
    pub fn can_stream_from(&self, source: &Log) -> bool {
        ancestry(self.end(), &source.history) == Ancestry::Contained && self.end().lsn <= source.end().lsn
    }

    /// After the place where two servers' WAL diverges: the first timeline number that both use, and who
    /// opened it here.
    pub fn parts_on(&self, other: &Log) -> Option<(Timeline, NodeId)> {
        let same = self.records.iter().zip(&other.records).take_while(|(own, its)| own == its).count();
        let (common, own) = self.records.split_at(same);
        let opened = |record: &Record| match record.kind {
            Kind::NewTimeline(by) => Some((record.timeline, by)),
            _ => None,
        };
        let in_both = |(at, _): &(Timeline, NodeId)| other.history.iter().any(|entry| entry.timeline == *at);
        own.iter().filter_map(opened).find(in_both).or_else(|| common.iter().rev().find_map(opened))
    }

    /// What a node that carries out this order gets of this WAL. Files are copied only up to the requested position.
    pub fn offered_to(&self, order: Option<&Order>) -> Cow<'_, Log> {
        let Some(Order::Fetch { until, is_promoted: true, .. }) = order else { return Cow::Borrowed(self) };
        let mut log = self.clone();
        log.truncate(
            self.records
                .partition_point(|record| record.timeline <= until.timeline && record.end <= until.lsn),
        );
        log.files.retain(|timeline| *timeline <= until.timeline);
        Cow::Owned(log)
    }

    /// Receives everything that `source` has. Fails if the two had diverged unnoticed.
    pub fn receive(&mut self, source: &Log) -> Result<bool, String> {
        if !source.records.starts_with(&self.records) {
            return Err(format!(
                "WAL ending at {} is no prefix of WAL ending at {}",
                self.end(),
                source.end()
            ));
        }
        let more = source.records.len() > self.records.len();
        self.records.extend_from_slice(&source.records[self.records.len()..]);
        self.history.clone_from(&source.history);
        self.files.extend(source.files.iter().copied());
        Ok(more)
    }

    /// Receives more of a stream that has begun with [`Log::receive`]. Only the last common record is
    /// compared.
    pub fn receive_more(&mut self, source: &Log) -> Result<bool, String> {
        let have = self.records.len();
        if source.records.get(have - 1) != self.records.last() || self.history.len() != source.history.len() {
            return self.receive(source);
        }
        self.records.extend_from_slice(&source.records[have..]);
        Ok(self.records.len() > have)
    }

    /// The number of records that end at this position or before it.
    pub fn records_until(&self, lsn: Lsn) -> usize {
        self.records.partition_point(|record| record.end <= lsn)
    }

    /// Loses what follows the first `keep` records. History files stay.
    pub fn truncate(&mut self, keep: usize) {
        self.records.truncate(keep.max(1));
        let timeline = self.end().timeline;
        self.history.retain(|entry| entry.timeline <= timeline);
    }

    /// Checks that everything up to the fork, which pg_rewind takes for common, is the same. pg_rewind
    /// believes that two timelines with the same number and beginning are the same
    /// (`findCommonAncestorTimeline`).
    pub fn can_be_rewound(&self, source: &Log) -> Result<(), String> {
        let pairs = self.history.iter().zip(&source.history);
        let common = pairs.take_while(|(own, its)| own == its).count();
        let end = |log: &Log| log.history.get(common).map_or(log.end().lsn, |next| next.fork);
        let fork = end(self).min(end(source));
        let until = self.records_until(fork);
        match self.records.get(..until) == source.records.get(..until) {
            true => Ok(()),
            false => Err(format!("what lies before the fork at {fork} differs")),
        }
    }

    /// Does what pg_rewind does.
    pub fn rewind(&mut self, source: &Log) {
        self.records.clone_from(&source.records);
        self.history.clone_from(&source.history);
        self.files.clone_from(&source.files);
    }
}
