//! What a follower does so that a planned stop loses no commit: a switchover, a clean shutdown of the leader, or one of the whole cluster.
//!
//! A leader that is shut down reports the end of its WAL in a last heartbeat. Its followers keep receiving for as long as WAL arrives. Each
//! voter tells a candidate what it knows of that end, and remembers it over a restart of its own. `wal_wait.rs` has what the
//! candidate does with it.
//!
//! A leader whose replication slots would not survive on a follower names itself as its successor. The followers then give it time for a
//! restart.

use crate::command::CommandResult;
use crate::event::EventKind;
use crate::message::{Envelope, Heartbeat, Message, NodeState};
use crate::step::Output;
use crate::{KnownWal, LeaderFate, Member, Millis, NodeId, Position, Revision, Term};

use crate::node::{Node, Role, Wal, invalid};

/// A follower that is known to lack WAL keeps its stream open for so many election timeouts without progress. A congested link can stall
/// for several seconds, and a leader that was killed during its shutdown may be started again.
const STALL_TIMEOUTS: Millis = 5;
/// An operator's acceptance of a loss is valid for so many ms. It must not apply to a later, unrelated fault.
const ACCEPTANCE_VALIDITY: Millis = 60_000;
/// The followers wait for so many ms for a leader that has named itself as its successor. It may also have been stopped for good.
const RETURN_TIMEOUT: Millis = 15_000;
/// Members of an earlier revision would take that for a switchover, after which the leader is sure to return.
const RETURN_REVISION: Revision = 7;

/// What this node has observed of the last leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::node) struct ObservedLeader {
    /// While the leader is alive, the fate is [`LeaderFate::Failed`]: that is what its silence would mean.
    known: KnownWal,
    /// How many heartbeats in a row, up to two, have shown a shut commit gate. The leader reads the position for the first of them before it
    /// shuts the gate, so only the second has the final one.
    fenced_heartbeats: u8,
    /// Until then the leader counts as alive; 0 once it is known to be gone.
    alive_until: Millis,
    /// The leader has announced a switchover, so it restarts automatically.
    returns: bool,
    /// The leader has named itself as its successor.
    is_awaited: bool,
    /// WAL has arrived since the leader began to shut down.
    has_sent: bool,
    /// At the last heartbeat this node received its WAL from another standby.
    is_cascaded: bool,
    /// See [`Heartbeat::sealed_at`].
    pub sealed_at: Option<Position>,
}

impl ObservedLeader {
    /// What the last incarnation has left on disk.
    pub(in crate::node) fn restored(known: KnownWal) -> Self {
        ObservedLeader {
            known,
            fenced_heartbeats: 0,
            alive_until: 0,
            returns: false,
            is_awaited: false,
            has_sent: false,
            is_cascaded: false,
            sealed_at: None,
        }
    }

    /// The leader is gone. With `clean` it is being shut down.
    pub(in crate::node) fn note_end(&mut self, clean: bool) {
        self.alive_until = 0;
        self.known.fate = if clean { LeaderFate::Stopped } else { LeaderFate::Failed };
    }
}

impl Node {
    /// Records the end of the WAL that a heartbeat reports.
    pub(in crate::node) fn observe_leader(&mut self, leader: NodeId, term: Term, heartbeat: &Heartbeat) {
        let before = self.observed.filter(|seen| (seen.known.leader, seen.known.term) == (leader, term));
        if before.is_some_and(|seen| seen.known.seq >= heartbeat.seq) {
            return;
        }
        let known =
            KnownWal { leader, term, seq: heartbeat.seq, end: heartbeat.position, fate: LeaderFate::Failed };
        let (sealed_at, is_awaited) = (heartbeat.sealed_at, heartbeat.handover.target == Some(leader));
        // A last heartbeat that arrives after the good-bye does not bring the leader back.
        let is_gone = self.known_leader.as_ref().is_some_and(|known| known.death.is_some());
        if let Some(seen) = before.filter(|_| is_gone && heartbeat.promise == 0) {
            self.observed = Some(ObservedLeader {
                known: KnownWal { fate: seen.known.fate, ..known },
                sealed_at,
                is_awaited,
                ..seen
            });
            return;
        }
        let fenced_heartbeats = match heartbeat.state {
            NodeState::LeaderRo => before.map_or(0, |seen| seen.fenced_heartbeats.min(1)) + 1,
            _ => 0,
        };
        self.observed = Some(ObservedLeader {
            known,
            fenced_heartbeats,
            alive_until: self.now + self.election_timeout(),
            returns: heartbeat.handover.target.is_some() && !is_awaited,
            is_awaited,
            has_sent: false,
            is_cascaded: self.is_cascaded(),
            sealed_at,
        });
    }

    /// Where the leader of this term has sealed its WAL, if it has.
    pub(in crate::node) fn sealed_end(&self) -> Option<Position> {
        self.observed.filter(|seen| seen.known.term == self.hard.term)?.sealed_at
    }

    /// WAL has arrived. WAL from a cascading standby does not show that the leader sends any.
    pub(in crate::node) fn note_wal_arrival(&mut self) {
        let Some(seen) = self.observed.filter(|seen| seen.known.fate == LeaderFate::Stopped) else { return };
        self.observed = Some(ObservedLeader { has_sent: seen.has_sent || !seen.is_cascaded, ..seen });
    }

    /// What this node knows about the WAL of the last leader now.
    pub(in crate::node) fn known_wal(&self) -> Option<KnownWal> {
        let seen = self.observed?;
        let broke_off = seen.has_sent && !seen.returns && self.position() < seen.known.end;
        let fate = match seen.known.fate {
            LeaderFate::Stopped if self.draining_until().is_some() => LeaderFate::Sending,
            LeaderFate::Stopped if broke_off => LeaderFate::Failed,
            fate => fate,
        };
        Some(KnownWal { fate, ..seen.known })
    }

    /// While this node receives from a leader that is shutting down: when it gives up if no more WAL arrives. Until then it does not stand
    /// for election, and votes only for a candidate that has everything.
    pub(in crate::node) fn draining_until(&self) -> Option<Millis> {
        let known = self.known_leader.as_ref()?;
        let death = known.death.filter(|death| death.clean)?;
        let Wal::Receiving { leader, term, advanced_at, .. } = self.wal else { return None };
        let seen = self.observed?;
        let expects_more = self.position() < seen.known.end && (self.server.streaming || seen.has_sent);
        let timeouts = if expects_more && !self.config.quorums_are_lossless() { STALL_TIMEOUTS } else { 1 };
        let until = advanced_at.max(death.at) + timeouts * self.election_timeout();
        let from_leader = leader == known.id && term == self.hard.term;
        (from_leader && self.now < until && !self.accepts_loss()).then_some(until)
    }

    /// Whether this leader, which is shut down, names itself as its successor. It does if a consumer of its replication slots could continue
    /// on none of the followers that may succeed it.
    pub(in crate::node) fn asks_to_be_awaited(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        if self.is_sick() || leader.acks.keys().any(|id| self.revision_of(*id) < RETURN_REVISION) {
            return false;
        }
        let is_electable = |id| self.config.members.get(id).is_some_and(Member::is_electable);
        let mut successors = leader.acks.iter().filter(|(id, _)| is_electable(*id)).peekable();
        successors.peek().is_some()
            && (self.server.has_new_slot_list || successors.all(|(_, ack)| ack.lacks_slots))
    }

    /// Until when this node leaves the election to a stopped leader that has named itself as its successor.
    pub(in crate::node) fn awaits_return_until(&self) -> Option<Millis> {
        self.observed.filter(|seen| seen.is_awaited && seen.known.term == self.hard.term)?;
        let until = self.known_leader.as_ref()?.death?.at + RETURN_TIMEOUT;
        (self.now < until && !self.accepts_loss() && self.election_order.is_none()).then_some(until)
    }

    /// This node is being shut down cleanly. Stores what its next incarnation must know before an election without the last leader.
    pub(in crate::node) fn remember_leader_wal(&mut self) {
        let (Some(seen), Some(known)) = (self.observed, self.known_wal()) else { return };
        let fate = match known.fate {
            // A node that was stopped before the failure would otherwise wait for this leader.
            LeaderFate::Failed if self.now >= seen.alive_until => LeaderFate::Failed,
            LeaderFate::Failed if seen.fenced_heartbeats < 2 => LeaderFate::Unobserved,
            LeaderFate::Unobserved => LeaderFate::Unobserved,
            LeaderFate::Failed | LeaderFate::Stopped | LeaderFate::Sending => LeaderFate::Stopped,
        };
        self.persist_known_wal(KnownWal { fate, ..known });
    }

    /// An election that waits for a stopped leader must still wait after a crash of this node. Nothing is written during an ordinary
    /// change of leader, which is over within an election timeout.
    pub(in crate::node) fn remember_stopped_leader(&mut self) {
        let Some(known) = self.known_wal().filter(|_| self.heard_leader().is_none()) else { return };
        let is_lacking = match known.fate {
            LeaderFate::Stopped => self.position() < known.end || !self.stores_wal(),
            LeaderFate::Unobserved => true,
            LeaderFate::Failed | LeaderFate::Sending => false,
        };
        let death = self.known_leader.as_ref().and_then(|leader| leader.death);
        let has_waited = death.is_none_or(|death| self.now >= death.at + self.election_timeout());
        if is_lacking && has_waited && known.term >= self.config.version.term && !self.stopping {
            self.persist_known_wal(known);
        }
    }

    fn persist_known_wal(&mut self, known: KnownWal) {
        if !self.config.quorums_are_lossless() && self.hard.at_stop.replace(known) != Some(known) {
            self.outputs.push(Output::PersistStop(known));
        }
    }

    /// Should the controller still listen after its good-bye? If the leader has lost its quorum with this node, its next heartbeats report
    /// the final end of its WAL. Then the followers need not wait for it at the next start, provided that they have this WAL.
    pub fn awaits_leaders_answer(&self) -> bool {
        self.stopping
            && self.own_member().is_some_and(|member| member.is_voter())
            && self.hard.at_stop.is_some_and(|known| known.fate == LeaderFate::Unobserved)
            && self.observed.is_some_and(|seen| self.now < seen.alive_until)
    }

    /// Handles a message that arrives while [`Node::awaits_leaders_answer`]. Nothing is sent.
    pub(in crate::node) fn on_message_after_goodbye(&mut self, envelope: &Envelope) {
        let Some(KnownWal { leader, term, .. }) = self.hard.at_stop else { return };
        if (envelope.from, envelope.term) != (leader, term) {
            return;
        }
        let me = self.hard.node;
        match (&envelope.message, &mut self.observed) {
            (Message::Heartbeat(heartbeat), Some(seen)) if heartbeat.state == NodeState::LeaderRw => {
                let continues_alone =
                    heartbeat.peers.iter().any(|peer| peer.id == me && peer.state == NodeState::Unknown);
                seen.alive_until = if continues_alone { 0 } else { seen.alive_until };
            }
            (Message::Heartbeat(heartbeat), _) => {
                self.observe_leader(leader, term, heartbeat);
                if self.observed.is_some_and(|seen| seen.fenced_heartbeats >= 2) {
                    self.remember_leader_wal();
                }
            }
            (Message::Goodbye(_), Some(seen)) => {
                seen.note_end(seen.fenced_heartbeats > 0);
                self.remember_leader_wal();
            }
            _ => {}
        }
    }

    /// Has an operator accepted a loss a moment ago?
    pub(in crate::node) fn accepts_loss(&self) -> bool {
        self.now < self.loss_accepted_until
    }

    /// Ends the waits for missing WAL, at this node's command or at a candidate's request.
    pub(in crate::node) fn stop_waiting(&mut self) {
        self.loss_accepted_until = self.now + ACCEPTANCE_VALIDITY;
        self.reserve_restored_timeline();
        match &mut self.role {
            Role::Follower(_) => self.schedule_candidacy(),
            Role::Candidate(candidate) => candidate.retry_at = candidate.retry_at.min(self.now + 1),
            Role::Leader(_) => {}
        }
    }

    /// `biha.accept_loss()`.
    pub(in crate::node) fn accept_loss(&mut self, reason: &str) -> CommandResult {
        if let (Role::Follower(_), Some(leader)) = (&self.role, self.heard_leader()) {
            return Err(invalid(
                format!("node {} follows node {leader} and is not waiting for an election", self.hard.node),
                "To switch over to a node that lacks replication slots, call the function on the leader.",
            ));
        }
        self.record_event(
            EventKind::Config,
            &format!("an operator has accepted a loss: {reason}"),
            Vec::new(),
        );
        self.stop_waiting();
        Ok(())
    }
}
