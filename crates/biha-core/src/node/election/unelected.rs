//! A server that was promoted without an election has WAL that is not the cluster's. The node never stands for election. But its vote may
//! be needed for the leader against which it will be rewound, and it may have the only copy of acknowledged commits. So it votes by the
//! position at which it left the WAL of elected leaders, and a candidate with less fetches the WAL up to there.

use crate::wal::history::HistoryEntry;
use crate::{NodeId, Position};

use crate::node::{Node, Wal};

impl Node {
    /// Does the WAL end on a timeline that was opened without an election? Such WAL must not win against that
    /// of an elected leader.
    pub(in crate::node) fn is_on_unelected_timeline(&self, position: Position) -> bool {
        let alone = self.config.voters().eq([self.hard.node]);
        !alone
            && self.hard.timelines.get(&position.timeline).is_some_and(|e| !e.is_elected(position.timeline))
    }

    /// Where a promotion without an election left the WAL of elected leaders. `history` ends with the timeline of this node's WAL.
    ///
    /// A promotion first replays all WAL of its timeline, but may ignore a newer timeline that was received and acknowledged. The result
    /// is `None` if this node has followed a leader of such a timeline.
    pub(in crate::node) fn find_elected_end(&self, history: &[HistoryEntry]) -> Option<Position> {
        let at = |entry: &HistoryEntry| Position { timeline: entry.timeline, lsn: entry.fork };
        let parent = history.iter().rposition(|entry| !self.is_on_unelected_timeline(at(entry)))?;
        let end = Position { lsn: history.get(parent + 1)?.fork, ..at(&history[parent]) };
        let mut newer = self.hard.timelines.range(end.timeline + 1..);
        (!newer.any(|(timeline, entry)| entry.is_elected(*timeline))).then_some(end)
    }

    /// The position that this node compares with that of `candidate`; `None` if it is not known, or the node may not vote.
    pub(in crate::node) fn voting_position(&self, candidate: NodeId) -> Option<Position> {
        let position = self.position()?;
        if !self.is_on_unelected_timeline(position) {
            return Some(position);
        }
        let may_vote = candidate != self.hard.node && matches!(self.wal, Wal::Stopped { .. });
        self.elected_end.filter(|_| may_vote)
    }

    /// Has this other member answered that it was promoted without an election?
    pub(in crate::node) fn is_promoted(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.is_promoted)
    }
}
