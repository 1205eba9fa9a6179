//! Leading: heartbeats, the lease, and the change between LEADER_RO and LEADER_RW (Ongaro 2014, §6.4.1).

use std::collections::{BTreeMap, VecDeque};

use crate::config::{ClusterConfig, ConfigVersion};
use crate::event::{EventKind, Step};
use crate::hardstate::TimelineEntry;
use crate::message::{Handover, Heartbeat, HeartbeatAck, Message, NodeState, PeerView};
use crate::settings::lease_for_promise;
use crate::step::{Order, Output};
use crate::wal::history::HistoryEntry;
use crate::{Millis, MissingWal, NodeId, Position, Term, Timeline};

use super::commit::admission::{FormerCount, Purpose};
use super::election::candidacy::{Candidacy, Cause};
use super::handover::backlog::Backlog;
use super::sites::voting_site;
use super::{Leader, Node, Role, prune_timelines};
use crate::node::barrier::{FlushBarrier, InheritedWal};
use crate::node::origin::Origin;

/// So many heartbeat rounds are remembered. An acknowledgement of an older one is ignored.
const MAX_ROUNDS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct HeartbeatRound {
    seq: u64,
    sent: Millis,
    promise: Millis,
    handover: u32,
}

/// The last acknowledgement of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Ack {
    /// When the newest heartbeat that it acknowledged was sent.
    sent: Millis,
    promise: Millis,
    pub heard_at: Millis,
    /// The shortest time in which it has answered a heartbeat since it was connected.
    pub round_trip: Millis,
    pub handover: u32,
    pub streaming: bool,
    pub lacks_slots: bool,
    pub replay: Option<crate::ReplayReport>,
    /// Since when its replay is delayed, paused or blocked.
    pub replay_held_since: Option<Millis>,
    pub backlog: Backlog,
    pub version: ConfigVersion,
}

impl Leader {
    /// Ends an admission without its change. Returns the user who must be told.
    pub(super) fn give_up_admission(&mut self) -> Option<Origin> {
        let admission = self.admission.take().filter(|admission| admission.purpose != Purpose::Relax)?;
        let standbys = admission.next.settings.sync_standbys;
        self.former_count = Some(FormerCount { standbys, barrier: FlushBarrier::New });
        admission.origin()
    }

    /// Is the WAL that this leader inherited awaited on fewer standbys than the quorums in force need?
    pub(super) fn awaits_fewer_than(&self, standbys: u32) -> bool {
        self.admission.as_ref().is_some_and(|admission| admission.next.settings.sync_standbys < standbys)
    }

    pub(super) fn deadline(&self) -> Millis {
        self.next_heartbeat
    }

    /// Sends the next heartbeat no later than this.
    pub(super) fn hasten_heartbeat(&mut self, at: Millis) {
        self.next_heartbeat = self.next_heartbeat.min(at);
    }

    /// When the server was promoted; before that, when this node was elected.
    pub(super) fn promoted_at(&self) -> Millis {
        self.step_started
    }

    pub(super) fn is_open(&self) -> bool {
        self.gate_open_until > 0
    }

    /// Does it accept writes, with neither a change nor a hand-over under way? Then it may begin an automatic change.
    pub(super) fn is_free_to_change(&self) -> bool {
        self.is_open() && self.change.is_none() && self.admission.is_none() && self.ongoing_handover.is_none()
    }

    pub(super) fn ack(&self, id: NodeId) -> Option<&Ack> {
        self.acks.get(&id)
    }

    /// When this standby last streamed; if it has not yet, since when that is expected.
    pub(super) fn last_streamed(&self, id: NodeId) -> Millis {
        self.streamed.get(&id).copied().unwrap_or(self.standbys_expected_since)
    }

    /// Counts a standby as stalled from now on, because its server is known to stop.
    pub(super) fn note_stopped(&mut self, id: NodeId, now: Millis, timeout: Millis) {
        self.streamed.insert(id, now.saturating_sub(timeout));
    }

    /// May a commit that finds the gate shut wait for it to open again? It does not wait during a hand-over,
    /// nor longer than an election timeout. A new leader gets a second one, because it relaxes only after the first.
    pub(super) fn lease_renewable(&self, now: Millis, timeout: Millis) -> bool {
        let limit = if self.was_writable { timeout } else { 2 * timeout };
        self.is_staying_leader() && self.gate_shut_since.is_none_or(|since| now < since + limit)
    }

    /// Is no hand-over under way for which the gate is shut?
    pub(super) fn is_staying_leader(&self) -> bool {
        self.ongoing_handover.is_none_or(|ongoing| !ongoing.is_announced())
    }

    /// Forgets what a member has acknowledged: it no longer counts for the lease, nor as live.
    pub(super) fn drop_member(&mut self, id: NodeId) {
        self.acks.remove(&id);
    }

    /// Forgets all acknowledgements, so that only new ones count.
    pub(super) fn drop_all_acks(&mut self) {
        self.acks.clear();
        self.rounds.clear();
    }

    /// Before the election timeout is lowered, shortens the promises that were given with the longer one.
    /// Otherwise the lease could outlast the new promises.
    pub(super) fn shorten_promises(&mut self, promise: Millis) {
        for ack in self.acks.values_mut() {
            ack.promise = ack.promise.min(promise);
        }
        for round in &mut self.rounds {
            round.promise = round.promise.min(promise);
        }
    }

    /// When the lease ends. While nquorum is being changed, the old nquorum must agree as well, because the
    /// other members may not know the new one yet.
    pub(super) fn lease(&self, config: &ClusterConfig, me: NodeId, now: Millis) -> Millis {
        let new = self.lease_by(config, me, now);
        let old = self.change.iter().flat_map(|change| change.old_quorums(config));
        old.map(|old| self.lease_by(old, me, now)).fold(new, Millis::min)
    }

    /// When the lease ends by the quorums of this configuration. The leader counts as a voter that has just
    /// acknowledged.
    fn lease_by(&self, config: &ClusterConfig, me: NodeId, now: Millis) -> Millis {
        config.reached_by_quorum(|id| match self.acks.get(&id) {
            _ if id == me => Some(now + config.settings.lease()),
            Some(ack) => Some(ack.sent + lease_for_promise(ack.promise)),
            None => None,
        })
    }

    /// When the newest heartbeat was sent that a quorum has answered; 0 if there is none. The leader answers itself.
    fn answered_at(&self, config: &ClusterConfig, me: NodeId, now: Millis) -> Millis {
        let by = |config: &ClusterConfig| {
            config.reached_by_quorum(|id| match self.acks.get(&id) {
                _ if id == me => Some(now),
                ack => ack.map(|ack| ack.sent),
            })
        };
        let old = self.change.iter().flat_map(|change| change.old_quorums(config));
        old.map(by).fold(by(config), Millis::min)
    }

    /// In how many ms the nearest quorum answers; `None` if none has answered.
    pub(super) fn round_trip(&self, config: &ClusterConfig, me: NodeId) -> Option<Millis> {
        let to = |id: NodeId| if id == me { Some(0) } else { self.acks.get(&id).map(|ack| ack.round_trip) };
        let mut all: Vec<Millis> = config.voters().filter_map(to).collect();
        all.sort_unstable();
        all.get(config.nquorum().checked_sub(1)?).copied()
    }

    /// The number of members heard within the election timeout, the leader included.
    fn count_live_members(&self, config: &ClusterConfig, now: Millis) -> usize {
        let timeout = config.settings.election_timeout();
        let takes_part = |id: &NodeId| config.members.get(id).is_some_and(|member| !member.joining);
        self.acks.keys().filter(|id| takes_part(id) && self.is_live(**id, now, timeout)).count() + 1
    }

    /// Has this member acknowledged a heartbeat within the timeout?
    pub(super) fn is_live(&self, id: NodeId, now: Millis, timeout: Millis) -> bool {
        self.acks.get(&id).is_some_and(|ack| now < ack.heard_at + timeout)
    }
}

impl Node {
    pub(super) fn become_leader(
        &mut self,
        cause: Cause,
        leader_lost_at: Millis,
        steps: Vec<Step>,
        discarded_wal: Option<MissingWal>,
    ) {
        let now = self.now;
        // The former leader has been missing since it was lost. Only after a switchover is it about to return.
        let opened_by =
            self.position().and_then(|p| self.hard.timelines.get(&p.timeline)).map(|entry| entry.leader);
        let former = opened_by.filter(|id| *id != self.hard.node);
        let missing_since = match cause {
            Cause::LeaderDeath => now.saturating_sub(self.election_timeout()),
            _ => leader_lost_at,
        };
        self.known_leader = None;
        self.vote_promise = None;
        let predecessors_seal = self.observed.take().and_then(|seen| seen.sealed_at);
        self.loss_accepted_until = 0;
        // If this node has moved, the others must learn at once where they can stream from it.
        self.addresses.next_announcement = now;
        self.role = Role::Leader(Box::new(Leader {
            term: self.hard.term,
            seq: 0,
            next_heartbeat: now,
            rounds: VecDeque::new(),
            acks: BTreeMap::new(),
            asks_until: now + self.election_timeout(),
            streamed: former.map(|id| (id, missing_since)).into_iter().collect(),
            standbys_expected_since: now,
            history: Vec::new(),
            gate_open_until: 0,
            was_writable: false,
            gate_shut_since: Some(now),
            walsenders_ended: false,
            handover: Handover::default(),
            ongoing_handover: None,
            no_handover_before: 0,
            disk_was_healthy: self.disk_sick_since.is_none(),
            watch: self.probes.begin_term(),
            change: None,
            admission: None,
            former_count: None,
            sites_barrier: FlushBarrier::New,
            single_leader_waiter: None,
            inherited_wal: InheritedWal::default(),
            votes: voting_site::Progress::default(),
            discarded_wal,
            predecessors_seal,
            cause,
            leader_lost_at,
            step_started: now,
            steps,
        }));
        self.republish_config();
        self.send_heartbeats();
        if let Some(wal) = discarded_wal {
            self.record_event(EventKind::LeaderLost, &wal.lost(), Vec::new());
        }
    }

    pub(super) fn tick_leader(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if self.now >= leader.next_heartbeat {
            self.send_heartbeats();
        }
        self.renew_lease();
        self.tick_handover();
        self.settle_change();
        self.settle_admission();
        self.adjust_sync_standbys();
        self.restore_vote();
        self.adjust_to_durability();
        self.adjust_sync_sites();
        self.settle_sync_sites();
        self.move_votes();
        self.take_vote_of_absent_member();
        self.maintain_vote_transfer();
        self.record_level_origin();
        self.tick_change();
    }

    /// What the next heartbeat asks for: the promise of an election timeout, or none if no quorum has answered for so
    /// long. Such a leader may be heard by all and hear nobody, as behind a firewall. Promises would only keep the
    /// others from electing a leader that has a quorum.
    fn promise_to_ask_for(&mut self) -> Millis {
        let (now, me, timeout) = (self.now, self.hard.node, self.election_timeout());
        let Role::Leader(leader) = &mut self.role else { return 0 };
        let answered = leader.answered_at(&self.config, me, now);
        if answered > 0 {
            leader.asks_until = leader.asks_until.max(answered + timeout);
        }
        if now < leader.asks_until { timeout } else { 0 }
    }

    /// Sends a heartbeat to all other members.
    pub(super) fn send_heartbeats(&mut self) {
        let promise = self.promise_to_ask_for();
        self.send_heartbeats_with(promise, self.position());
    }

    /// Before a clean shutdown, reports where the acknowledged commits end. The heartbeat asks for no promise.
    pub(super) fn send_last_heartbeats(&mut self) {
        let (own, me) = (self.position(), self.hard.node);
        let asks_to_wait = self.asks_to_be_awaited();
        let Role::Leader(leader) = &mut self.role else { return };
        leader.gate_open_until = 0;
        leader.handover.target = leader.handover.target.or(asks_to_wait.then_some(me));
        let handed_over = leader.ongoing_handover.and_then(|ongoing| ongoing.end.position());
        let end = own.map(|own| Position { lsn: handed_over.unwrap_or(own.lsn), ..own });
        // Nobody must wait for WAL on a disk that does not work.
        self.send_heartbeats_with(0, end.filter(|_| self.disk_sick_since.is_none()));
    }

    /// A member that is shutting down listens for a moment, to learn whether this leader continues without it.
    pub(super) fn answer_goodbye(&mut self) {
        self.renew_lease();
        if let Role::Leader(leader) = &mut self.role {
            leader.hasten_heartbeat(self.now + 1);
        }
    }

    fn send_heartbeats_with(&mut self, promise: Millis, position: Option<Position>) {
        let period = Millis::from(self.config.settings.heartbeat_send_period);
        let (peers, probes, unverified) = (
            self.peer_views(),
            self.probe_summary(),
            self.standings().into_keys().collect::<std::collections::BTreeSet<_>>(),
        );
        let (now, checkpointed) = (self.now, self.server.checkpointed);
        let config = self.config.version;
        let oldest_wal = self.server.oldest_wal;
        self.replay.announced = self.replay_outlook();
        let replicated = self.wal_marks().replicated;
        let Role::Leader(leader) = &mut self.role else { return };
        leader.seq += 1;
        leader.next_heartbeat = now + period;
        leader.rounds.push_back(HeartbeatRound {
            seq: leader.seq,
            sent: now,
            promise,
            handover: leader.handover.number,
        });
        if leader.rounds.len() > MAX_ROUNDS {
            leader.rounds.pop_front();
        }
        let heartbeat = Heartbeat {
            seq: leader.seq,
            promise,
            handover: leader.handover,
            config,
            state: if leader.is_open() { NodeState::LeaderRw } else { NodeState::LeaderRo },
            timeline_leaders: self.hard.timeline_leaders(&leader.history),
            history: leader.history.clone(),
            rewind_ready: checkpointed && !leader.history.is_empty(),
            oldest_wal,
            position,
            peers,
            probes,
            unverified,
            replay: self.replay.announced.clone(),
            replicated,
            sealed_at: self.server.sealed_at.map(|lsn| Position { timeline: leader.term.0, lsn }),
        };
        for to in self.other_members() {
            self.send(to, Message::Heartbeat(Box::new(heartbeat.clone())));
        }
        self.tell_evicted_nodes();
    }

    fn peer_views(&self) -> Vec<PeerView> {
        self.view()
            .members
            .into_iter()
            .map(|m| PeerView {
                id: m.id,
                state: m.state,
                online: m.online,
                since_heard: m.since_heard.unwrap_or(0),
                position: m.position,
            })
            .collect()
    }

    pub(super) fn on_heartbeat_ack(&mut self, from: NodeId, term: Term, ack: &HeartbeatAck) {
        self.observe_term(term);
        let makes_progress = self.makes_progress(from, ack.position);
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.set_state(ack.state);
            peer.is_promoted = false;
            peer.is_unverified = ack.is_unverified;
            peer.position = ack.position;
            peer.config = ack.config;
        }
        let (now, incarnation, own_term, end) =
            (self.now, self.hard.incarnation, self.hard.term, self.position());
        let Role::Leader(leader) = &mut self.role else { return };
        if term != own_term || ack.leader_incarnation != incarnation {
            return;
        }
        let round = leader.rounds.iter().find(|r| r.seq == ack.seq).copied();
        let Some(round) = round.filter(|r| r.handover == leader.handover.number) else { return };
        let took = now.saturating_sub(round.sent);
        let backlog = leader.acks.get(&from).map(|old| old.backlog).unwrap_or_default();
        let held_since = leader.acks.get(&from).and_then(|old| old.replay_held_since).unwrap_or(now);
        let new = Ack {
            replay_held_since: ack.replay.is_some_and(|report| report.is_held).then_some(held_since),
            backlog: backlog.updated(now, ack.position, end),
            lacks_slots: ack.lacks_slots,
            replay: ack.replay,
            round_trip: leader.acks.get(&from).map_or(took, |old| old.round_trip.min(took)),
            sent: round.sent,
            promise: round.promise,
            heard_at: now,
            handover: ack.handover,
            streaming: ack.streaming,
            version: ack.config,
        };
        // A newer heartbeat has been acknowledged already.
        if leader.acks.get(&from).is_some_and(|old| old.sent > new.sent) {
            return;
        }
        leader.acks.insert(from, new);
        if new.streaming {
            self.note_streaming(from, ack.position, makes_progress);
        }
        self.on_probe_report(from, ack.probe.as_ref(), ack.streaming && makes_progress);
        self.send_config_if_older(from, ack.config);
        self.supersede_version(ack.config);
        self.renew_lease();
        self.on_handover_acknowledged(from);
        self.settle_change();
        self.admit_joining_member(from);
    }

    /// Computes the end of the lease, and opens or shuts the commit gate accordingly.
    pub(super) fn renew_lease(&mut self) {
        let (now, me) = (self.now, self.hard.node);
        // A quorum answers again: with its promises there will be a lease.
        if matches!(&self.role, Role::Leader(leader) if now >= leader.asks_until)
            && self.promise_to_ask_for() > 0
        {
            self.send_heartbeats();
        }
        let safe = self.inherited_is_safe();
        let config = &self.config;
        let Role::Leader(leader) = &self.role else { return };
        let lease = leader.lease(config, me, now);
        let alive = leader.count_live_members(config, now) >= config.minnodes();
        let promoted = !leader.history.is_empty() && self.server.in_production;
        let able = promoted && safe && leader.is_staying_leader() && !self.stopping;
        let open = able && alive && lease > now;
        let until = if open { lease } else { 0 };
        if until == leader.gate_open_until {
            return;
        }
        let was_open = leader.is_open();
        let alive_text = leader.count_live_members(config, now);
        if let Role::Leader(leader) = &mut self.role {
            leader.gate_open_until = until;
            match (was_open, open) {
                (true, false) => leader.gate_shut_since = Some(now),
                (false, true) => {
                    leader.gate_shut_since = None;
                    leader.walsenders_ended = false;
                }
                _ => {}
            }
        }
        self.set_gate(until);
        match (was_open, open) {
            (false, true) => self.on_gate_opened(),
            (true, false) => {
                let why = if lease <= now {
                    let slow = self.too_short_for_network(&self.config);
                    let slow = slow.map(|(text, _)| format!("the lease expired: {text}"));
                    slow.unwrap_or_else(|| "the lease expired: too few voters answer".to_owned())
                } else if !alive {
                    format!("{alive_text} nodes are alive, minnodes is {}", self.config.minnodes())
                } else {
                    "a switchover is starting".to_owned()
                };
                self.record_event(EventKind::Fenced, &why, Vec::new());
                self.send_heartbeats();
            }
            _ => {}
        }
    }

    /// The gate has been opened: the leader is LEADER_RW.
    fn on_gate_opened(&mut self) {
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return };
        leader.inherited_wal = InheritedWal::Safe;
        if leader.was_writable {
            self.record_event(EventKind::Unfenced, "a quorum answers again", Vec::new());
        } else {
            leader.was_writable = true;
            let (cause, leader_lost_at) = (leader.cause, leader.leader_lost_at);
            let mut steps = std::mem::take(&mut leader.steps);
            steps.push(Step { name: "writable".to_owned(), ms: now - leader.step_started });
            steps.push(Step { name: "total".to_owned(), ms: now - leader_lost_at });
            let (kind, text) = match cause {
                Cause::Handover(_) => (EventKind::Switchover, "the leader requested a switchover"),
                Cause::LeaderDeath => (EventKind::Failover, "the leader is gone"),
                Cause::Timeout => (EventKind::Failover, "the leader did not respond"),
                Cause::Return => (EventKind::Failover, crate::Event::LEADER_RETURNED),
                Cause::Startup => (EventKind::Failover, crate::Event::CLUSTER_STARTED),
            };
            let text = if self.election_order.is_some() { "an operator has chosen this node" } else { text };
            self.record_event(kind, text, steps);
            self.record_unverified_leader();
        }
        self.send_heartbeats();
        self.on_order_fulfilled();
    }

    /// The order that a leader needs now, if any.
    pub(super) fn leader_order(&mut self) -> Option<Order> {
        if let Some(order) = self.restore_order() {
            return Some(order);
        }
        let now = self.now;
        let timeout = self.election_timeout();
        let own_timeline = self.position().map_or(0, |p| p.timeline);
        let (config, me) = (&self.config, self.hard.node);
        let Role::Leader(leader) = &mut self.role else { return None };
        if let Some(order) = leader.ongoing_handover.and_then(|ongoing| ongoing.order()) {
            return Some(order);
        }
        if leader.history.is_empty() && self.server.in_production {
            self.record_unelected_promotion();
            self.on_promotion_failed("the server was promoted outside of biha");
            return None;
        }
        if leader.history.is_empty() {
            let ready = leader.lease(config, me, now) > now
                && leader.count_live_members(config, now) >= config.minnodes();
            if !ready {
                return None;
            }
            let replaces =
                self.hard.timelines.get(&own_timeline).map(|entry| entry.leader).filter(|former| {
                    // A former leader that handed over has stopped its server, and one that answers in this term
                    // has stepped down.
                    let known_to_be_over =
                        matches!(leader.cause, Cause::Handover(_)) || leader.acks.contains_key(former);
                    *former != me && config.members.contains_key(former) && !known_to_be_over
                });
            return Some(Order::Promote {
                timeline: leader.term.0,
                first_placeholder: own_timeline + 1,
                replaces,
            });
        }
        let lease_ended = leader.lease(config, me, now) <= now;
        let long = leader.gate_shut_since.is_some_and(|since| now >= since + timeout);
        if lease_ended && long && !leader.walsenders_ended {
            leader.walsenders_ended = true;
            return Some(Order::EndWalsenders);
        }
        None
    }

    pub(super) fn on_promoted(&mut self, history: Vec<HistoryEntry>) {
        let now = self.now;
        let me = self.hard.node;
        // The promotion may be reported before the next server status, which would still show a standby.
        if !self.server.in_production {
            self.server.in_production = true;
            self.server.position_hint =
                history.last().map(|e| Position { timeline: e.timeline, lsn: e.fork });
        }
        let opened = history.last().map(|e| Term(e.timeline));
        if !matches!(&self.role, Role::Leader(leader) if opened == Some(leader.term)) {
            // The timeline's number must be the leader's term. On another one nothing may be written.
            if matches!(self.role, Role::Leader(_)) {
                self.on_promotion_failed("the server opened an unexpected timeline");
            }
            self.record_unelected_promotion();
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        leader.steps.push(Step { name: "promote".to_owned(), ms: now - leader.step_started });
        leader.step_started = now;
        leader.standbys_expected_since = now;
        leader.history.clone_from(&history);
        let term = leader.term;
        let last: Option<(Timeline, crate::Lsn)> = leader.history.last().map(|e| (e.timeline, e.fork));
        self.renew_lease();
        self.hard.promotion = None;
        self.known_terms.note_timeline(term.0);
        self.forget_replicated_of_other_terms();
        // Timelines that this node has heard of, but that are not in the history of its WAL, must not be
        // taken for a part of it later.
        self.hard.timelines.retain(|at, _| history.iter().any(|entry| entry.timeline == *at));
        if let Some((timeline, fork)) = last {
            self.hard.timelines.insert(timeline, TimelineEntry { term, leader: me, fork });
            prune_timelines(&mut self.hard.timelines);
        }
        self.outputs.push(Output::Persist(Box::new(self.hard.clone())));
        self.send_heartbeats();
    }

    pub(super) fn on_promotion_failed(&mut self, text: &str) {
        self.record_event(EventKind::Demoted, &format!("the promotion failed: {text}"), Vec::new());
        self.become_follower();
        // Whatever made the promotion fail may do so again, so the other nodes stand first.
        let at = self.now + 2 * self.election_timeout() + self.longest_priority_delay_of_others();
        self.set_candidacy(Candidacy { at, cause: Cause::Timeout });
    }
}
