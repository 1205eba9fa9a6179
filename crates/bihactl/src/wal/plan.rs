//! Decides before any replay whether a backup leads to a recovery target, and on which timeline. The decision is a pure function.
//!
//! A failover that has lost commits, and an earlier restore, each leave a branch in the archive. So the newest timeline need not have
//! the state that the database had at the target, and a backup need not lie in the history of that state. PostgreSQL also takes a backup
//! that has begun after the target for the state of the target, unless a transaction has ended during the backup.

use anyhow::Result;
use biha_core::wal::history;
use biha_core::{HistoryEntry, Lsn, Position, Timeline};

/// A timeline of the archive.
#[derive(Clone, Debug)]
pub struct Branch {
    start: Position,
    history: Vec<HistoryEntry>,
    /// A restore has opened the timeline for a cluster, whose former history may have continued until the next timeline began.
    is_restored: bool,
}

impl Branch {
    /// `None` for a placeholder, which has no parent.
    pub fn new(history: Vec<HistoryEntry>, is_restored: bool) -> Option<Branch> {
        let [.., parent, own] = history[..] else { return None };
        let start = Position { timeline: own.timeline, lsn: own.fork };
        (parent.timeline != 0).then_some(Branch { start, history, is_restored })
    }

    pub fn number(&self) -> Timeline {
        self.start.timeline
    }

    pub fn history(&self) -> &[HistoryEntry] {
        &self.history
    }

    pub fn contains(&self, position: Position) -> bool {
        history::contains(&self.history, position)
    }

    /// Where this timeline's history leaves each of its ancestors.
    pub fn forks(&self) -> impl Iterator<Item = Position> {
        history::switch_points(&self.history)
    }

    fn leaves(&self, ancestor: Timeline) -> Option<Position> {
        self.forks().find(|end| end.timeline == ancestor)
    }
}

/// What is known of a backup.
#[derive(Clone, Debug)]
pub struct Backup<Time> {
    /// The data files are consistent from this position on, or from a later one.
    pub end: Position,
    /// `None` if a recovery to this target has begun on the files already.
    pub contents: Option<Contents<Time>>,
}

/// The transactions that have ended before the end of a backup.
#[derive(Clone, Debug)]
pub struct Contents<Time> {
    /// No transaction has ended later. Only a target time needs this value.
    pub last_end: Option<Time>,
    /// All transactions before this ID have ended.
    pub oldest_running: Option<u32>,
}

/// Where a recovery is to stop.
#[derive(Clone, Debug)]
pub enum Goal<Time> {
    /// The end of the archive.
    End,
    Time {
        time: Time,
        is_exclusive: bool,
    },
    Lsn(Lsn),
    Xid(u32),
    /// A restore point, of which nothing is known before the replay.
    Name,
}

/// How to recover the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    pub timeline: Timeline,
    /// A later restore, of which the archive does not show yet when it took effect. If the WAL of `timeline` ends before the target, the
    /// target may lie after that restore.
    pub undated_restore: Option<Timeline>,
}

/// Why a backup does not lead to the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The backup has ended after the target.
    TooLate,
    /// The target lies on this timeline, whose history has left that of the backup before the backup ended.
    OtherHistory {
        timeline: Timeline,
        /// Where it has left the backup's timeline, if it includes that timeline at all.
        fork: Option<Lsn>,
    },
    /// The archive does not have the timeline that the operator has named.
    UnknownTimeline(Timeline),
    /// The target can mean another point on each of these timelines than on the newest.
    Ambiguous { newest: Timeline, others: Vec<Timeline> },
}

/// The time of the first commit or promotion that the archive has from a position on, in the files of that position's timeline.
pub trait FirstTime<Time>: Fn(Position) -> Result<Option<Time>> {}

impl<Time, F: Fn(Position) -> Result<Option<Time>>> FirstTime<Time> for F {}

/// `branches` are the archive's timelines after that of the backup, in ascending order. `named` is the operator's choice. The outer
/// error is a failure of `first_time`.
pub fn plan<Time: Ord>(
    backup: &Backup<Time>,
    branches: &[Branch],
    goal: &Goal<Time>,
    named: Option<Timeline>,
    first_time: &impl FirstTime<Time>,
) -> Result<Result<Plan, Refusal>> {
    if ends_after(backup, goal) {
        return Ok(Err(Refusal::TooLate));
    }
    let own = backup.end.timeline;
    let timeline = match (named, goal) {
        (Some(named), _) => named,
        (None, Goal::Time { time, .. }) => timeline_at(time, backup.end, branches, first_time)?,
        (None, _) => branches.last().map_or(own, Branch::number),
    };
    if timeline != own {
        let Some(branch) = branches.iter().find(|branch| branch.number() == timeline) else {
            return Ok(Err(Refusal::UnknownTimeline(timeline)));
        };
        if !branch.contains(backup.end) {
            return Ok(Err(Refusal::OtherHistory { timeline, fork: branch.leaves(own).map(|end| end.lsn) }));
        }
    }
    let mut plan = Plan { timeline, undated_restore: None };
    if named.is_some() {
        return Ok(Ok(plan));
    }
    let others = match goal {
        Goal::End => Vec::new(),
        Goal::Time { .. } => {
            plan.undated_restore = undated_restore(timeline, branches, first_time)?;
            Vec::new()
        }
        Goal::Lsn(lsn) => abandoned(own, branches, *lsn, first_time)?,
        Goal::Xid(_) | Goal::Name => abandoned(own, branches, Lsn(u64::MAX), first_time)?,
    };
    if !others.is_empty() {
        return Ok(Err(Refusal::Ambiguous { newest: timeline, others }));
    }
    Ok(Ok(plan))
}

fn ends_after<Time: Ord>(backup: &Backup<Time>, goal: &Goal<Time>) -> bool {
    let Some(contents) = &backup.contents else { return false };
    match goal {
        Goal::End | Goal::Name => false,
        Goal::Time { time, is_exclusive } => {
            contents.last_end.as_ref().is_some_and(|last| last > time || *is_exclusive && last == time)
        }
        Goal::Lsn(lsn) => *lsn < backup.end.lsn,
        // Transaction IDs wrap around (`TransactionIdPrecedes` in transam.c).
        Goal::Xid(xid) => {
            contents.oldest_running.is_some_and(|oldest| xid.wrapping_sub(oldest).cast_signed() < 0)
        }
    }
}

/// The timeline that has the state of this time.
///
/// That state belongs to the newest timeline that had begun by then. A later timeline is preferred if it has the same commits, because
/// only its first file may have the end of its parent.
fn timeline_at<Time: Ord>(
    time: &Time,
    backup_end: Position,
    branches: &[Branch],
    first_time: &impl FirstTime<Time>,
) -> Result<Timeline> {
    let has_passed = |position| anyhow::Ok(first_time(position)?.is_some_and(|first| first <= *time));
    let mut current = backup_end.timeline;
    for branch in branches.iter().rev() {
        if !branch.is_restored && has_passed(branch.start)? {
            current = branch.number();
            break;
        }
    }
    for branch in branches.iter().rev().filter(|branch| branch.contains(backup_end)) {
        if let Some(fork) = branch.leaves(current)
            && !has_passed(fork)?
        {
            return Ok(branch.number());
        }
    }
    Ok(current)
}

/// See [`Plan::undated_restore`].
fn undated_restore<Time>(
    chosen: Timeline,
    branches: &[Branch],
    first_time: &impl FirstTime<Time>,
) -> Result<Option<Timeline>> {
    for branch in branches.iter().rev().take_while(|branch| branch.number() > chosen) {
        if branch.is_restored {
            return Ok(Some(branch.number()));
        }
        // The target precedes this timeline, and therefore the end of the timeline that is chosen.
        if first_time(branch.start)?.is_some() {
            break;
        }
    }
    Ok(None)
}

/// The timelines with commits that the newest timeline lacks, as far as their branches begin before `end`. The same LSN, transaction ID
/// or name can mean another point on each of them.
fn abandoned<Time>(
    own: Timeline,
    branches: &[Branch],
    end: Lsn,
    first_time: &impl FirstTime<Time>,
) -> Result<Vec<Timeline>> {
    let Some((newest, others)) = branches.split_last() else { return Ok(Vec::new()) };
    let ends = others.iter().map(|other| newest.leaves(other.number()).unwrap_or(other.start));
    let mut found = Vec::new();
    for branch in newest.leaves(own).into_iter().chain(ends) {
        if branch.lsn <= end && first_time(branch)?.is_some() {
            found.push(branch.timeline);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
