//! The servers of the model, and the agents that carry out orders on them.

use std::collections::BTreeMap;

use biha_core::*;

use super::happen::Turn;
use super::host::{Host, Mode, Server, Waiting};
use super::mutation::Mutation;
use super::state::Item;
use super::wal::Kind;

impl Turn<'_> {
    pub(super) fn order(&mut self, id: NodeId, number: OrderId, order: Order) {
        let local = self.local(id);
        let (until, waits) = match order {
            Order::AwaitEnd if !self.model.impatient => (Millis::MAX, true),
            Order::AwaitSealedEnd(_) => (Millis::MAX, true),
            Order::Fetch { .. } if self.model.has(Mutation::FetchBelieved) => (Millis::MAX, false),
            Order::Fetch { from, timeout, .. } => {
                self.state.host_mut(id).server.receiver = Some(from);
                self.wal_to(id);
                (local + timeout, true)
            }
            _ => (Millis::MAX, false),
        };
        self.state.host_mut(id).order = Some((number, order, until));
        if !waits || self.comes_to_its_end(id) {
            self.agent_is_done(id, number);
        }
    }

    /// Has the event happened for which the order waits?
    fn comes_to_its_end(&self, id: NodeId) -> bool {
        let host = self.state.host(id);
        match &host.order {
            Some((_, Order::AwaitEnd, _)) => host.server.log.complete(),
            Some((_, Order::Fetch { until, .. } | Order::AwaitSealedEnd(until), _)) => {
                host.server.log.end() >= *until
            }
            _ => false,
        }
    }

    /// Queues the result of an order that the agent has finished.
    pub(super) fn agent_is_done(&mut self, id: NodeId, number: OrderId) {
        let item = Item::Done(id, self.state.host(id).life, number);
        if !self.state.queue.contains(&item) && !self.state.late.contains(&item) {
            self.state.push(item);
        }
    }

    pub(super) fn agent(&mut self, id: NodeId, life: u32, number: OrderId) {
        let host = self.state.host(id);
        if host.life != life || host.node.is_none() {
            return;
        }
        let Some((_, order, _)) = host.order.as_ref().filter(|(n, ..)| *n == number) else { return };
        let order = order.clone();
        self.state.host_mut(id).order = None;
        if let Order::Restart { rewind, drain } = order {
            self.restart(id, rewind, drain);
            return;
        }
        if order == Order::SealAndRestart {
            if self.model.seals {
                let sealed_at = Some(self.state.host(id).server.log.end().lsn);
                self.step(id, Input::Server(ServerStatus { sealed_at, ..self.status(id) }));
                self.state.host_mut(id).server.mode = Mode::Draining;
            }
            self.restart(id, None, true);
            return;
        }
        if let Order::Reclone { leader, .. } = order {
            self.restart(id, Some(leader), false);
            return;
        }
        let result = match order {
            Order::StopReceiving | Order::AwaitSealedEnd(_) => self.stop_receiving(id, false),
            Order::AwaitEnd => self.stop_receiving(id, self.model.impatient),
            Order::Fetch { until, .. } if self.model.has(Mutation::FetchBelieved) => OrderResult::Stopped {
                position: until,
                complete: false,
                max_timeline: until.timeline,
                history: Vec::new(),
            },
            Order::Fetch { .. } => self.stop_receiving(id, false),
            Order::Follow { leader } => {
                let server = &mut self.state.host_mut(id).server;
                server.receiver = Some(leader);
                server.received_from = Some(leader);
                self.wal_to(id);
                OrderResult::Done
            }
            Order::Promote { timeline, .. } => self.promote(id, timeline),
            Order::EndWalsenders => {
                self.end_walsenders(id);
                OrderResult::Done
            }
            Order::PrepareHandover { .. }
            | Order::Restart { .. }
            | Order::SealAndRestart
            | Order::InstallRestore
            | Order::Reclone { .. } => OrderResult::Done,
        };
        self.step(id, Input::Done(number, result));
        self.poke(id);
    }

    fn stop_receiving(&mut self, id: NodeId, impatient: bool) -> OrderResult {
        let goes_on = self.model.has(Mutation::ReceiverNotStopped);
        let flat = self.model.has(Mutation::TimelineNotCompared);
        let server = &mut self.state.host_mut(id).server;
        if !goes_on {
            server.receiver = None;
            server.streaming = false;
        }
        let mut position = server.log.end();
        if flat {
            position.timeline = 1;
        }
        let (complete, max_timeline) = (impatient || server.log.complete(), server.log.max_timeline());
        OrderResult::Stopped { position, complete, max_timeline, history: server.log.history.clone() }
    }

    fn promote(&mut self, id: NodeId, timeline: Timeline) -> OrderResult {
        let next_free = self.model.has(Mutation::NextFreeTimeline);
        let term = self.state.host(id).term();
        let goes_on = self.model.has(Mutation::TimelineGoesOn) && self.mode(id) == Mode::Production;
        let server = &mut self.state.host_mut(id).server;
        let opened = match () {
            () if goes_on => server.log.end().timeline,
            () if next_free => server.log.max_timeline() + 1,
            () => timeline,
        };
        if !goes_on && let Err(text) = server.log.open_timeline(opened, id) {
            return OrderResult::Failed(text);
        }
        server.mode = Mode::Production;
        server.receiver = None;
        server.streaming = false;
        let mut history = server.log.history.clone();
        if let Some(last) = history.last_mut() {
            last.timeline = timeline;
        }
        self.wrote(id, opened, term);
        self.appended(id);
        OrderResult::Promoted { history }
    }

    /// Restarts the server in place, as a standby. The controller says good-bye before that.
    fn restart(&mut self, id: NodeId, rewind: Option<NodeId>, drain: bool) {
        self.step(id, Input::Stop(Goodbye::CleanStop));
        self.end(id);
        if self.model.has(Mutation::TimelineGoesOn) && !drain && rewind.is_none() {
            self.start_controller(id, None);
            self.poke(id);
            return;
        }
        let life = self.state.host(id).life;
        let server = &mut self.state.host_mut(id).server;
        if server.mode == Mode::Production {
            server.log.append(Kind::Shutdown(id));
            server.mode = Mode::Draining;
        }
        server.no_walsenders = !drain;
        self.consume(id);
        if drain {
            self.appended(id);
        } else {
            self.end_walsenders(id);
        }
        self.state.push(Item::Start(id, life, rewind));
    }

    /// An operator shuts the server down, and may start it again at any time.
    pub fn shut_down(&mut self, id: NodeId) {
        self.restart(id, None, true);
        let start = Item::Start(id, self.state.host(id).life, None);
        self.state.queue.retain(|item| *item != start);
        self.state.hold(start);
    }

    /// Somebody calls pg_promote(): the server opens the next free timeline.
    pub fn promote_by_hand(&mut self, id: NodeId) {
        let server = &mut self.state.host_mut(id).server;
        let next = server.log.max_timeline() + 1;
        if server.mode == Mode::Standby && server.log.open_timeline(next, id).is_ok() {
            server.mode = Mode::Production;
            server.receiver = None;
            server.streaming = false;
        }
        self.poke(id);
    }

    pub(super) fn start_server(&mut self, id: NodeId) {
        let kept = self.model.has(Mutation::ReceiverKeptOverStart);
        let server = &mut self.state.host_mut(id).server;
        let log = std::mem::take(&mut server.log);
        let received_from = server.received_from;
        let receiver = received_from.filter(|_| kept);
        *server = Server { log, mode: Mode::Standby, receiver, received_from, ..Server::default() };
        if receiver.is_some() {
            self.wal_to(id);
        }
    }

    /// The server has ended.
    pub(super) fn server_gone(&mut self, id: NodeId) {
        let server = &mut self.state.host_mut(id).server;
        server.mode = Mode::Down;
        server.receiver = None;
        server.streaming = false;
        server.waiting.clear();
        self.end_walsenders(id);
    }

    pub(super) fn rewind(&mut self, id: NodeId, source: NodeId) -> Result<Repaired, RepairFailure> {
        if self.mode(source) != Mode::Production || !self.reaches(id, source) {
            return Err(RepairFailure {
                text: "could not connect to the source".to_owned(),
                transient: true,
            });
        }
        let log = self.state.host(source).server.log.clone();
        self.state.host_mut(id).server.log.rewind(&log);
        Ok(Repaired::Rewound)
    }

    fn reaches(&self, id: NodeId, source: NodeId) -> bool {
        self.state.linked(id, source) && self.state.frozen != Some(source)
    }

    /// WAL is being sent to this host.
    pub(super) fn wal_to(&mut self, id: NodeId) {
        let item = Item::Pull(id);
        if !self.state.queue.contains(&item) && !self.state.late.contains(&item) {
            self.state.push(item);
        }
    }

    /// There is new WAL, which is sent to the standbys.
    fn appended(&mut self, id: NodeId) {
        for to in self.state.ids() {
            if self.state.host(to).server.receiver == Some(id) {
                self.wal_to(to);
            }
        }
    }

    fn end_walsenders(&mut self, id: NodeId) {
        for to in self.state.ids() {
            let server = &self.state.host(to).server;
            if server.receiver == Some(id) && server.streaming {
                self.state.host_mut(to).server.streaming = false;
                self.poke(to);
            }
        }
    }

    /// A receiver gets what its source has.
    pub(super) fn pull(&mut self, id: NodeId) {
        let server = &self.state.host(id).server;
        let Some(source) = server.receiver.filter(|_| server.mode == Mode::Standby) else { return };
        let from = &self.state.host(source).server;
        let log =
            from.log.offered_to(self.state.host(id).order.as_ref().map(|(_, order, _)| order)).into_owned();
        let streams = from.sends() && self.reaches(id, source) && server.log.can_stream_from(&log);
        let server = &mut self.state.host_mut(id).server;
        server.streaming = streams;
        if streams {
            if server.log.receive(&log).is_err() {
                self.state.seen.change().parted = true;
            }
            self.flushed(id, source);
            self.consume(id);
        }
        self.poke(id);
        if self.comes_to_its_end(id)
            && let Some((number, ..)) = self.state.host(id).order
        {
            self.agent_is_done(id, number);
        }
    }

    /// A client commits, with a number that no other commit has.
    pub(super) fn commit(&mut self, id: NodeId) {
        self.state.left.commits -= 1;
        let number = 1000 * u64::from(id.0) + self.state.host(id).server.log.records.len() as u64;
        let server = &mut self.state.host_mut(id).server;
        server.log.append(Kind::Commit(number));
        let Position { timeline, lsn } = server.log.end();
        server.waiting.push(Waiting { number, end: lsn, timeline });
        if self.state.host(id).leads() {
            self.wrote(id, timeline, self.state.host(id).term());
        }
        self.appended(id);
        self.acknowledge(id);
        self.consume(id);
        self.poke(id);
    }

    /// The controller of a leader stores the rule for consumers with each message that it sends.
    pub(super) fn store_consumer_rule(&mut self, id: NodeId) {
        let Some(node) = self.state.host(id).node.as_ref().filter(|_| self.model.consumer) else { return };
        let Some(mut rule) = node.consumer_rule() else { return };
        let mut config = node.config().clone();
        if self.model.has(Mutation::ConsumerAwaitsOnlyLiveMembers) {
            for member in node.view().members.iter().filter(|member| !member.online) {
                config.members.entry(member.id).and_modify(|member| member.can_be_leader = false);
            }
            rule = config.consumer_rule(id);
        } else if self.model.has(Mutation::ConsumerTrustsUnsettledConfig) {
            rule = config.consumer_rule(id);
        }
        if self.state.host(id).server.consumer_rule.as_ref() != Some(&rule) {
            self.state.host_mut(id).server.consumer_rule = Some(rule);
            self.consume(id);
        }
    }

    /// Up to where this server sends WAL to a consumer, as `session/consumer.rs` of the extension computes it.
    fn safe_for_consumer(&self, id: NodeId) -> Option<Lsn> {
        let Host { node, server, .. } = self.state.host(id);
        let HistoryEntry { timeline, fork } = *server.log.history.last()?;
        match server.mode {
            Mode::Down => None,
            Mode::Production if self.model.has(Mutation::ConsumerNotHeldBack) => Some(Lsn(u64::MAX)),
            Mode::Draining if self.model.has(Mutation::ConsumerReleasedAtShutdown) => Some(Lsn(u64::MAX)),
            Mode::Production | Mode::Draining => {
                Some(server.consumer_rule.as_ref()?.safe_end(&server.flushed, fork))
            }
            Mode::Standby => {
                let node = node.as_ref()?;
                let version = node.config().version;
                let others =
                    node.view().members.into_iter().filter_map(|member| Some((member.id, member.position?)));
                let positions =
                    others.chain([(id, server.log.end())]).filter(|(_, at)| at.timeline == timeline);
                let flushed: BTreeMap<_, _> = positions.map(|(id, at)| (id, at.lsn)).collect();
                (version.term.0 == timeline)
                    .then(|| node.config().consumer_rule(version.leader).safe_end(&flushed, fork))
            }
        }
    }

    /// A consumer outside of the cluster receives all WAL that this server lets it have.
    fn consume(&mut self, id: NodeId) {
        let Some(safe) = self.model.consumer.then(|| self.safe_for_consumer(id)).flatten() else { return };
        let host = self.state.host(id);
        let known = &self.state.seen.consumed;
        let new = host.server.log.records.iter().filter(|record| record.end <= safe);
        let new: Vec<_> = new
            .filter_map(|record| match record.kind {
                Kind::Commit(number) if !known.contains_key(&number) => {
                    Some((number, Term(host.server.log.end().timeline)))
                }
                _ => None,
            })
            .collect();
        if !new.is_empty() {
            self.state.seen.change().consumed.extend(new);
        }
    }

    /// The walsenders of `source` hear how far this standby has flushed.
    fn flushed(&mut self, id: NodeId, source: NodeId) {
        let end = self.state.host(id).server.log.end().lsn;
        if self.state.host(source).server.flushed.get(&id) != Some(&end) {
            self.state.host_mut(source).server.flushed.insert(id, end);
            self.acknowledge(source);
            self.consume(source);
            self.poke(source);
        }
    }

    /// Acknowledges the commits that enough synchronous standbys have flushed.
    pub(super) fn acknowledge(&mut self, id: NodeId) {
        let host = self.state.host(id);
        let passes = if self.model.leases {
            self.state.gate_open(self.model, id)
        } else {
            host.server.mode == Mode::Production
        };
        if !passes || host.server.waiting.is_empty() {
            return;
        }
        let synced = host.synced(self.model.has(Mutation::RelaxedAtOnce));
        let synced = match &host.rule.max_loss {
            Some(_) if self.model.has(Mutation::BoundNotAwaited) => Lsn(u64::MAX),
            // The model has only bounds in bytes, which need neither a clock nor a history.
            Some(rule) => LossWindow::default().renew(rule.bound, 0, Lsn(0), synced).end,
            None => synced,
        };
        let has_site_copies = |end: Lsn| {
            host.rule.sites.is_met(|id| host.server.flushed.get(&id).is_some_and(|flushed| *flushed >= end))
                || self.model.has(Mutation::SiteCopyNotAwaited)
        };
        let (done, waiting): (Vec<_>, Vec<_>) =
            host.server.waiting.iter().partition(|w| w.end <= synced && has_site_copies(w.end));
        if !done.is_empty() {
            self.state.host_mut(id).server.waiting = waiting;
            let acknowledged = done.into_iter().map(|w| (w.number, Term(w.timeline)));
            self.state.seen.change().acknowledged.extend(acknowledged);
        }
    }
}
