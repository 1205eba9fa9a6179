//! The results of rewinds and re-clones, and when they are tried again.

use crate::command::{CommandError, CommandResult};
use crate::event::EventKind;
use crate::hardstate::{NodeError, NodeErrorKind, RepairFailure, Repaired, RewindState, TimelineEntry};
use crate::message::NodeState;
use crate::step::{Order, Replay};
use crate::{Lsn, Millis, Mode, NodeId, Position, Term, Timeline};

use super::{KnownLeader, Node, Role, Wal, invalid};

/// As long as the leader can do without this node, a rewind or re-clone that was hindered is repeated after
/// this many ms.
const RETRY_INTERVAL: Millis = 10_000;
/// The message of a re-clone that failed begins with this; the reason follows.
const FAILED: &str = "the re-clone failed: ";

impl Node {
    /// Takes the result of the rewind or re-clone for which the server was restarted. Returns an event to be
    /// recorded, if any.
    pub(super) fn take_rewind_result(
        &mut self,
        result: Option<Result<Repaired, RepairFailure>>,
    ) -> Option<(EventKind, String)> {
        let came = result.is_some();
        let said = self.note_rewind_result(result);
        if came && self.own_member().is_none() {
            // The node was removed meanwhile, so the result does not matter.
            let (kind, text) = self.removal_error(&self.config);
            self.enter_node_error(kind, text.to_owned());
        }
        said
    }

    fn note_rewind_result(
        &mut self,
        result: Option<Result<Repaired, RepairFailure>>,
    ) -> Option<(EventKind, String)> {
        match (self.hard.rewind, result) {
            (state, Some(Ok(repaired))) => {
                let term = if let RewindState::Requested(term) = state { term } else { self.hard.term };
                self.on_repaired(repaired, term);
                None
            }
            (RewindState::Recloning, Some(Err(why))) => Some(self.reclone_failed(&why)),
            (_, Some(Err(RepairFailure { text, transient: true }))) => {
                self.hard.rewind = RewindState::PutOff(self.hard.term);
                Some((
                    EventKind::Rewind,
                    format!("the rewind failed temporarily and will be retried: {text}"),
                ))
            }
            (_, Some(Err(RepairFailure { text, transient: false }))) => {
                self.hard.rewind = RewindState::None;
                let said = format!("the rewind failed: {text}");
                let kind = NodeErrorKind::RewindFailed;
                self.hard.record_error(NodeError { kind, text, position: None, leader: None });
                Some((EventKind::NodeError, said))
            }
            // The server was restarted without the rewind or re-clone: an operator stopped it, or it was
            // killed. It will be ordered again.
            (RewindState::Requested(_) | RewindState::Recloning, None) => {
                self.hard.rewind = RewindState::None;
                None
            }
            (_, None) => None,
        }
    }

    /// After a rewind the WAL up to the fork is the leader's, and after a re-clone all of it.
    fn on_repaired(&mut self, repaired: Repaired, term: Term) {
        let (me, copied) = (self.hard.node, repaired == Repaired::Recloned);
        self.hard.rewind = if copied { RewindState::Recloned(term) } else { RewindState::Done(term) };
        self.hard.lower_bound = None;
        self.hard.error.take_if(|error| error.kind.is_solved_by(repaired));
        // The timelines of other leaders were recorded before the rewind. The ones that this node opened
        // later are not in its WAL any more. After a re-clone none of them can be relied on.
        let others =
            self.hard.timelines.iter().filter(|(at, entry)| entry.leader != me && entry.is_elected(**at));
        let newest = others.map(|(at, _)| *at).max().unwrap_or(0);
        let stays = |at: &Timeline, entry: &mut TimelineEntry| {
            !copied && entry.is_elected(*at) && (entry.leader != me || *at < newest)
        };
        self.hard.timelines.retain(stays);
    }

    /// This node must be rewound. Is that postponed until service mode, a doubt or another node's repair ends? That is recorded once.
    pub(super) fn postpones_rewind(&mut self, leader: NodeId, fork: Lsn, parting: &str) -> bool {
        // WAL that has changed no data file is only cut off, which copies nothing.
        let copies = self.server.replay != Replay::Trimmable && self.server.min_recovery_point > fork;
        let cause = if self.in_service_mode() {
            Some(format!("{parting}; in service mode it is not rewound"))
        } else if let Some(why) = self.overwrite_obstacle(leader).filter(|_| copies) {
            Some(format!("{parting}; it is not rewound, because {why}"))
        } else {
            self.earlier_repair_after_restore().map(|id| format!("{parting}; it is rewound after node {id}"))
        };
        let was_postponed = std::mem::replace(&mut self.rewind_put_off, cause.is_some());
        if let Some(cause) = cause.filter(|_| !was_postponed) {
            self.record_event(EventKind::Rewind, &cause, Vec::new());
        }
        self.rewind_put_off
    }

    /// Is it too early to repeat a rewind or re-clone that was hindered? Each attempt restarts the server. It
    /// is repeated at once under another leader, which may be reachable. It is repeated early if the leader
    /// accepts no writes, or if its commits need this node.
    pub(super) fn must_wait_to_retry(&self) -> bool {
        let serves =
            self.known_leader.as_ref().is_some_and(|known| known.heartbeat.state == NodeState::LeaderRw);
        let spared = serves && !self.commits_need_stream();
        let pause =
            if spared { RETRY_INTERVAL.max(self.election_timeout()) } else { self.election_timeout() };
        self.hard.rewind == RewindState::PutOff(self.hard.term) && self.now < self.started + pause
    }

    /// A re-clone is limited to one in a term, so that a node is not copied in a loop. The limit ends once the copy has proven to work.
    pub(super) fn end_reclone_limit(&mut self) {
        if self.hard.rewind != RewindState::Recloned(self.hard.term) {
            return;
        }
        let works = self.hard.error.is_none() && self.server.streaming && !self.is_unverified(self.hard.node);
        if works && self.heard_leader().is_some() && !self.lacks_wal() {
            self.hard.rewind = RewindState::None;
            self.persist();
        }
    }

    /// `biha.reclone()`: copies the leader once, also where `biha.autoreclone` would not.
    pub(super) fn reclone_by_hand(&mut self) -> CommandResult {
        let Some(error) = &self.hard.error else {
            return Err(invalid(
                "this node is not in NODE_ERROR",
                "To re-clone a follower without an error, call biha.reclone_follower().",
            ));
        };
        let kind = if self.own_member().is_none() { NodeErrorKind::Removed } else { error.kind };
        if kind.is_removal() || kind == NodeErrorKind::MemoryOlder {
            let text = format!("a re-clone does not fix {}", kind.name());
            return Err(invalid(text, kind.remedy()));
        }
        let silent = |known: &KnownLeader| {
            known.death.is_some() || self.now >= known.heard_at + self.election_timeout()
        };
        let leader = self.known_leader.as_ref().filter(|known| !silent(known));
        self.give_up_copy(leader.ok_or(CommandError::NoLeader)?.id)?;
        self.hard.rewind = RewindState::Recloning;
        self.persist();
        Ok(())
    }

    /// `biha.reclone_follower()`. A node does not vote while a re-clone is pending, so the command is accepted only if the order
    /// can be given in this step.
    pub(super) fn reclone_follower(&mut self) -> CommandResult {
        if self.hard.error.is_some() {
            return self.reclone_by_hand();
        }
        if matches!(self.role, Role::Leader(_)) {
            return Err(invalid("the leader cannot be re-cloned", "Make another node the leader first."));
        }
        if self.own_member().is_none_or(|member| member.mode != Mode::Regular) {
            return Err(invalid("a referee has no copy of the database", ""));
        }
        let leader = self.heard_leader().ok_or(CommandError::NoLeader)?;
        let follows = matches!(self.wal, Wal::Receiving { leader: from, term, .. } if (from, term) == (leader, self.hard.term));
        let is_idle = self.orders.outstanding().is_none()
            && !self.restarting
            && self.orders.pause_end(self.now).is_none();
        let hands_over =
            self.known_leader.as_ref().is_some_and(|known| known.heartbeat.handover.target.is_some());
        let awaits_decision = self.rewind_put_off && self.overwrite_obstacle(leader).is_some();
        if !(follows || awaits_decision) || !is_idle || hands_over || self.position().is_none() {
            return Err(CommandError::Busy);
        }
        self.give_up_copy(leader)?;
        self.hard.rewind = RewindState::Recloning;
        self.persist();
        Ok(())
    }

    /// The order for [`Node::reclone_follower`].
    pub(super) fn requested_reclone_order(&mut self) -> Option<Order> {
        if self.hard.rewind != RewindState::Recloning || self.hard.error.is_some() {
            return None;
        }
        let (leader, end) = (self.heard_leader()?, self.position()?);
        Some(self.begin_reclone(leader, end, "an operator has requested it"))
    }

    /// The order to copy the leader, if only that brings this node back: by `biha.autoreclone` once in a
    /// term, or because an operator asked for it.
    pub(super) fn reclone_order(&mut self, leader: NodeId, end: Position) -> Option<Order> {
        let error = self.hard.error.as_ref()?;
        // A copy that has failed has replaced nothing, so it can be repeated without harm.
        let is_urgent = error.kind == NodeErrorKind::RecloneFailed
            && self.commits_wait_for_stream()
            && self.now >= self.started + RETRY_INTERVAL;
        let has_been_tried = self.hard.rewind == RewindState::Recloned(self.hard.term) && !is_urgent;
        let tried = has_been_tried || self.must_wait_to_retry();
        let allowed =
            self.options.autoreclone && !self.in_service_mode() && self.overwrite_obstacle(leader).is_none();
        let is_automatic = allowed && !tried && error.kind.allows_automatic_reclone();
        if !is_automatic && self.hard.rewind != RewindState::Recloning {
            return None;
        }
        let reason = error.text.clone();
        Some(self.begin_reclone(leader, end, &reason))
    }

    pub(super) fn begin_reclone(&mut self, leader: NodeId, end: Position, reason: &str) -> Order {
        self.hard.rewind = RewindState::Recloning;
        self.record_event(
            EventKind::Reclone,
            &format!("re-cloning from node {leader} or a follower: {reason}"),
            Vec::new(),
        );
        self.persist();
        Order::Reclone { leader, end }
    }

    /// Records that a re-clone failed, and returns the event. It is not repeated in this term, unless the
    /// reason may be transient.
    pub(super) fn reclone_failed(&mut self, why: &RepairFailure) -> (EventKind, String) {
        let said = format!("{FAILED}{}", why.text);
        let term = self.hard.term;
        if self.hard.error.is_none() {
            // The data of a node that only received no WAL is intact, so the node keeps its vote.
            self.hard.rewind = RewindState::PutOff(term);
            return (EventKind::Reclone, said);
        }
        self.hard.rewind =
            if why.transient { RewindState::PutOff(term) } else { RewindState::Recloned(term) };
        match self.hard.error.as_mut().filter(|error| error.kind.is_permanent() || error.kind.is_difference())
        {
            Some(error) => {
                let found = error.text.split(FAILED).next().unwrap_or_default().trim_end_matches("; ");
                error.text = format!("{found}; {said}");
            }
            None => {
                let (position, leader) =
                    self.hard.error.as_ref().map_or((None, None), |e| (e.position, e.leader));
                let kind = NodeErrorKind::RecloneFailed;
                self.hard.error = Some(NodeError { kind, text: said.clone(), position, leader });
            }
        }
        (EventKind::NodeError, said)
    }
}
