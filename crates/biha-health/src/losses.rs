//! The record of lost commits, which is a part of the [incidents](crate::incidents). An acknowledgment is never undone.

use std::collections::BTreeMap;
use std::ops::Range;

use biha_core::{Merge, NodeId, Position, Term, Timeline, WallTime};
use biha_io::record::{Class, Record};
use biha_pgdata::paths;
use serde::{Deserialize, Serialize};

use crate::text::{counted, utc};
use crate::{Code, Problem, Severity};

/// How many failovers and how many losses are remembered. The record must fit into one message.
const MAX_ENTRIES: usize = 64;

/// The losses that repairs have found while no controller ran. The next controller adds them to the [`Ledger`].
pub const NEW_LOSSES: Record<Vec<Loss>> = Record::json(paths::NEW_LOSSES, Class::Evidence);

/// What a leader has stated about its term. Later statements are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LeaderTerm {
    pub term: Term,
    revision: u32,
    pub leader: NodeId,
    /// How often the quorum had been forced.
    epoch: u32,
    /// Every commit waited for the standbys before it was acknowledged.
    is_synchronous: bool,
    /// The leader has shut down cleanly, so the election has waited for its WAL.
    is_stopped: bool,
}

/// The unplanned end of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Failover {
    former_leader: NodeId,
    at: WallTime,
    /// The next leader has every acknowledged commit.
    is_lossless: bool,
    /// The former leader has returned, or an operator has acknowledged that the loss is unknown.
    is_closed: bool,
}

/// Commits in WAL that a rewind or a re-clone has discarded. Of two reports about the same WAL, the greater is more complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Loss {
    /// The timeline on which the WAL ended.
    pub timeline: Timeline,
    pub fork: Position,
    pub commits: u64,
    pub is_acknowledged: bool,
    /// All of the WAL could be read.
    pub is_complete: bool,
    /// The node has saved the WAL.
    pub is_saved: bool,
    pub node: NodeId,
    /// The times of the first and the last commit.
    pub period: Option<(WallTime, WallTime)>,
    pub found_at: WallTime,
}

/// How a leader came to follow its predecessor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Succession {
    Switchover,
    Failover,
    /// The election did without WAL that is known to exist.
    WithoutWal,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    tenure: Option<LeaderTerm>,
    /// By the timeline of the term that has ended.
    failovers: BTreeMap<Timeline, Failover>,
    /// Sorted, with one entry for each timeline and fork.
    losses: Vec<Loss>,
}

impl Merge for Ledger {
    fn merge(&mut self, other: &Ledger) {
        self.tenure = self.tenure.max(other.tenure);
        other.failovers.iter().for_each(|(timeline, failover)| self.add_failover(*timeline, *failover));
        self.add_losses(&other.losses);
    }
}

impl Ledger {
    fn add_failover(&mut self, timeline: Timeline, new: Failover) {
        let known = self.failovers.entry(timeline).or_insert(new);
        let (is_lossless, is_closed) =
            (known.is_lossless && new.is_lossless, known.is_closed || new.is_closed);
        *known = Failover { is_lossless, is_closed, ..new.min(*known) };
        if self.failovers.len() > MAX_ENTRIES {
            self.failovers.pop_first();
        }
    }

    pub fn add_losses(&mut self, losses: &[Loss]) {
        self.losses.extend(losses);
        self.losses.sort_by(|a, b| b.cmp(a));
        self.losses.dedup_by_key(|loss| (loss.timeline, loss.fork));
        self.losses.truncate(MAX_ENTRIES);
    }

    /// Whether these commits are recorded already.
    pub fn covers(&self, loss: &Loss) -> bool {
        self.losses.iter().any(|known| {
            (known.timeline, known.fork) == (loss.timeline, loss.fork) && known.commits >= loss.commits
        })
    }

    /// Records that a leader has begun to accept writes in `term`.
    pub fn note_succession(&mut self, term: Term, epoch: u32, succession: Succession, at: WallTime) {
        let Some(last) = self.tenure.filter(|last| last.term < term) else { return };
        let succession = if epoch > last.epoch { Succession::WithoutWal } else { succession };
        if succession == Succession::WithoutWal || succession == Succession::Failover && !last.is_stopped {
            let is_lossless = last.is_synchronous && succession == Succession::Failover;
            self.add_failover(
                last.term.0,
                Failover { former_leader: last.leader, at, is_lossless, is_closed: false },
            );
        }
    }

    /// Records the statement of a leader that accepts writes, and returns that statement.
    pub fn note_leadership(
        &mut self,
        leader: NodeId,
        term: Term,
        epoch: u32,
        is_synchronous: bool,
    ) -> LeaderTerm {
        let last = self.tenure.filter(|last| last.term == term);
        let revision =
            last.map_or(0, |last| last.revision + u32::from(last.is_synchronous != is_synchronous));
        let tenure = LeaderTerm { term, revision, leader, epoch, is_synchronous, is_stopped: false };
        self.tenure = self.tenure.max(Some(tenure));
        tenure
    }

    pub fn note_clean_stop(&mut self, node: NodeId, term: Term) {
        if let Some(tenure) =
            self.tenure.as_mut().filter(|tenure| (tenure.leader, tenure.term) == (node, term))
        {
            tenure.is_stopped = true;
        }
    }

    /// Adds a former leader's last statement, which the other nodes may never have received.
    pub fn note_last_statement(&mut self, own: LeaderTerm) {
        if let Some(failover) = self.failovers.get_mut(&own.term.0) {
            failover.is_lossless &= own.is_synchronous;
        }
    }

    /// Records that a node has continued past these timelines with one data directory, so that its lost commits have been counted.
    pub fn note_return(&mut self, node: NodeId, timelines: Range<Timeline>) {
        for (timeline, failover) in &mut self.failovers {
            failover.is_closed |= failover.former_leader == node && timelines.contains(timeline);
        }
    }

    /// Acknowledges the problems with these subjects.
    pub fn acknowledge(&mut self, subjects: &[String]) {
        for (timeline, failover) in &mut self.failovers {
            failover.is_closed |= subjects.contains(&term_subject(*timeline));
        }
        for loss in &mut self.losses {
            loss.is_acknowledged |= subjects.contains(&loss.subject());
        }
    }

    /// Whether no client can have received an acknowledgment for these commits.
    fn is_harmless(&self, loss: &Loss) -> bool {
        loss.fork.timeline == loss.timeline
            && self.failovers.get(&loss.timeline).is_some_and(|failover| failover.is_lossless)
    }

    /// A loss as a sentence.
    pub fn describe(&self, loss: &Loss) -> String {
        let commits = match (loss.is_complete, loss.commits) {
            (true, count) => counted(count, "commit"),
            (false, 0) => "an unknown number of commits".to_owned(),
            (false, count) => format!("at least {}", counted(count, "commit")),
        };
        let period = loss
            .period
            .map(|(first, last)| format!(", made from {} to {}", utc(first), utc(last)))
            .unwrap_or_default();
        let harm = if self.is_harmless(loss) {
            "; replication was synchronous, so none was acknowledged to a client"
        } else {
            ""
        };
        format!(
            "the cluster has lost {commits} that node {} had in term {}{period}{harm}",
            loss.node, loss.timeline
        )
    }

    pub fn problems(&self) -> Vec<Problem> {
        const ACKNOWLEDGE: &str = "bihactl acknowledge";
        let losses =
            self.losses.iter().filter(|loss| !loss.is_acknowledged && !self.is_harmless(loss)).map(|loss| {
                let rows = match loss.is_saved {
                    true => format!("\"bihactl lost\" on the machine of node {} shows the rows", loss.node),
                    false => {
                        "Their WAL could not be saved, so only the applications know the rows".to_owned()
                    }
                };
                let remedy = format!(
                    "{rows}; see docs/recover/after-a-failover.md. When you have dealt with the loss"
                );
                let problem = Problem::new(Code::LostCommits, Severity::Warning, self.describe(loss), remedy);
                Problem {
                    since: Some(loss.found_at),
                    ..problem.with_command(ACKNOWLEDGE).on(loss.node).about(loss.subject())
                }
            });
        let is_counted =
            |timeline, node| self.losses.iter().any(|loss| (loss.timeline, loss.node) == (timeline, node));
        let open = self.failovers.iter().filter(|(timeline, failover)| {
            !failover.is_closed && !failover.is_lossless && !is_counted(**timeline, failover.former_leader)
        });
        let unknown = open.map(|(timeline, Failover { former_leader: node, at, .. })| {
            let detail = format!("it is still unknown whether commits were lost with node {node}, the leader of term {timeline}");
            let remedy = format!("Bring node {node} back with its data, and biha counts the lost commits. If that data is gone");
            let problem = Problem::new(Code::LossUnknown, Severity::Warning, detail, remedy);
            Problem { since: Some(*at), ..problem.with_command(ACKNOWLEDGE).on(*node).about(term_subject(*timeline)) }
        });
        losses.chain(unknown).collect()
    }
}

impl Loss {
    /// The name of the directory with the saved WAL.
    fn subject(&self) -> String {
        format!("{:08X}-{:016X}", self.timeline, self.fork.lsn.0)
    }
}

fn term_subject(timeline: Timeline) -> String {
    format!("term {timeline}")
}

#[cfg(test)]
mod tests {
    use biha_core::Lsn;

    use super::*;

    fn loss(timeline: Timeline, commits: u64) -> Loss {
        let (fork, period) = (Position { timeline, lsn: Lsn(u64::MAX) }, Some((i64::MAX, i64::MAX)));
        Loss {
            timeline,
            fork,
            commits,
            is_acknowledged: false,
            is_complete: true,
            is_saved: true,
            node: NodeId(1),
            period,
            found_at: 9,
        }
    }

    fn after(is_synchronous: bool, succession: Succession) -> (Ledger, LeaderTerm) {
        let mut ledger = Ledger::default();
        let tenure = ledger.note_leadership(NodeId(1), Term(2), 0, is_synchronous);
        ledger.note_succession(Term(3), 0, succession, 7);
        (ledger, tenure)
    }

    fn codes(ledger: &Ledger) -> Vec<Code> {
        ledger.problems().iter().filter_map(Problem::known_code).collect()
    }

    #[test]
    fn the_loss_is_unknown_until_the_former_leader_follows() {
        let (mut ledger, _) = after(false, Succession::Failover);
        [1..2, 3..4].into_iter().for_each(|timelines| ledger.note_return(NodeId(1), timelines));
        assert_eq!(codes(&ledger), [Code::LossUnknown]);
        ledger.note_return(NodeId(1), 1..3);
        assert_eq!(codes(&ledger), []);
        assert_eq!(codes(&after(false, Succession::Switchover).0), []);
        assert_eq!(codes(&after(true, Succession::WithoutWal).0), [Code::LossUnknown]);
    }

    #[test]
    fn synchronous_commits_are_no_loss_unless_the_former_leader_knows_better() {
        let (mut ledger, own) = after(true, Succession::Failover);
        ledger.add_losses(&[loss(2, 5)]);
        assert_eq!(codes(&ledger), []);
        ledger.note_last_statement(LeaderTerm { is_synchronous: false, ..own });
        assert_eq!(codes(&ledger), [Code::LostCommits]);
    }

    #[test]
    fn an_acknowledgment_survives_an_old_copy_but_does_not_cover_more_commits() {
        let (mut old, _) = after(false, Succession::Failover);
        old.add_losses(&[loss(2, 5)]);
        let mut new = old.clone();
        new.acknowledge(&[loss(2, 5).subject()]);
        new.merge(&old);
        old.merge(&new);
        assert_eq!((codes(&new), &old), (vec![], &new));
        new.add_losses(&[loss(2, 6)]);
        assert_eq!(codes(&new), [Code::LostCommits]);
    }

    #[test]
    fn a_full_record_leaves_half_of_a_message() {
        let mut ledger = Ledger::default();
        for term in 1..500 {
            ledger.note_succession(Term(term), 0, Succession::Failover, i64::MAX);
            ledger.note_leadership(NodeId(1), Term(term), 0, false);
            ledger.add_losses(&[loss(term, u64::MAX)]);
        }
        assert!(serde_json::to_vec(&ledger).expect("JSON").len() < biha_core::wire::MAX_BODY / 2);
    }

    #[test]
    fn the_record_has_its_released_format() {
        let content = include_str!("../../../pg_test/golden/records/losses.json");
        assert_eq!(NEW_LOSSES.rewritten(content).unwrap(), content);
    }
}
