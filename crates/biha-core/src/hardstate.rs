//! What a node must remember after a crash. It is written to disk before any message that depends on it is
//! sent.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::wal::history::HistoryEntry;
use crate::{
    ClusterId, Diagnostic, Incarnation, KnownWal, Lsn, Millis, NodeId, Position, Term, Timeline, failure,
};

/// The term of a timeline that was opened without an election.
const NOT_ELECTED: Term = Term(0);

/// Who opened a timeline, and where it branched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TimelineEntry {
    /// Term of the leader that opened it; 0 if the server was promoted without an election.
    pub term: Term,
    /// The node that opened it.
    pub leader: NodeId,
    /// The position where it left its parent timeline.
    pub fork: Lsn,
}

impl TimelineEntry {
    /// Was this node elected to open the timeline of this number?
    pub fn is_elected(&self, timeline: Timeline) -> bool {
        self.term == Term(timeline)
    }
}

/// A promotion that was begun: the new timeline, and the numbers before it that get placeholder history
/// files. If the next start finds that the promotion did not happen, it removes the placeholders before
/// recovery begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PromotionIntent {
    /// The timeline to be opened; its number is the leader's term.
    pub timeline: Timeline,
    /// First timeline number that gets a placeholder (none if equal to `timeline`).
    pub first_placeholder: Timeline,
}

/// Why a node is in NODE_ERROR.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeError {
    /// What kind of error.
    pub kind: NodeErrorKind,
    /// What happened, in words for the operator.
    pub text: String,
    /// The node's position when the error was found, if known.
    pub position: Option<Position>,
    /// The leader at that time.
    pub leader: Option<NodeId>,
}

/// The kinds of [`NodeError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NodeErrorKind {
    /// The node's WAL has diverged from the leader's, and `biha.autorewind` is off.
    Diverged,
    /// pg_rewind failed.
    RewindFailed,
    /// The leader no longer has the WAL that this node needs.
    WalRemoved,
    /// The WAL of this node ends before a position that it had flushed.
    WalShorter,
    /// Two nodes have written different WAL on timelines of the same number.
    TimelineConflict,
    /// The node was removed from the cluster, and stays out until an operator adds it again.
    Removed,
    /// Other nodes remember a later incarnation of this node, or a vote that it does not remember: its data
    /// directory is an old copy, or runs twice.
    MemoryOlder,
    /// A new copy of the leader's data could not be made (`biha.autoreclone`).
    RecloneFailed,
    /// The node was evicted with its site by a forced quorum, and rejoins automatically. Users see it as [`NodeErrorKind::Removed`].
    Evicted,
    /// The comparison after a repair has found that this node's data differs. Its WAL is valid, so the node keeps its vote.
    VerificationFailed,
    /// The comparison after a repair has found a difference, and this node may have the only intact copy. The node stops replaying, so
    /// that the leader's pages do not replace its own, and waits for an operator. It keeps its vote.
    VerificationUndecided,
}

impl NodeErrorKind {
    /// The name that `biha.error_details()` shows.
    pub fn name(self) -> &'static str {
        match self {
            NodeErrorKind::Diverged => "WAL_DIVERGED",
            NodeErrorKind::RewindFailed => "REWIND_FAILED",
            NodeErrorKind::WalRemoved => "WAL_REMOVED",
            NodeErrorKind::WalShorter => "WAL_SHORTER",
            NodeErrorKind::TimelineConflict => "TIMELINE_CONFLICT",
            NodeErrorKind::Removed | NodeErrorKind::Evicted => "NODE_REMOVED",
            NodeErrorKind::MemoryOlder => "MEMORY_OLDER",
            NodeErrorKind::RecloneFailed => "RECLONE_FAILED",
            NodeErrorKind::VerificationFailed => "VERIFICATION_FAILED",
            NodeErrorKind::VerificationUndecided => "VERIFICATION_UNDECIDED",
        }
    }

    /// What an operator can do about it.
    pub fn remedy(self) -> &'static str {
        match self {
            NodeErrorKind::Diverged => {
                "Set biha.autorewind to on and call biha.reset_node_error() to rewind this node. WAL that only this node has is \
                 then saved (biha.keep_lost_wal), and biha.lost_transactions() lists it."
            }
            NodeErrorKind::RewindFailed => {
                "The file pg_biha/rewind.log has the reason. Fix the cause and call biha.reset_node_error(), or re-clone this \
                 node with biha.reclone() or biha.autoreclone = on. Alternatively, run \"bihactl remove\" on another node, \
                 empty this data directory, and run \"bihactl add\"."
            }
            NodeErrorKind::WalShorter => {
                "Re-clone this node with biha.reclone() or biha.autoreclone = on. If a re-clone has failed, see the file \
                 pg_biha/reclone.log. Alternatively, run \"bihactl remove\" on another node, empty this data directory, and run \
                 \"bihactl add\"."
            }
            NodeErrorKind::WalRemoved => {
                "Re-clone this node with biha.reclone() or biha.autoreclone = on. Alternatively, run \"bihactl remove\" on \
                 another node, empty this data directory, and run \"bihactl add\"."
            }
            NodeErrorKind::RecloneFailed => {
                "The file pg_biha/reclone.log has the details. Fix the cause and call biha.reclone(); with biha.autoreclone the \
                 re-clone is retried under the next leader. Alternatively, run \"bihactl remove\" on another node, empty this \
                 data directory, and run \"bihactl add\"."
            }
            NodeErrorKind::VerificationFailed => {
                "Do not rely on this node's data. Re-clone this node with biha.reclone() or biha.autoreclone = on, and keep the \
                 file that the message names for a bug report. If a re-clone has failed, see the file pg_biha/reclone.log."
            }
            NodeErrorKind::VerificationUndecided => {
                "Do not delete this node's data. Compare the relations that pg_biha/evidence/findings.json names on this node and on \
                 the leader, as a superuser. If the leader is intact, call biha.reclone() on this node. If this node is intact, dump \
                 those relations here, call biha.reset_node_error() here, switch over to this node, and re-clone the former leader."
            }
            NodeErrorKind::TimelineConflict => {
                "Save the data that only this node has: it is readable now, but may not all be preserved later. Then re-clone \
                 this node with biha.reclone(). If a re-clone has failed, see the file pg_biha/reclone.log."
            }
            NodeErrorKind::MemoryOlder => {
                "If this data directory is to be the member, stop any other server that runs with a copy of it, and run \
                 \"bihactl rejoin\" here. To use it as a separate cluster, stop this server and run \"bihactl clone\"."
            }
            NodeErrorKind::Removed | NodeErrorKind::Evicted => {
                "To add this node back with its data, run \"bihactl rejoin\" on its host. Otherwise stop the node, or remove \
                 biha from it with \"bihactl remove --pgdata\"."
            }
        }
    }

    /// Is the error that this node is not a member?
    pub fn is_removal(self) -> bool {
        matches!(self, NodeErrorKind::Removed | NodeErrorKind::Evicted)
    }

    /// Is the error that the nodes' data files differ? The node's WAL is valid, so it still votes, and supplies that WAL to a candidate.
    pub fn is_difference(self) -> bool {
        matches!(self, NodeErrorKind::VerificationFailed | NodeErrorKind::VerificationUndecided)
    }

    /// Has this node lost data on which other nodes rely, or does it have WAL that could be taken for another
    /// node's? Such an error cannot be reset.
    pub fn is_permanent(self) -> bool {
        self.severity() > 0
    }

    /// An error must not be replaced by one of lower severity. That one could be reset, or be solved by a repair
    /// that does not solve this one.
    fn severity(self) -> u8 {
        match self {
            NodeErrorKind::MemoryOlder => 3,
            NodeErrorKind::TimelineConflict => 2,
            NodeErrorKind::WalShorter => 1,
            _ => 0,
        }
    }

    /// May this node be re-cloned automatically (`biha.autoreclone`)? Only if that brings it back and no
    /// WAL is lost that an operator may still want.
    pub fn allows_automatic_reclone(self) -> bool {
        use NodeErrorKind::*;
        matches!(self, RewindFailed | WalRemoved | WalShorter | RecloneFailed | VerificationFailed)
    }

    /// Has this repair solved the error?
    pub fn is_solved_by(self, repaired: Repaired) -> bool {
        self.allows_automatic_reclone()
            || self == NodeErrorKind::Diverged
            || matches!(self, NodeErrorKind::TimelineConflict | NodeErrorKind::VerificationUndecided)
                && repaired == Repaired::Recloned
    }
}

/// How the data directory was repaired before the server was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repaired {
    /// It was rewound.
    Rewound,
    /// It was replaced by a new copy of the leader's. That may also happen when a rewind was ordered.
    Recloned,
}

/// Why a rewind or re-clone failed before it changed anything.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairFailure {
    /// The reason, in words for the operator.
    pub text: String,
    /// The reason may be transient, as when the source was not reachable or the program was killed. It is
    /// worth another attempt.
    pub transient: bool,
}

/// The state of a rewind or re-clone of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum RewindState {
    /// None is needed.
    #[default]
    None,
    /// A rewind was ordered in this term, and the server has not been started since. Until then this node
    /// neither votes nor stands for election.
    Requested(Term),
    /// A rewind was ordered in this term and is done. If the WAL has diverged again in the same term,
    /// although nobody has promoted the server since, that is an error: another rewind would not help either.
    Done(Term),
    /// A re-clone was ordered; otherwise as [`RewindState::Requested`].
    Recloning,
    /// A re-clone was tried in this term, and has succeeded unless there is an error; otherwise as
    /// [`RewindState::Done`].
    Recloned(Term),
    /// A rewind or re-clone was prevented in this term by something that may pass. It is tried again under
    /// the next leader, or after a pause under the same one.
    PutOff(Term),
}

/// What a node has said about its own memory. A node that later knows less than this has lost a part of its
/// memory: its data directory is an old copy, or one of two copies that both run. It must take no part any
/// more (Ongaro 2014, §3.8: a server that loses its stored state).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct PeerMemory {
    /// The incarnation that said it.
    pub incarnation: Incarnation,
    /// A random number for each incarnation. It tells two incarnations apart that have the same number
    /// because they come from two copies.
    pub tag: u32,
    /// The node's term.
    pub term: Term,
    /// The node's vote in that term.
    pub voted_for: Option<NodeId>,
}

impl PeerMemory {
    /// Can a node with this memory have said `before` at an earlier time?
    pub fn remembers(&self, before: &PeerMemory) -> bool {
        let knows = self.term > before.term
            || self.term == before.term && (before.voted_for.is_none() || self.voted_for == before.voted_for);
        match self.incarnation.cmp(&before.incarnation) {
            Ordering::Less => false,
            Ordering::Equal => self.tag == before.tag,
            Ordering::Greater => knows || self.incarnation.created_at() > before.incarnation.created_at(),
        }
    }

    /// Combines two statements of one incarnation, whose order is not known.
    fn merged_with(self, other: PeerMemory) -> PeerMemory {
        match other.term.cmp(&self.term) {
            Ordering::Greater => other,
            Ordering::Equal => PeerMemory { voted_for: self.voted_for.or(other.voted_for), ..self },
            Ordering::Less => self,
        }
    }

    /// Takes over a later statement, which [`remembers`](PeerMemory::remembers) this one.
    pub fn updated_by(self, later: PeerMemory) -> PeerMemory {
        if later.incarnation == self.incarnation { self.merged_with(later) } else { later }
    }
}

/// The durable state of a node, stored in `pg_biha/biha.state`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HardState {
    /// The cluster this memory belongs to.
    pub cluster: ClusterId,
    /// PostgreSQL's system identifier of the data directory this memory belongs to.
    pub system_identifier: u64,
    /// The node this memory belongs to.
    pub node: NodeId,
    /// Raised at each start of the controller.
    pub incarnation: Incarnation,
    /// Newest term this node has taken part in.
    pub term: Term,
    /// The candidate that got this node's vote in `term`.
    pub voted_for: Option<NodeId>,
    /// The longest promise to a leader that may still bind this node, in ms. After a restart it neither votes nor
    /// stands for that long.
    pub longest_promise: Millis,
    /// Who opened which timeline.
    pub timelines: BTreeMap<Timeline, TimelineEntry>,
    /// A position up to which this node has flushed its WAL. The WAL must never end before it.
    pub lower_bound: Option<Position>,
    /// The error because of which the node is in NODE_ERROR.
    pub error: Option<NodeError>,
    /// The state of a rewind or re-clone.
    pub rewind: RewindState,
    /// A promotion that was begun and is not known to be done.
    pub promotion: Option<PromotionIntent>,
    /// What the other members have said about their memories.
    pub peer_memories: BTreeMap<NodeId, PeerMemory>,
    /// What this incarnation knew about the leader's WAL when it was shut down cleanly. It is stored in a file of its own,
    /// `pg_biha/biha.stop`, so that earlier releases can still read the state.
    #[serde(skip)]
    pub at_stop: Option<KnownWal>,
}

impl HardState {
    /// The state of a new node.
    pub fn new(cluster: ClusterId, system_identifier: u64, node: NodeId) -> Self {
        HardState {
            cluster,
            system_identifier,
            node,
            incarnation: Incarnation(0),
            term: Term(0),
            voted_for: None,
            longest_promise: 0,
            timelines: BTreeMap::new(),
            lower_bound: None,
            error: None,
            rewind: RewindState::None,
            promotion: None,
            peer_memories: BTreeMap::new(),
            at_stop: None,
        }
    }

    /// Records an error. Returns false if it was known already, or if a more severe one stays in its place.
    pub fn record_error(&mut self, error: NodeError) -> bool {
        let (kind, rank) = (error.kind, error.kind.severity());
        // The first removal decides whether the node rejoins automatically.
        let is_same = |known: NodeErrorKind| known == kind || known.is_removal() && kind.is_removal();
        let would_destroy = |known| {
            known == NodeErrorKind::VerificationUndecided && rank == 0 && kind.allows_automatic_reclone()
        };
        let hidden = |known: &NodeError| {
            is_same(known.kind) || known.kind.severity() > rank || would_destroy(known.kind)
        };
        if self.error.as_ref().is_some_and(hidden) {
            return false;
        }
        self.error = Some(error);
        true
    }

    /// The leaders that were elected to open the timelines of this history, as far as this node knows them.
    pub fn timeline_leaders(&self, history: &[HistoryEntry]) -> Vec<(Timeline, NodeId)> {
        let opener = |at: &HistoryEntry| {
            let entry = self.timelines.get(&at.timeline)?;
            entry.is_elected(at.timeline).then_some((at.timeline, entry.leader))
        };
        history.iter().filter_map(opener).collect()
    }

    /// Records that the server of this node was out of recovery on a timeline which this node was not elected
    /// to open. If a leader is elected under the same number later, its WAL must not be taken for the WAL of
    /// this node. Returns true if that was not known yet, and an error text if another node was elected to
    /// open this timeline.
    pub fn record_unelected_promotion(&mut self, position: Position) -> Result<bool, Diagnostic> {
        let Position { timeline, lsn } = position;
        let before = self.timelines.get(&timeline).map(|entry| entry.leader);
        if before == Some(self.node) {
            return Ok(false);
        }
        let entry = TimelineEntry { term: NOT_ELECTED, leader: self.node, fork: lsn };
        self.timelines.insert(timeline, entry);
        // The WAL diverges again, which does not mean that the last rewind or re-clone had failed.
        let tried = matches!(self.rewind, RewindState::Done(_) | RewindState::Recloned(_));
        if tried && self.error.is_none() {
            self.rewind = RewindState::None;
        }
        match before {
            None => Ok(true),
            Some(leader) => Err(failure!(
                "the server ran as a primary without an election, on timeline {timeline}, which is node {leader}'s"
            )),
        }
    }

    /// To be called before the server is started, with the position at which it stopped as a primary. Records
    /// an unelected promotion, and returns a message if the state has changed.
    pub fn record_unelected_promotion_at_start(&mut self, position: Position) -> Option<String> {
        if self.term == Term(0) {
            // A server that has not joined the cluster yet was out of recovery before, and need not have been
            // elected.
            return None;
        }
        match self.record_unelected_promotion(position) {
            Ok(false) => None,
            Ok(true) => Some(format!(
                "the server ran as a primary without an election, on timeline {}",
                position.timeline
            )),
            Err(text) => {
                let (kind, position) = (NodeErrorKind::TimelineConflict, Some(position));
                self.record_error(NodeError { kind, text: text.to_string(), position, leader: None });
                Some(text.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Position = Position { timeline: 4, lsn: Lsn(0x100) };

    fn memory() -> HardState {
        HardState::new(ClusterId(1), 1, NodeId(2))
    }

    #[test]
    fn a_timeline_that_nobody_elected_is_noted_once() {
        let mut hard = HardState { rewind: RewindState::Done(Term(3)), ..memory() };
        assert_eq!(hard.record_unelected_promotion(HERE), Ok(true));
        let entry = TimelineEntry { term: Term(0), leader: NodeId(2), fork: Lsn(0x100) };
        assert_eq!(hard.timelines.get(&4), Some(&entry));
        assert_eq!(hard.rewind, RewindState::None);
        assert_eq!(hard.record_unelected_promotion(HERE), Ok(false));
    }

    #[test]
    fn what_cannot_be_reset_is_not_hidden_by_what_can() {
        use NodeErrorKind::*;
        let mut hard = memory();
        let mut fail =
            |kind| hard.record_error(NodeError { kind, text: String::new(), position: None, leader: None });
        assert_eq!([WalRemoved, WalRemoved, WalShorter, Removed].map(&mut fail), [true, false, true, false]);
        assert_eq!([RecloneFailed, TimelineConflict, WalShorter].map(&mut fail), [false, true, false]);
        assert_eq!([MemoryOlder, Removed, TimelineConflict].map(&mut fail), [true, false, false]);
        assert_eq!(hard.error.map(|error| error.kind), Some(MemoryOlder));
    }

    #[test]
    fn a_server_that_is_no_member_yet_may_have_been_in_production() {
        let mut hard = memory();
        assert_eq!(hard.record_unelected_promotion_at_start(HERE), None);
        assert!(hard.timelines.is_empty());
        hard.term = Term(3);
        assert!(
            hard.record_unelected_promotion_at_start(HERE)
                .is_some_and(|text| text.ends_with("on timeline 4"))
        );
        assert_eq!((hard.record_unelected_promotion_at_start(HERE), hard.error), (None, None));
    }

    #[test]
    fn an_elected_leader_has_nothing_to_own_up_to() {
        let mut hard = memory();
        let entry = TimelineEntry { term: Term(4), leader: NodeId(2), fork: Lsn(0x80) };
        hard.timelines.insert(4, entry);
        assert_eq!(hard.record_unelected_promotion(HERE), Ok(false));
        assert_eq!(hard.timelines.get(&4), Some(&entry));
    }

    #[test]
    fn another_leaders_timeline_is_an_error_and_not_elected_here() {
        let mut hard = memory();
        hard.timelines.insert(4, TimelineEntry { term: Term(4), leader: NodeId(1), fork: Lsn(0x80) });
        assert!(
            hard.record_unelected_promotion(HERE)
                .is_err_and(|error| error.message.ends_with("on timeline 4, which is node 1's"))
        );
        assert_eq!(hard.timelines.get(&4).map(|entry| entry.term), Some(Term(0)));
    }
}
