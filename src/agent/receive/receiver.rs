//! Executes the core's orders about the stream of WAL, and the decisions of [`Following`] between those orders.
//!
//! A node votes only when it receives nothing any more. Empty settings alone do not achieve that while replay is busy.
//! The startup process must have proven that it has read them, and the WAL receiver must have been seen stopped. Only
//! then is the end of the WAL read.

use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use biha_core::standby::{Action, Following, Reason, RecoverySnapshot};
use biha_core::{
    Diagnostic, DiagnosticKind, Lsn, Millis, Mode, NodeId, NodeState, OrderId, OrderResult, Position,
    SyncRule, failure, newest_timelines,
};
use biha_io::secret_text::SecretText;
use pgrx::log;

use super::copied_wal::{self, Source};
use super::server_settings::{READ_TIMEOUT, ServerSettings, reload_recovery};
use super::stream::{Stream, is_startup_detached};
use super::{archived_wal, final_replay, force, incomplete_record, restore_command, wal_repair};
use crate::agent::order::{is_superseded, superseded};
use crate::agent::timing::Steps;
use crate::agent::{slots, verification};
use crate::board;
use crate::files::paths;
use crate::files::server_conf::ServerConf;
use crate::members::conninfo;
use crate::pg::processes::wait;
use crate::pg::wal::walreceiver::{self, State};
use crate::pg::wal::walsender;
use crate::pg::{clock, compat, recovery, xlog};
use crate::settings::guc;
use crate::settings::log_level::AGENT;
use crate::wal::{self, begun_segment, end, history, repeated_segment};

/// How long the WAL receiver may take to end. It flushes first.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the agent checks whether the stream from a leader that is shutting down has ended. Writes are paused meanwhile.
pub(super) const AWAIT_END_POLL: Duration = Duration::from_millis(2);

/// What this node receives, and from which leader.
pub struct Receiver {
    settings: ServerSettings,
    following: Option<Following>,
    /// Where the WAL ended when this node had stopped receiving; `None` once more may have arrived.
    end: Option<Position>,
    /// The same position, which remains a lower bound.
    last_end: Option<Position>,
    /// Received WAL that the last promotion could not replay.
    unreadable: Option<Range<Position>>,
    /// The stream that the agent has requested from the leader.
    stream: Option<Stream>,
}

impl Receiver {
    /// Takes over what the server's settings say.
    pub fn new() -> Self {
        Receiver {
            settings: ServerSettings::in_force(),
            following: None,
            end: None,
            last_end: None,
            unreadable: None,
            stream: None,
        }
    }

    /// See [`ServerSettings::check_files`].
    pub fn check_files(&mut self) {
        self.settings.check_files();
    }

    /// See [`ServerSettings::reload_if_due`].
    pub fn reload_if_due(&mut self) -> Option<Duration> {
        self.settings.reload_if_due()
    }

    /// Stops receiving, durably, and reads where the WAL ends. See [`biha_core::Order::StopReceiving`].
    pub fn stop(&mut self, id: OrderId) -> Result<OrderResult, Diagnostic> {
        let mut steps = Steps::new();
        self.stop_all_sources(id, &mut steps)?;
        archived_wal::install_if_requested();
        let end = end::find()?;
        (self.end, self.last_end) = (Some(end.position), Some(end.position));
        verification::check_crashed_wal(end.position)?;
        let max_timeline = end::max_timeline(wal::DIR.as_ref(), end.position.timeline)?;
        steps.done("read");
        self.complete_begun_segments(end.position)?;
        let complete = if end.complete { ", at a shutdown checkpoint" } else { "" };
        AGENT.log(&format!("stopped receiving WAL at {}{complete} ({steps})", end.position));
        let history = newest_timelines(history::read_as_postgresql(end.position.timeline)?);
        Ok(OrderResult::Stopped { position: end.position, complete: end.complete, max_timeline, history })
    }

    /// Replays the WAL up to the end that was reported to the controller. See [`final_replay`].
    pub fn replay_to_end(&mut self, is_canceled: impl Fn() -> bool) -> Result<(), Diagnostic> {
        let end = self.end.map_or_else(|| end::find().map(|end| end.position), Ok).map_err(Diagnostic::of)?;
        let mut replayed = final_replay::advance_to(end, &is_canceled)?;
        while replayed < end {
            self.unreadable = Some(replayed..end);
            replayed = wal_repair::replay_past(replayed, end, &is_canceled)?.ok_or_else(|| {
                format!("could not read the WAL at {replayed}, although it was received up to {end}")
            })?;
        }
        self.unreadable = None;
        Ok(())
    }

    /// Lets PostgreSQL find all WAL before `end` if the stream has ended while it repeated the beginning of a segment for a
    /// new timeline.
    fn complete_begun_segments(&self, end: Position) -> Result<(), Diagnostic> {
        let completed = begun_segment::complete_up_to(wal::DIR.as_ref(), end, xlog::segment_size())
            .map_err(|e| failure!("could not complete a WAL segment: {e}"))?;
        if !completed.is_empty() {
            log!("completed WAL segments that were received in part: {}", completed.join(", "));
            recovery::wake();
        }
        Ok(())
    }

    /// See [`biha_core::Order::Fetch`]. It uses no replication slot: the voter `from` keeps the WAL by a slot for
    /// this node, but after a change of members that slot may not exist yet.
    pub fn fetch(
        &mut self,
        id: OrderId,
        from: NodeId,
        until: Position,
        timeout: Millis,
        is_promoted: bool,
    ) -> Result<OrderResult, Diagnostic> {
        let mut steps = Steps::new();
        self.stop_all_sources(id, &mut steps)?;
        let end = end::find()?.position;
        if end < until {
            let copy = |directory, end| {
                copied_wal::copy(Source::Member(from, directory), end, until, || is_superseded(id))
                    .map_err(|text| if is_superseded(id) { superseded() } else { text })
            };
            let fetched = if is_referee(from) {
                // Its server has another database system, so its WAL senders could not send this WAL.
                copy(paths::RECEIVED_WAL, end)
            } else if is_promoted {
                copy(wal::DIR, end)
            } else {
                if !is_startup_detached() {
                    reload_recovery();
                    self.settings.await_startup(id, |_| is_startup_detached())?;
                }
                let stream = Stream { source: from, slot: None, from: end, target: until.timeline };
                match stream.fetch(until, Duration::from_millis(timeout), || is_superseded(id)) {
                    // A standby sends no WAL of a timeline that its replay has not reached, and needs a free WAL sender.
                    Err(_) if walreceiver::state().awaits_request() && !is_superseded(id) => {
                        stop_walreceiver(id)?;
                        copy(wal::DIR, end::find()?.position)
                    }
                    streamed => streamed,
                }
            };
            steps.done("fetch");
            // The WAL is verified even if the order was superseded, because the next order reports its end.
            stop_walreceiver_unless(|| false)?;
            end::verify_fetched(end)?;
            // A fetch that has failed may not have brought the history file, and replay then stays on the old timeline.
            incomplete_record::abandon(end, &history::read_as_postgresql(until.timeline)?)?;
            match fetched {
                Ok(()) => {
                    AGENT.log(&format!("fetched the WAL from {end} to {until} from node {from} ({steps})"));
                }
                Err(error) if error.kind == DiagnosticKind::Canceled => {}
                Err(text) => {
                    log!("could not fetch the WAL from {end} to {until} from node {from}: {text}");
                }
            }
        }
        self.stop(id)
    }

    /// See [`biha_core::Order::AwaitEnd`].
    pub fn await_end(&mut self, id: OrderId) -> Result<OrderResult, Diagnostic> {
        let has_relay = self
            .following
            .as_ref()
            .is_some_and(|state| state.source().is_some_and(|id| id != state.leader()));
        loop {
            if is_superseded(id) {
                return Err(superseded());
            }
            // A relay does not end the stream when the leader has stopped.
            let may_have_ended = has_relay || !walreceiver::is_streaming();
            if may_have_ended && end::find().is_ok_and(|end| end.complete) {
                break;
            }
            if has_relay && walreceiver::state().awaits_request() {
                recovery::wake();
            }
            wait::latch(AWAIT_END_POLL);
        }
        self.stop(id)
    }

    /// See [`biha_core::Order::AwaitSealedEnd`].
    pub fn await_sealed_end(&mut self, id: OrderId, end: Position) -> Result<OrderResult, Diagnostic> {
        while !wait::until(AWAIT_END_POLL, || walreceiver::received().lsn >= end.lsn) {
            if is_superseded(id) {
                return Err(superseded());
            }
        }
        self.stop(id)
    }

    /// See [`biha_core::Order::Follow`].
    pub fn follow(&mut self, id: OrderId, leader: NodeId) -> Result<OrderResult, Diagnostic> {
        if !recovery::in_progress() {
            return Err("the server is not in recovery".into());
        }
        // PostgreSQL assumes that all received WAL is in pg_wal, so a missing file would cause a PANIC as soon as a stream begins.
        if let Some(Range { start, end }) = self.unreadable {
            copied_wal::copy(Source::Member(leader, wal::DIR), start, end, || is_superseded(id))
                .map_err(|e| failure!("could not replace the unreadable WAL at {start}: {e}"))?;
            log!("replaced the unreadable WAL from {start} to {end} with that of node {leader}");
            self.unreadable = None;
        }
        if let Some((end, status)) = self.end.zip(board::status()) {
            incomplete_record::abandon(end, &status.leader_history)?;
        }
        // After a canceled switchover the order is repeated, and the agent's stream continues.
        if self.following.as_ref().is_some_and(|state| state.leader() == leader && state.source().is_none()) {
            return Ok(OrderResult::Done);
        }
        if is_startup_detached() {
            stop_walreceiver(id)?;
        }
        let mut steps = Steps::new();
        self.settings.put_in_force(id, self.conf_with_source(Some(leader))?, &mut steps)?;
        self.following = Some(Following::new(clock::boottime(), leader));
        AGENT.log(&format!("following node {leader} ({steps})"));
        Ok(OrderResult::Done)
    }

    /// Makes sure that no more WAL comes, neither from a leader nor from the archive.
    pub fn stop_all_sources(&mut self, id: OrderId, steps: &mut Steps) -> Result<(), Diagnostic> {
        (self.following, self.stream) = (None, None);
        if !recovery::in_progress() {
            return Err("the server is not in recovery".into());
        }
        self.settings.put_in_force(id, self.conf_with_source(None)?, steps)?;
        stop_walreceiver(id)?;
        steps.done("receiver");
        Ok(())
    }

    /// On a single node with a strict level, only `synchronous_standby_names` makes commits wait. Waits until that setting is in force.
    pub fn await_standby_names(&mut self) -> Result<(), Diagnostic> {
        let rule = board::status().map(|status| status.sync).unwrap_or_default();
        if rule.standbys == 0 || rule.enforced {
            return Ok(());
        }
        let synchronous_standby_names = synchronous_standby_names(&rule);
        self.settings.update(ServerConf { synchronous_standby_names, ..self.settings.conf().clone() });
        if !wait::until(READ_TIMEOUT, walsender::commits_wait) {
            return Err("the checkpointer did not read synchronous_standby_names".into());
        }
        Ok(())
    }

    /// The settings with which the startup process streams from this member or from none, and does not use the archive.
    fn conf_with_source(&self, source: Option<NodeId>) -> Result<ServerConf, Diagnostic> {
        Ok(ServerConf {
            primary_conninfo: source.map(conninfo::for_streaming).transpose()?.unwrap_or_default(),
            primary_slot_name: source.map(|_| guc::node_id().server_name()).unwrap_or_default(),
            blank_restore_command: true,
            ..self.settings.conf().clone()
        })
    }

    /// The work between orders. It keeps WAL arriving, and keeps the server's settings as the cluster's state requires.
    pub fn maintain(&mut self, status: &board::Status) {
        if !recovery::in_progress() {
            (self.following, self.stream) = (None, None);
        }
        if let Err(text) = self.step(status) {
            AGENT.detail(|| format!("could not stream WAL while replay is held up: {text}"));
        }
        self.publish_restored(status);
        let with_source =
            self.following.as_ref().and_then(|state| self.conf_with_source(state.source()).ok());
        let mut conf = with_source.unwrap_or_else(|| self.settings.conf().clone());
        conf.synchronous_standby_names = synchronous_standby_names(&status.sync);
        if compat::HAS_FAILOVER_SLOTS {
            conf.synchronized_standby_slots = slots::members::awaited_by_logical(status).join(", ");
        }
        (conf.blank_restore_command, conf.restore_command) = self.restore_command(status);
        conf.looks_read_only = is_fenced(status);
        self.settings.update(conf);
        self.prepare_new_timeline(status);
    }

    /// Uses the time in which the elected node is promoted. Its first commit will wait for the first file of its timeline.
    fn prepare_new_timeline(&self, status: &board::Status) {
        let awaits_promotion =
            status.leader.is_some_and(|leader| leader != status.node) && status.leader_history.is_empty();
        let is_stopped = self.following.is_none() && walreceiver::state() == State::Stopped;
        if let Some(end) = self.end.filter(|_| awaits_promotion && is_stopped && status.sync.standbys > 0)
            && let Err(error) = repeated_segment::prepare(end)
        {
            AGENT.detail(|| format!("could not copy the WAL segment that ends at {end}: {error}"));
        }
    }

    fn publish_restored(&self, status: &board::Status) {
        let published = &board::agent().restored;
        // While recovery reads ahead, it does not notice that the command has been withdrawn.
        let from_archive = self
            .following
            .as_ref()
            .filter(|state| state.uses_archive() || recovery::in_restore_command().is_some());
        let restored =
            from_archive.and_then(|_| restore_command::restored(status.term.0, Lsn(published.load(SeqCst))));
        published.store(restored.unwrap_or_default().0, SeqCst);
    }

    fn observe(&self, status: &board::Status, leader: NodeId) -> RecoverySnapshot {
        let conf = self.settings.conf();
        let known_ends = [self.last_end, recovery::replayed()].into_iter().flatten();
        let furthest = known_ends.map(|end| end.lsn).fold(walreceiver::received().lsn, Ord::max);
        RecoverySnapshot {
            // These two come first: once they hold, the startup process cannot start a receiver after its state was read.
            has_no_source: conf.primary_conninfo.is_empty()
                && conf.blank_restore_command
                && self.settings.is_read(),
            is_detached: is_startup_detached(),
            receiver: walreceiver::state(),
            replay: recovery::activity(),
            is_consistent: recovery::is_consistent(),
            timeline: status.term.0,
            hears_leader: status.is_leader_online(),
            leader_lacks_wal: furthest < status.leaders_oldest_wal,
            commits_wait: status.commits_need_stream,
            is_stalled: status.is_stalled(status.node),
            relay: status.wal_sources.get(&status.node).copied().filter(|_| status.leader == Some(leader)),
        }
    }

    fn step(&mut self, status: &board::Status) -> Result<(), Diagnostic> {
        let seen = self.following.as_ref().map(|state| self.observe(status, state.leader()));
        let Some((state, seen)) = self.following.as_mut().zip(seen) else { return Ok(()) };
        let (leader, before) = (state.leader(), state.source());
        let action = state.step(clock::boottime(), &seen);
        if let Some(source) = state.source() {
            self.stream = None;
            if before != Some(source) {
                AGENT.log(&format!("receiving WAL from node {source}"));
            }
        }
        if seen.receiver != State::Stopped || state.uses_archive() {
            self.end = None;
        }
        if self.stream.is_some() {
            walreceiver::allow_new_segments();
        }
        match action {
            None => {}
            Some(Action::WakeStartup) => recovery::wake(),
            Some(Action::ReloadStartup) => drop(reload_recovery()),
            Some(Action::CancelQueries) => {
                force::unblock_startup(Reason::NoWal, "commits wait for this node's broken stream")
            }
            Some(Action::StopReceiver) => walreceiver::terminate(),
            Some(Action::RequestStream) => self.request_stream(leader, status)?,
            Some(Action::RequestNextTimeline) => self.stream.iter().try_for_each(Stream::advance)?,
            Some(Action::CompleteSegments) => self.complete_begun_segments(end::find()?.position)?,
        }
        Ok(())
    }

    fn request_stream(&mut self, leader: NodeId, status: &board::Status) -> Result<(), Diagnostic> {
        if let Some(stream) = &self.stream {
            return stream.request(walreceiver::received().max(stream.from.into()));
        }
        // A short stream may have come and gone between two steps.
        let known = self.end.filter(|end| walreceiver::received() <= (*end).into());
        let from = known.map_or_else(|| end::find().map(|end| end.position), Ok)?;
        AGENT.log(&format!("streaming from node {leader} at {from}, though there is WAL left to replay"));
        let slot = Some(guc::node_id().server_name());
        self.stream.insert(Stream { source: leader, slot, from, target: status.term.0 }).request(from.into())
    }

    /// Is `restore_command` to be blank, and if not, which value replaces the operator's?
    ///
    /// The archive may have WAL that the cluster has abandoned, and that of a server which was restored from a backup and archives into
    /// the same place. So the command is limited to the leader's history.
    fn restore_command(&self, status: &board::Status) -> (bool, Option<String>) {
        // A leader restores nothing. If it is later started without biha, this file must not hide the operator's
        // command.
        if !recovery::in_progress() {
            return (false, None);
        }
        let is_needed = self.following.as_ref().is_some_and(Following::uses_archive);
        let Some(replayed) = recovery::replayed().filter(|_| is_needed) else { return (true, None) };
        // A leader sends its history file before any WAL, also if it has no WAL for this node.
        let chain = history::read_as_postgresql(status.term.0).unwrap_or_default();
        let command = if history::contains(&chain, replayed) {
            recovery::restore_command(paths::SERVER_CONF)
        } else {
            None
        };
        let limited = |command: SecretText| {
            restore_command::limited(command.expose(), &chain, replayed.timeline, xlog::segment_size())
        };
        let command = command.map(limited);
        (command.is_none(), command)
    }

    /// How soon [`Receiver::maintain`] is to be called again; `None` if there is no hurry.
    pub fn next_due(&self) -> Option<Duration> {
        let due = self.following.as_ref()?.next_step()?;
        Some(Duration::from_millis(due.saturating_sub(clock::boottime())))
    }
}

fn is_referee(member: NodeId) -> bool {
    let status = board::status();
    status.is_some_and(|status| status.config.members.get(&member).is_some_and(|m| m.mode != Mode::Regular))
}

/// Is this node a leader that may not confirm commits, and not just for a moment? A hand-over does not count: the reload would make
/// every session read the configuration files during the write pause.
fn is_fenced(status: &board::Status) -> bool {
    let own = status.members.iter().find(|member| member.id == status.node);
    let read_only = own.is_some_and(|own| own.state == NodeState::LeaderRo);
    read_only && !status.lease_renewable && status.hands_over_to.is_none() && !recovery::in_progress()
}

/// Ends the WAL receiver and waits until it has stopped. The settings in force must keep it from coming back.
fn stop_walreceiver(id: OrderId) -> Result<(), Diagnostic> {
    stop_walreceiver_unless(|| is_superseded(id))
}

fn stop_walreceiver_unless(is_superseded: impl Fn() -> bool) -> Result<(), Diagnostic> {
    let stopped = wait::until(STOP_TIMEOUT, || {
        let stopped = walreceiver::state() == State::Stopped;
        if !stopped {
            walreceiver::terminate();
        }
        stopped || is_superseded()
    });
    match walreceiver::state() {
        State::Stopped => Ok(()),
        _ if stopped => Err(superseded()),
        _ => {
            // This node can neither vote nor connect again while that process exists.
            let fault = "the WAL receiver did not exit";
            if let Err(obstacle) = force::restart(Reason::HungProcess, fault) {
                log!("the server is not restarted: {obstacle}");
            }
            Err(fault.into())
        }
    }
}

/// The value of `synchronous_standby_names`: `ANY k (...)`. It is the same on every node. So it has this node's own
/// name, too, which never connects to itself.
pub fn synchronous_standby_names(rule: &SyncRule) -> String {
    let names: Vec<_> = rule.members.iter().map(|id| id.server_name()).collect();
    match rule.standbys {
        0 => String::new(),
        _ if names.is_empty() => String::new(),
        count => format!("ANY {count} ({})", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_of_the_members_counts_as_synchronous() {
        let names = |standbys, members: &[u32]| {
            let members = members.iter().copied().map(NodeId).collect();
            synchronous_standby_names(&SyncRule { standbys, members, enforced: true })
        };
        assert_eq!(names(0, &[1, 3]), "");
        assert_eq!(names(1, &[1, 3]), "ANY 1 (biha_node_1, biha_node_3)");
        assert_eq!(names(1, &[]), "");
    }
}
