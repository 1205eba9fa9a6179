//! Detects that a disk has lost WAL which its node had acknowledged. Raft assumes that this cannot happen, so a quorum with such a node
//! would silently elect a leader that lacks acknowledged commits.
//!
//! - Each node remembers how far it has flushed, and warns if its WAL is shorter at the next start.
//! - The leader's heartbeats say how far the synchronous standbys have flushed. If a quorum votes for a candidate with less WAL, the
//!   election waits for the nodes that may have another copy (`election/wal_wait.rs`).

use std::num::NonZeroU64;

use crate::{EventKind, Heartbeat, Lsn, Output, Position, ReplicatedWal, Term, WalMarks};

use super::{Node, Role, Wal};

/// What a node needs to detect a loss of WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WalWatch {
    /// The size of a WAL page in bytes. Without it no position is known to be the end of a record.
    page_size: Option<NonZeroU64>,
    marks: WalMarks,
}

impl WalWatch {
    /// PostgreSQL flushes and sends WAL up to the end of either a record or a page (walsender.c, `XLogSendPhysical`). After a crash the
    /// WAL ends before an incomplete record, which is no loss, so the end of a page proves nothing.
    fn is_record_end(&self, lsn: Lsn) -> bool {
        self.page_size.is_some_and(|size| !lsn.0.is_multiple_of(size.get()))
    }
}

impl Node {
    /// Enables the detection, before the first step. `marks` are the last [`Node::wal_marks`] of the previous incarnation, and
    /// `was_repaired` says that a rewind or re-clone has run since.
    pub fn watch_wal(&mut self, page_size: u64, marks: WalMarks, was_repaired: bool) {
        // WAL of an earlier term may have been cut on purpose. If this node has voted since, `HardState::lower_bound` protects that WAL.
        let flushed = marks.flushed.filter(|end| !was_repaired && Term(end.timeline) == self.hard.term);
        self.wal_watch =
            WalWatch { page_size: NonZeroU64::new(page_size), marks: WalMarks { flushed, ..marks } };
    }

    /// What the next incarnation should be told. No output waits until it is stored.
    pub fn wal_marks(&self) -> WalMarks {
        self.wal_watch.marks
    }

    /// Called with each new state of the server.
    pub(super) fn advance_wal_marks(&mut self) {
        let timeline = self.hard.term.0;
        let (flushed, replicated) = match (&self.role, self.wal) {
            (Role::Leader(leader), _) if leader.is_open() => {
                let own = |lsn| {
                    leader
                        .history
                        .last()
                        .is_some_and(|own| lsn > own.fork)
                        .then_some(Position { timeline, lsn })
                };
                // During a change, the standbys that count may not be those on which the next election relies.
                let is_in_every_quorum = !self.is_changing() && self.config.quorums_limit_loss();
                (own(self.server.flushed), own(self.server.sync_flushed).filter(|_| is_in_every_quorum))
            }
            (_, Wal::Receiving { .. }) if !self.server.in_production => (self.server.position_hint, None),
            _ => return,
        };
        let [flushed, replicated] = [flushed, replicated]
            .map(|end| end.filter(|end| end.timeline == timeline && self.wal_watch.is_record_end(end.lsn)));
        self.wal_watch.marks.flushed = self.wal_watch.marks.flushed.max(flushed).max(replicated);
        self.note_replicated(replicated.map(|end| ReplicatedWal { end, is_missing: false }));
    }

    /// Compares the first position after a start with what this node had flushed.
    pub(super) fn report_lost_wal(&mut self, position: Position) {
        if let Some(flushed) = self.wal_watch.marks.flushed.take_if(|flushed| position < *flushed) {
            let text = format!(
                "this node has lost WAL that it had acknowledged: its valid WAL ends at {position} instead of {flushed}"
            );
            self.record_event(EventKind::Repair, &text, Vec::new());
            self.outputs.push(Output::WalLost { end: position, text });
        }
    }

    /// Takes over what another node knows, if that is newer.
    pub(super) fn note_replicated(&mut self, reported: Option<ReplicatedWal>) {
        self.wal_watch.marks.replicated = self.wal_watch.marks.replicated.max(reported);
    }

    /// A leader that has opened its timeline has decided what remains of earlier terms.
    pub(super) fn forget_replicated_of_other_terms(&mut self) {
        self.wal_watch.marks.replicated.take_if(|wal| Term(wal.end.timeline) != self.hard.term);
    }

    /// Takes over what the leader of this term reports.
    pub(super) fn note_replicated_by_leader(&mut self, heartbeat: &Heartbeat) {
        if !heartbeat.history.is_empty() {
            self.forget_replicated_of_other_terms();
        }
        self.note_replicated(heartbeat.replicated);
    }

    /// A quorum has voted for this node. Only votes prove that replicated WAL is missing, because the positions of a pre-vote are not exact.
    pub(super) fn check_replicated_wal(&mut self) {
        let own = self.position();
        if let Some(wal) = &mut self.wal_watch.marks.replicated {
            // A forced quorum need not include any of the standbys.
            wal.is_missing |= own < Some(wal.end) && !self.config.version.is_forced();
        }
    }

    /// The end of replicated WAL that both this node and a whole quorum lack.
    pub(super) fn missing_replicated_end(&self) -> Option<Position> {
        let wal = self.wal_watch.marks.replicated?;
        (wal.is_missing && self.position() < Some(wal.end)).then_some(wal.end)
    }
}
