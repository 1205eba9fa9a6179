//! Following a leader: its heartbeats, its WAL, and its loss.

use crate::config::ClusterConfig;
use crate::event::EventKind;
use crate::hardstate::{NodeErrorKind, RewindState, TimelineEntry};
use crate::message::{Heartbeat, HeartbeatAck, Message, NodeState};
use crate::standby::{Force, Reason};
use crate::step::{Order, Output, Replay};
use crate::wal::history::{Ancestry, HistoryEntry, ancestry};
use crate::{Incarnation, Lsn, NodeId, Position, Term, Timeline};

use super::election::candidacy::{Candidacy, Cause};
use super::{KnownLeader, LeaderDeath, Node, Role, VotePromise, Wal, prune_timelines};

impl Node {
    pub(super) fn on_heartbeat(
        &mut self,
        from: NodeId,
        incarnation: Incarnation,
        term: Term,
        heartbeat: Heartbeat,
    ) {
        let member = self.config.members.get(&from).is_some_and(|m| m.is_electable());
        if !member && heartbeat.config <= self.config.version {
            return;
        }
        if term < self.hard.term {
            // The answer carries this node's higher term, so that the stale leader steps down.
            self.acknowledge(from, incarnation, heartbeat.seq, heartbeat.handover.number);
            return;
        }
        self.observe_term(term);
        if !matches!(self.role, Role::Leader(_)) {
            self.observe_leader(from, term, &heartbeat);
            self.note_replicated_by_leader(&heartbeat);
        }
        if heartbeat.promise == 0 && heartbeat.state == NodeState::LeaderRo {
            self.on_leader_without_quorum(from, incarnation, &heartbeat);
            return;
        }
        if matches!(self.role, Role::Leader(_)) {
            // Two leaders of one term are possible only where nquorum is no majority. The one with the higher
            // number gives way.
            if from > self.hard.node {
                return;
            }
            self.set_gate(0);
            self.record_event(EventKind::Demoted, &format!("node {from} leads the same term"), Vec::new());
            self.become_follower();
        }
        self.accept_leader(from, incarnation, heartbeat);
    }

    /// This leader hears no quorum, so it asks for no promise and is not waited for. It is answered all the same: a
    /// quorum may hear it again. The answer acknowledges no hand-over, as this node takes no note of any.
    fn on_leader_without_quorum(&mut self, from: NodeId, incarnation: Incarnation, heartbeat: &Heartbeat) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.set_state(heartbeat.state);
            peer.position = heartbeat.position;
            peer.config = heartbeat.config;
        }
        if let Some(known) = self.known_leader.as_mut().filter(|known| known.id == from) {
            known.heartbeat.promise = 0;
        }
        self.acknowledge(from, incarnation, heartbeat.seq, 0);
    }

    fn accept_leader(&mut self, from: NodeId, incarnation: Incarnation, heartbeat: Heartbeat) {
        // A heartbeat that was overtaken by a newer one must restore neither a longer promise nor a cancelled
        // hand-over.
        let late = |h: &KnownLeader| {
            h.id == from && h.incarnation == incarnation && heartbeat.seq <= h.heartbeat.seq
        };
        if self.known_leader.as_ref().is_some_and(late) {
            return;
        }
        // This promise replaces all earlier ones, also longer ones: a leader shortens its lease before it asks for less.
        // A leader that is shut down asks for none, and a write to disk then would delay the election.
        if heartbeat.promise > 0 && heartbeat.promise != self.hard.longest_promise {
            self.hard.longest_promise = heartbeat.promise;
            self.persist();
        }
        self.vote_promise =
            Some(VotePromise { leader: from, incarnation, until: self.now + heartbeat.promise });
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.set_state(heartbeat.state);
            peer.position = heartbeat.position;
            peer.config = heartbeat.config;
        }
        self.record_peer_views(&heartbeat);
        self.probes.note_heartbeat(from, &heartbeat.probes);
        self.known_terms.note_timeline(heartbeat.history.last().map_or(0, |e| e.timeline));
        let handover =
            (heartbeat.handover.target == Some(self.hard.node)).then_some(heartbeat.handover.number);
        self.last_leader = Some((self.hard.term, heartbeat.handover.target));
        // This leader was elected after all earlier leases had ended. So the promises that this node gave
        // before its restart no longer matter, except the one to this leader, which was renewed above.
        self.silent_until = self.silent_until.min(self.now);
        self.loss_accepted_until = 0;
        self.known_leader = Some(KnownLeader {
            id: from,
            incarnation,
            heard_at: self.now,
            heartbeat,
            death: None,
            silence_recorded: false,
        });
        self.on_leader_heard(from);
        match &mut self.role {
            Role::Follower(follower) => {
                follower.has_deferred = false;
                follower.gives_way_until = 0;
            }
            // Over a slow link the end of the WAL may overtake the last heartbeat before it.
            Role::Candidate(candidate) if handover.is_some() && candidate.handover() == handover => {}
            _ => self.become_follower(),
        }
        self.acknowledge_again();
        if handover.is_none() {
            self.schedule_candidacy();
        }
        self.answer_switchovers();
    }

    /// Takes over what the leader reports about the other members.
    fn record_peer_views(&mut self, heartbeat: &Heartbeat) {
        self.replay.announced.clone_from(&heartbeat.replay);
        for view in &heartbeat.peers {
            if view.id == self.hard.node {
                continue;
            }
            let peer = self.peers.entry(view.id).or_default();
            peer.position = view.position;
            peer.set_state(view.state);
            peer.is_promoted = false;
            peer.is_unverified = heartbeat.unverified.contains(&view.id);
            if view.online {
                peer.heard_at = peer.heard_at.max(Some(self.now.saturating_sub(view.since_heard)));
            }
        }
    }

    /// Records who opened the timelines of the leader's history. Returns false if this node has, for one of
    /// them, a timeline of the same number that another leader opened: pg_rewind would take the two for the
    /// same.
    fn record_timelines(&mut self, position: Position) -> bool {
        let Some(known) = &self.known_leader else { return true };
        let Some(newest) = known.heartbeat.history.last() else { return true };
        if self.is_on_unelected_timeline(position)
            && known.heartbeat.history.iter().any(|e| e.timeline == position.timeline)
        {
            return false;
        }
        let (mut timelines, before) = (self.hard.timelines.clone(), known.heartbeat.timeline_leaders.iter());
        let told = before.copied().filter(|(timeline, _)| *timeline < newest.timeline);
        for (timeline, leader) in told.chain([(newest.timeline, known.id)]) {
            let Some(at) = known.heartbeat.history.iter().find(|e| e.timeline == timeline) else { continue };
            let entry = TimelineEntry { term: Term(timeline), leader, fork: at.fork };
            match timelines.get(&timeline) {
                Some(known) if (known.term, known.leader) == (entry.term, leader) => {}
                Some(_) if timeline <= position.timeline => return false,
                _ => {
                    timelines.insert(timeline, entry);
                }
            }
        }
        prune_timelines(&mut timelines);
        if timelines != self.hard.timelines {
            self.hard.timelines = timelines;
            self.persist();
        }
        true
    }

    fn acknowledge(&mut self, to: NodeId, incarnation: Incarnation, seq: u64, handover: u32) {
        let streaming = self.server.streaming
            && !self.server.disk_sick
            && self.repair_source().is_none()
            && matches!(self.wal, Wal::Receiving { leader, term, .. } if leader == to && term == self.hard.term);
        let ack = HeartbeatAck {
            seq,
            leader_incarnation: incarnation,
            handover,
            config: self.config.version,
            state: self.state(),
            position: self.position(),
            streaming,
            lacks_slots: self.server.lacks_slots,
            probe: self.own_probe_report(),
            replay: self.replay.own,
            is_unverified: self.is_unverified(self.hard.node),
        };
        self.send(to, Message::HeartbeatAck(ack));
    }

    /// Answers the last heartbeat, again if necessary, because something about this node has changed.
    pub(super) fn acknowledge_again(&mut self) {
        let Some(known) = &self.known_leader else { return };
        self.acknowledge(known.id, known.incarnation, known.heartbeat.seq, known.heartbeat.handover.number);
    }

    pub(super) fn on_config(&mut self, from: NodeId, config: ClusterConfig) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.config = peer.config.max(config.version);
        }
        if config.version > self.config.version && self.gives_way_to(from, &config) {
            self.adopt_config(config);
            self.acknowledge_again();
        }
        self.acknowledge_eviction(from);
    }

    pub(super) fn adopt_config(&mut self, config: ClusterConfig) {
        let old = std::mem::replace(&mut self.config, config);
        self.remember_former_members(&old);
        self.forget_nonmembers();
        self.note_terms_left_out();
        // This is written before the configuration: after a crash in between, only the old one says that this node was evicted.
        if self.is_taken_back(&old) {
            self.end_removal();
        }
        self.outputs.push(Output::PersistConfig(Box::new(self.config.clone())));
        match self.own_member() {
            None => {
                let (kind, text) = self.removal_error(&old);
                self.enter_node_error(kind, text.to_owned());
            }
            // The removal had not reached a quorum and was taken back. This does not apply to a joining
            // member: its number may have been given to another node since.
            Some(me) if !me.joining => self.end_removal(),
            Some(_) => {}
        }
    }

    fn end_removal(&mut self) {
        if self.hard.error.take_if(|error| error.kind.is_removal()).is_some() {
            self.record_event(EventKind::NodeError, "this node is a member of the cluster again", Vec::new());
            self.persist();
        }
    }

    /// There is proof that the leader is dead. Its gate is shut for good.
    pub(super) fn on_leader_death(&mut self, clean: bool, why: &str) {
        let now = self.now;
        let Some(known) = &mut self.known_leader else { return };
        if known.death.is_some() {
            return;
        }
        known.death = Some(LeaderDeath { at: now, clean });
        let chosen = known.heartbeat.handover.target;
        let cause = format!("node {} is gone: {why}", known.id);
        let awaited = self.awaits_return_until().map(|until| {
            format!("; the election waits {} s for its restart, because its replication slots have no ready copies", (until - now) / 1000)
        });
        let note = self.service_mode_note().or(awaited.as_deref()).unwrap_or_default();
        self.record_event(EventKind::LeaderLost, &(cause + note), Vec::new());
        if let Some(observed) = &mut self.observed {
            observed.note_end(clean);
        }
        if matches!(self.role, Role::Candidate(_)) && self.draining_until().is_some() {
            self.become_follower();
        }
        if let Role::Candidate(candidate) = &mut self.role {
            // The end of the stream may arrive before the good-bye. The target of a hand-over stays the chosen candidate.
            if !clean || candidate.handover().is_none() {
                candidate.cause = Cause::LeaderDeath;
            }
            candidate.retry_at = now;
            return;
        }
        let receiving = matches!(self.wal, Wal::Receiving { .. });
        let wait = match (clean && receiving, chosen) {
            // `on_stream_ended` brings the candidacy forward.
            (true, None) => self.election_timeout(),
            (true, Some(chosen)) if chosen == self.hard.node => self.election_timeout(),
            (true, Some(_)) => 2 * self.election_timeout(),
            (false, _) => self.candidacy_delay(),
        };
        self.set_candidacy(Candidacy { at: now + wait, cause: Cause::LeaderDeath });
    }

    /// PostgreSQL reports the received LSN with the timeline that is being replayed. If replay lags behind a change of leader, the WAL ends
    /// on the timeline that the receiver has requested.
    pub(super) fn with_received_timeline(&self, hint: Position, requested: Timeline) -> Position {
        let is_followed = matches!(self.wal, Wal::Receiving { term, .. } if term == Term(requested));
        let entry = self.hard.timelines.get(&requested).filter(|_| is_followed && requested > hint.timeline);
        if entry.is_some_and(|entry| hint.lsn > entry.fork) {
            Position { timeline: requested, ..hint }
        } else {
            hint
        }
    }

    /// The leader is stopping, and its WAL stream has ended with the shutdown checkpoint or at the seal. So this
    /// node has everything.
    pub(super) fn on_stream_ended(&mut self) {
        let Some(known) = &self.known_leader else { return };
        let (wait, cause) = match known.heartbeat.handover.target {
            Some(chosen) if chosen == self.hard.node => (0, Cause::Handover(known.heartbeat.handover.number)),
            Some(_) => (self.election_timeout(), Cause::LeaderDeath),
            None => (self.candidacy_delay(), Cause::LeaderDeath),
        };
        self.set_candidacy(Candidacy { at: self.now + wait, cause });
    }

    /// The order that a follower needs now, if any.
    pub(super) fn follow_order(&mut self) -> Option<Order> {
        let known = self.known_leader.as_ref()?;
        let (leader, term) = (known.id, self.hard.term);
        let chosen = known.heartbeat.handover.target == Some(self.hard.node);
        if let Wal::Receiving { leader: from, term: in_term, .. } = self.wal {
            let ending = match known.death {
                Some(_) => self.draining_until().is_some(),
                None => chosen,
            };
            let from_it = from == leader && in_term == term;
            if ending && from_it {
                return Some(self.sealed_end().map_or(Order::AwaitEnd, Order::AwaitSealedEnd));
            }
            let awaits_end = self.orders.outstanding() == Some(&Order::AwaitEnd);
            if from_it && awaits_end && known.death.is_none() {
                // The switchover was cancelled.
                return Some(Order::Follow { leader });
            }
            if from_it
                && self.is_on_abandoned_timeline(&known.heartbeat.history)
                && self.permits(Force::Restart, Reason::WrongTimeline)
            {
                let text = format!("{}: recovery requests an abandoned timeline", Force::Restart.predicate());
                self.record_event(EventKind::Follow, &text, Vec::new());
                return Some(Order::Restart { rewind: None, drain: false });
            }
            let stalled = self.receiver_stalled();
            self.stream.set_starved(stalled);
            let stop = !from_it || known.death.is_some() || stalled;
            return stop.then_some(Order::StopReceiving);
        }
        let Wal::Stopped { position } = self.wal else { return None };
        let silent = self.now >= known.heard_at + self.election_timeout();
        if known.death.is_some() || silent || known.heartbeat.history.is_empty() || chosen {
            return None;
        }
        if self.hard.error.is_some() {
            return self.reclone_order(leader, position);
        }
        if !self.record_timelines(position) {
            self.enter_node_error(
                NodeErrorKind::TimelineConflict,
                format!("node {leader}'s WAL has a timeline whose number another leader has used here"),
            );
            return None;
        }
        self.follow_or_rewind(leader, position)
    }

    fn follow_or_rewind(&mut self, leader: NodeId, position: Position) -> Option<Order> {
        let known = self.known_leader.as_ref()?;
        let Ancestry::Diverged(fork) = ancestry(position, &known.heartbeat.history) else {
            let oldest = known.heartbeat.oldest_wal;
            // The WAL may still be in an archive. Only when the receiver has failed once is it known to be
            // gone.
            if self.stream.is_starved() && position.lsn < oldest {
                let text = format!("the WAL ends at {position}, but node {leader} has none before {oldest}");
                self.enter_node_error(NodeErrorKind::WalRemoved, text);
                return None;
            }
            // Timelines that this node has heard of but that are not in the history of its WAL must be
            // forgotten. Otherwise a later check would take them for a part of it.
            let history = &known.heartbeat.history;
            let comes_by = |at: Timeline| at > position.timeline || history.iter().any(|e| e.timeline == at);
            let before = self.hard.timelines.len();
            self.hard.timelines.retain(|at, _| comes_by(*at));
            if self.hard.timelines.len() < before {
                self.persist();
            }
            return Some(Order::Follow { leader });
        };
        let parting = match fork {
            Lsn(0) => format!("the WAL ends at {position}, on a timeline that node {leader}'s history lacks"),
            _ => format!("the WAL ends at {position}, but has diverged from node {leader}'s at {fork}"),
        };
        let done = [RewindState::Done(self.hard.term), RewindState::Recloned(self.hard.term)];
        if done.contains(&self.hard.rewind) {
            self.enter_node_error(NodeErrorKind::RewindFailed, format!("after a rewind {parting}"));
            return None;
        }
        if !self.options.autorewind {
            self.enter_node_error(NodeErrorKind::Diverged, parting);
            return None;
        }
        let leader_is_ready = known.heartbeat.rewind_ready;
        if self.postpones_rewind(leader, fork, &parting) {
            return None;
        }
        // pg_rewind finds nothing to do until replay has passed the fork. If replay is delayed, the restart only discards the WAL
        // after the fork. It would also end an operator's pause.
        let awaits_replay = self.server.min_recovery_point <= fork
            && (self.server.replay == Replay::Paused || !self.is_stalled_for(self.election_timeout()));
        // pg_rewind assumes that the data files have all changes before the last common checkpoint. After a crash that is true only when
        // recovery is consistent again, or has replayed all WAL of this node.
        let has_recovered = self.server.consistent || self.server.replay == Replay::AwaitsWal;
        // Trimming needs neither replay nor the leader's checkpoint.
        let is_ready =
            self.server.replay == Replay::Trimmable || leader_is_ready && has_recovered && !awaits_replay;
        if !is_ready || self.must_wait_to_retry() {
            return None;
        }
        self.hard.rewind = RewindState::Requested(self.hard.term);
        self.record_event(EventKind::Rewind, &parting, Vec::new());
        self.persist();
        Some(Order::Restart { rewind: Some(leader), drain: false })
    }

    /// Is recovery on a timeline that is not in this leader's history? That happens after this node was told
    /// of a leader that was lost before it wrote anything. PostgreSQL never returns from such a timeline by
    /// itself; only at a start does it look for the newest one again (xlogrecovery.c,
    /// `rescanLatestTimeLine`). By then the receiver has fetched the history file of the right one.
    fn is_on_abandoned_timeline(&self, history: &[HistoryEntry]) -> bool {
        let Wal::Receiving { advanced_at, .. } = self.wal else { return false };
        let asked = self.server.requested_timeline;
        let known = history.iter().any(|entry| entry.timeline == asked);
        let newer = history.first().is_some_and(|oldest| asked > oldest.timeline);
        newer && !known && !self.server.streaming && self.now >= advanced_at + self.election_timeout()
    }

    /// Must the receiver connect again, because no WAL has arrived for `no_wal_on_follower` or the last
    /// order failed?
    fn receiver_stalled(&self) -> bool {
        match self.wal {
            Wal::Receiving { advanced_at, failed, .. } => {
                let timeout = u64::from(self.config.settings.no_wal_on_follower);
                let stall = self.config.settings.stall_timeout();
                let is_idle = self.is_stalled_for(stall) && self.now >= advanced_at + stall;
                let is_broken = !self.server.streaming && self.now >= advanced_at + timeout;
                failed || (is_idle || is_broken) && !self.is_repair_postponed()
            }
            _ => false,
        }
    }
}
