//! The simulated PostgreSQL server of a host, and the agent that carries out orders on it.

use biha_core::*;

use super::wal::{Kind, Log};
use super::{After, CHECKPOINT, Cluster, DRAIN, LATENCY, LEADERS_ANSWER, Mutation, PROMOTE, What, say};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    #[default]
    Down,
    Starting,
    Standby,
    Production,
    /// The server shuts down: it has no backends any more, but its walsenders still send.
    Draining,
}

/// What the sessions share under `max_loss`.
#[derive(Debug, Default)]
pub struct Exposure {
    window: LossWindow,
    allowance: Allowance,
    acknowledged: Lsn,
    pub replicated: Lsn,
}

impl Exposure {
    pub fn acknowledges(&mut self, bound: MaxLoss, now: Millis, end: Lsn) -> bool {
        if !self.allowance.covers(end, || now) {
            self.allowance = self.window.renew(bound, now, self.acknowledged, self.replicated);
        }
        let is_covered = self.allowance.covers(end, || now);
        if is_covered {
            self.acknowledged = end;
        }
        is_covered
    }
}

/// A commit whose client waits.
#[derive(Clone, Copy, Debug)]
pub struct Waiting {
    pub number: u64,
    /// Number of records in the WAL up to this commit.
    pub at: usize,
}

#[derive(Debug, Default)]
pub struct Server {
    pub log: Log,
    pub mode: Mode,
    /// The leader that it was told to follow.
    pub leader: Option<NodeId>,
    /// The node in primary_conninfo.
    pub receiver: Option<NodeId>,
    pub streaming: bool,
    pub checkpointed: bool,
    pub no_walsenders: bool,
    pub pulling: bool,
    /// The last order to stop the WAL receiver has failed.
    pub stop_has_failed: bool,
    /// Replay is delayed, and has not left this timeline.
    pub replay_timeline: Option<Timeline>,
    /// When the next 64 kB arrive over a slow link.
    pub arrival: Option<Millis>,
    /// Number of records that survive a loss of power.
    pub on_disk: usize,
    /// Consumers of the leader's slots could not go on here.
    pub lacks_slots: bool,
    pub has_consumers: bool,
    /// An fsync of WAL is under way.
    pub flushing: bool,
    /// Recovery is consistent with this number of records.
    pub consistent_from: usize,
    /// The number of records with which it started.
    pub at_start: usize,
    /// The node from which it streamed before. Used by a mutation only.
    pub former: Option<NodeId>,
    /// According to the control file, the server has been in production.
    pub was_primary: bool,
    /// Commits that wait for synchronous standbys.
    pub unacknowledged: Vec<Waiting>,
    pub exposure: Exposure,
}

impl Server {
    /// Leaves recovery. PostgreSQL flushes the first record of the new timeline before it updates the control
    /// file.
    fn leave_recovery(&mut self) {
        self.mode = Mode::Production;
        self.was_primary = true;
        self.replay_timeline = None;
        self.on_disk = self.log.records.len();
        self.receiver = None;
        self.streaming = false;
    }

    /// Starts the server, always as a standby without primary_conninfo. WAL that is in the files after a
    /// crash is flushed first.
    pub fn start(&mut self) {
        let log = std::mem::take(&mut self.log);
        let (on_disk, consistent_from) = (log.records.len(), self.consistent_from);
        let at_start = on_disk;
        *self = Server { log, mode: Mode::Starting, on_disk, consistent_from, at_start, ..Server::default() };
    }

    pub fn status(&self) -> ServerStatus {
        let up = matches!(self.mode, Mode::Standby | Mode::Production | Mode::Draining);
        ServerStatus {
            in_production: matches!(self.mode, Mode::Production),
            consistent: up && self.log.records.len() >= self.consistent_from,
            streaming: self.streaming,
            archived_timeline: 0,
            has_archived_wal: false,
            checkpointed: self.checkpointed,
            disk_sick: false,
            disk_full: false,
            lacks_slots: self.lacks_slots,
            has_new_slot_list: false,
            has_consumers: self.has_consumers,
            commits_await_replay: false,
            sealed_at: None,
            decodes: false,
            written: Lsn(0),
            replay: if up && self.replay_timeline.is_none() { Replay::AwaitsWal } else { Replay::Busy },
            oldest_wal: Lsn(0),
            flushed: Lsn(0),
            sync_flushed: Lsn(0),
            counts_former_standbys: false,
            min_recovery_point: self.log.end().lsn,
            requested_timeline: self.replay_timeline.map_or(0, |_| self.log.end().timeline),
            // PostgreSQL reports the received LSN with the timeline that is being replayed.
            position_hint: up.then(|| Position {
                timeline: self.replay_timeline.unwrap_or(self.log.end().timeline),
                ..self.log.end()
            }),
        }
    }

    /// Does PostgreSQL let clients in?
    pub(super) fn takes_sessions(&self) -> bool {
        self.mode == Mode::Production || self.log.tells_transactions(self.at_start)
    }

    /// Does it write WAL of its own?
    pub(super) fn produces(&self) -> bool {
        matches!(self.mode, Mode::Production | Mode::Draining)
    }

    pub(super) fn sends(&self) -> bool {
        matches!(self.mode, Mode::Standby | Mode::Production | Mode::Draining) && !self.no_walsenders
    }
}

/// The name of an order, without its contents.
pub fn name(order: &Order) -> &'static str {
    match order {
        Order::StopReceiving => "StopReceiving",
        Order::Fetch { .. } => "Fetch",
        Order::Follow { .. } => "Follow",
        Order::AwaitEnd | Order::AwaitSealedEnd(_) => "AwaitEnd",
        Order::PrepareHandover { .. } => "PrepareHandover",
        Order::Promote { .. } => "Promote",
        Order::Restart { .. } | Order::SealAndRestart => "Restart",
        Order::Reclone { .. } => "Reclone",
        Order::InstallRestore => "InstallRestore",
        Order::EndWalsenders => "EndWalsenders",
    }
}

impl Cluster {
    pub(super) fn order(&mut self, id: NodeId, number: OrderId, order: Order) {
        say!(self, id, "orders {order:?}");
        self.check_order(id, &order);
        let usual = match order {
            Order::StopReceiving | Order::Follow { .. } => 25,
            Order::Promote { .. } => PROMOTE,
            Order::PrepareHandover { .. } => 20,
            Order::Restart { .. }
            | Order::SealAndRestart
            | Order::Reclone { .. }
            | Order::InstallRestore
            | Order::EndWalsenders => 5,
            Order::AwaitEnd | Order::AwaitSealedEnd(_) => 0,
            Order::Fetch { timeout, .. } => timeout,
        };
        let mut delay = usual;
        if !self.order_delay.is_empty() {
            delay = self.order_delay.get(&(id, name(&order))).copied().unwrap_or(usual);
        }
        if self.chaos.jitter > 0 && delay > 0 {
            delay = delay / 4 + self.rng.below(delay * 3);
        }
        if self.demotion_is_hidden(id, &order) {
            delay += 3 * self.host(id).disk.config.settings.election_timeout();
        }
        let life = self.host(id).life;
        let waits = matches!(order, Order::AwaitEnd | Order::AwaitSealedEnd(_));
        if let Order::Fetch { from, .. } = order {
            self.fetch(id, from);
        }
        self.host_mut(id).order = Some((number, order));
        if waits {
            self.after(0, What::AwaitEnds(id, life, number));
        } else {
            self.after(delay, What::Agent(id, life, number));
        }
    }

    /// [`Mutation::ProductionVotes`]
    fn demotion_is_hidden(&mut self, id: NodeId, order: &Order) -> bool {
        let demotion = matches!(order, Order::Restart { rewind: None, drain: false });
        if !demotion || !self.mutated(Mutation::ProductionVotes) {
            return false;
        }
        let host = self.host_mut(id);
        host.hides_production = true;
        let life = host.life;
        // Makes the controller read the server's status again.
        self.after(0, What::Checkpointed(id, life));
        true
    }

    /// Carries out an order when its time has come.
    pub(super) fn agent(&mut self, id: NodeId, life: u64, number: OrderId) {
        if self.host(id).life != life || self.host(id).controller.is_none() {
            return;
        }
        // A fetch continues for as long as WAL arrives.
        let host = self.host(id);
        if let Some((_, Order::Fetch { until, timeout, .. })) =
            host.order.as_ref().filter(|(n, _)| *n == number)
            && host.server.arrival > Some(self.now)
            && host.server.log.end() < *until
        {
            return self.after(*timeout, What::Agent(id, life, number));
        }
        let Some((_, order)) = self.host_mut(id).order.take_if(|(n, _)| *n == number) else { return };
        let fails = match self.order_fails.is_empty() {
            true => None,
            false => self.order_fails.get(&(id, name(&order))).cloned(),
        };
        let fails = fails.or_else(|| {
            let chance = self.chaos.failing_orders;
            self.rng.of_1000(chance).then(|| "as the seed will".to_owned())
        });
        self.host_mut(id).server.stop_has_failed = fails.is_some() && order == Order::StopReceiving;
        if let Some(text) = fails {
            say!(self, id, "fails to {}", name(&order));
            self.step(id, Input::Done(number, OrderResult::Failed(text)));
            return;
        }
        let result = match order {
            Order::StopReceiving | Order::AwaitEnd | Order::AwaitSealedEnd(_) | Order::Fetch { .. } => {
                self.stop_receiving(id)
            }
            Order::Follow { leader } => {
                let host = self.host_mut(id);
                (host.server.leader, host.server.receiver) = (Some(leader), Some(leader));
                host.server.pulling = true;
                self.after(LATENCY, What::Pull(id));
                OrderResult::Done
            }
            Order::PrepareHandover { .. } => OrderResult::Done,
            Order::Promote { timeline, .. } => self.promote(id, timeline),
            Order::EndWalsenders => {
                self.end_walsenders(id);
                OrderResult::Done
            }
            Order::Restart { rewind, drain } => {
                self.begin_exit(id, drain, After::Start(rewind));
                return;
            }
            Order::SealAndRestart if !self.seals => {
                self.begin_exit(id, true, After::Start(None));
                return;
            }
            Order::SealAndRestart => {
                let host = self.host_mut(id);
                host.server.mode = Mode::Draining;
                host.told.sealed_at = Some(host.server.log.end().lsn);
                let sealed = host.told;
                self.step(id, Input::Server(sealed));
                self.begin_exit(id, true, After::Start(None));
                return;
            }
            // The simulated server has no copy, so it starts with its old database.
            Order::InstallRestore => {
                self.begin_exit(id, true, After::Start(None));
                return;
            }
            // A re-clone replaces the simulated WAL by the leader's, as a rewind does.
            Order::Reclone { leader, .. } => {
                self.begin_exit(id, false, After::Start(Some(leader)));
                return;
            }
        };
        self.step(id, Input::Done(number, result));
        self.poke(id);
    }

    /// The running nodes tell this node that they are of the current release.
    pub fn announce_revisions(&mut self, to: NodeId) {
        for from in self.ids().into_iter().filter(|from| *from != to) {
            let Some(node) = &self.host(from).controller else { continue };
            let HardState { cluster, incarnation, term, voted_for, .. } = *node.hard();
            let (tag, message) = (node.memory().tag, Message::Reads(wire::REVISION));
            self.step(
                to,
                Input::Message(Envelope { cluster, from, to, incarnation, tag, term, voted_for, message }),
            );
        }
    }

    /// Streams from another standby.
    fn fetch(&mut self, id: NodeId, from: NodeId) {
        if self.mutated(Mutation::NothingFetched) {
            return;
        }
        let server = &mut self.host_mut(id).server;
        server.receiver = Some(from);
        server.pulling = true;
        self.after(LATENCY, What::Pull(id));
    }

    /// Ends the wait for the end of a stream, if that has ended with a shutdown checkpoint or has brought the
    /// expected WAL.
    pub(super) fn await_ends(&mut self, id: NodeId, life: u64, number: OrderId) {
        let host = self.host(id);
        let end = |order: &Order| match order {
            Order::Fetch { until, .. } | Order::AwaitSealedEnd(until) => host.server.log.end() >= *until,
            _ => host.server.log.complete(),
        };
        let ends = host.order.as_ref().is_some_and(|(n, order)| *n == number && end(order));
        if host.life == life && ends {
            let awaits = matches!(host.order, Some((_, Order::AwaitEnd)));
            let delay = self.order_delay.get(&(id, "AwaitEnd")).copied().filter(|_| awaits);
            self.after(delay.unwrap_or(0), What::Agent(id, life, number));
        }
    }

    fn stop_receiving(&mut self, id: NodeId) -> OrderResult {
        let goes_on = self.mutated(Mutation::ReceiverGoesOn);
        let overlooks = self.mutated(Mutation::HistoryFilesOverlooked);
        if self.mutated(Mutation::OldLeaderFollowed) {
            let host = self.host_mut(id);
            host.server.former = host.server.receiver;
            let timeout = host.disk.config.settings.election_timeout();
            self.after(timeout, What::Pull(id));
        }
        let server = &mut self.host_mut(id).server;
        server.leader = None;
        if !goes_on {
            server.receiver = None;
            server.streaming = false;
        }
        // Before it ends, the receiver flushes what it has written.
        server.on_disk = server.log.records.len();
        let position = server.log.end();
        let max_timeline = if overlooks { position.timeline } else { server.log.max_timeline() };
        let history =
            server.log.history.iter().copied().filter(|entry| entry.timeline <= position.timeline).collect();
        OrderResult::Stopped { position, complete: server.log.complete(), max_timeline, history }
    }

    fn promote(&mut self, id: NodeId, timeline: Timeline) -> OrderResult {
        let server = &self.host(id).server;
        if server.mode == Mode::Production {
            // The server was promoted by hand in the meantime.
            return OrderResult::Promoted { history: server.log.history.clone() };
        }
        let next_free = self.mutated(Mutation::NextFreeTimeline);
        let free = self.host(id).server.log.max_timeline() + 1;
        let number = if next_free { free } else { timeline };
        self.check_promotion(id, number);
        if self.host(id).disk.full {
            return OrderResult::Failed("no space is left on the device".to_owned());
        }
        let host = self.host_mut(id);
        if let Err(text) = host.server.log.open_timeline(number, id) {
            say!(self, id, "cannot promote: {text}");
            return OrderResult::Failed(text);
        }
        host.server.leave_recovery();
        host.server.checkpointed = false;
        let (life, mut history) = (host.life, host.server.log.history.clone());
        say!(self, id, "in production on timeline {number}");
        if let Some(last) = history.last_mut() {
            last.timeline = timeline;
        }
        self.checks.gates_changed = true;
        self.after(CHECKPOINT, What::Checkpointed(id, life));
        self.appended(id);
        OrderResult::Promoted { history }
    }

    /// A client begins a transaction with very many subtransactions, or ends it.
    pub fn batch(&mut self, id: NodeId, open: bool) -> bool {
        let server = &mut self.host_mut(id).server;
        let serves = server.mode == Mode::Production;
        if serves {
            server.log.append(Kind::Batch { open });
            self.appended(id);
        }
        serves
    }

    /// Is this node in the primary_conninfo of another one?
    pub fn is_source(&self, id: NodeId) -> bool {
        self.hosts.values().any(|h| h.server.receiver == Some(id))
    }

    /// Calls pg_promote(): the server opens the next free timeline.
    pub fn promote_by_hand(&mut self, id: NodeId) {
        if self.opens_by_hand(id) {
            self.poke(id);
        }
    }

    /// Calls pg_promote(), and cuts the power before the controller notices.
    pub fn promotion_goes_unseen(&mut self, id: NodeId) {
        if self.opens_by_hand(id) {
            self.kill_host(id);
        }
    }

    fn opens_by_hand(&mut self, id: NodeId) -> bool {
        let server = &mut self.host_mut(id).server;
        let next = server.log.max_timeline() + 1;
        let opens = server.mode == Mode::Standby && server.log.open_timeline(next, id).is_ok();
        if opens {
            server.leave_recovery();
            self.promoted_by_hand = true;
            say!(self, id, "in production on timeline {next}, by hand");
        }
        opens
    }

    /// Calls pg_promote(), and cuts the power when only the history file is on disk.
    pub fn promotion_breaks_off(&mut self, id: NodeId) {
        let log = &mut self.host_mut(id).server.log;
        let next = log.max_timeline() + 1;
        log.files.insert(next);
        say!(self, id, "has a history file of timeline {next}, by hand");
        self.kill_host(id);
    }

    /// The server begins to shut down. The controller says good-bye and ends.
    pub(super) fn begin_exit(&mut self, id: NodeId, drain: bool, after: After) {
        self.step(id, Input::Stop(Goodbye::CleanStop));
        let host = self.host_mut(id);
        if !host.controller.as_ref().is_some_and(Node::awaits_leaders_answer) {
            return self.leave(id, drain, after);
        }
        // The WAL receiver and the agent end at once.
        (host.server.leader, host.server.receiver, host.server.streaming, host.order) =
            (None, None, false, None);
        let life = host.life;
        self.after(LEADERS_ANSWER + 2 * self.net.line.1, What::Leave(id, life, drain, after));
    }

    /// The controller of a server that shuts down ends.
    pub(super) fn leave(&mut self, id: NodeId, drain: bool, after: After) {
        self.controller_gone(id);
        let host = self.host_mut(id);
        let life = host.life;
        if host.server.mode == Mode::Production {
            host.server.log.append(Kind::Shutdown(id));
            host.server.mode = Mode::Draining;
        }
        if drain {
            self.appended(id);
        } else {
            self.host_mut(id).server.no_walsenders = true;
        }
        let until = if drain { self.now + DRAIN } else { 0 };
        self.after(5, What::Exit(id, life, until, after));
    }

    /// The server has ended. If the host still runs, the standbys notice that their streams end.
    pub(super) fn server_gone(&mut self, id: NodeId) {
        let host = self.host_mut(id);
        host.server.mode = Mode::Down;
        host.server.receiver = None;
        host.server.streaming = false;
        host.gate = 0;
        host.ghost = false;
        if host.power {
            self.end_walsenders(id);
        }
    }
}
