//! From which leader this node receives WAL, and the proof that it receives none.
//!
//! A node votes only when it receives nothing any more. Empty settings alone do not achieve that while replay is busy.
//! The startup process must have proven that it has read them, and the WAL receiver must have been seen stopped. Only
//! then is the end of the WAL read.

use std::ops::Range;
use std::time::{Duration, Instant};

use biha_core::{
    Millis, Mode, NodeId, NodeState, OrderId, OrderResult, Position, SyncRule, newest_timelines,
};
use pgrx::log;

use super::server_settings::ServerSettings;
use super::startup_process::{SETTLING_TIME, Wakeups};
use super::stream::Stream;
use super::wal_source::WalSource;
use super::{copied_wal, final_replay, incomplete_record, restore_command, wal_repair};
use crate::agent::order::{OrderError, is_superseded};
use crate::agent::timing::Steps;
use crate::agent::{slots, verification};
use crate::files::paths;
use crate::files::server_conf::ServerConf;
use crate::members::conninfo;
use crate::pg::walreceiver::{self, State};
use crate::pg::{compat, recovery, wait, xlog};
use crate::settings::guc;
use crate::settings::log_level::AGENT;
use crate::wal::{self, begun_segment, end, history};
use crate::{board, lifecycle};

/// How long the WAL receiver may take to end. It flushes first.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// If the startup process has requested no WAL for so long after a change of leader, the agent requests it.
const REPLAY_TIMEOUT: Duration = Duration::from_millis(500);
/// How often the agent checks a stream that it has begun, until that is on its leader's timeline.
const STREAM_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How often the agent checks whether the stream from a leader that is shutting down has ended. Writes are paused meanwhile.
pub(super) const AWAIT_END_POLL: Duration = Duration::from_millis(2);

/// A WAL receiver whose leader refuses to send WAL seems to stream, but ends within this time.
pub(super) const REFUSAL_TIMEOUT: Duration = Duration::from_millis(300);

/// What this node receives, and from which leader.
pub struct Receiver {
    settings: ServerSettings,
    /// The leader that this process follows, and the order to do so.
    leader: Option<(NodeId, OrderId)>,
    /// Who sends the leader's WAL.
    source: WalSource,
    /// Where the WAL ended when this node had stopped receiving; `None` once more has come since.
    end: Option<Position>,
    /// Received WAL that the last promotion could not replay.
    unreadable: Option<Range<Position>>,
    /// The stream that this process has begun, as the startup process still has much to replay.
    stream: Option<Stream>,
    /// Set as long as a new leader's timeline is not streamed yet, and after a stream broke.
    wakeups: Option<Wakeups>,
    /// WAL was being streamed at the last check.
    was_streaming: bool,
    /// The WAL receiver that streams, and when it was first seen.
    process: Option<(i32, Instant)>,
    /// When WAL was last being streamed, or a leader was chosen.
    last_streaming: Instant,
}

impl Receiver {
    /// Takes over what the server's settings say.
    pub fn new() -> Self {
        Receiver {
            settings: ServerSettings::in_force(),
            leader: None,
            source: WalSource::default(),
            end: None,
            unreadable: None,
            stream: None,
            wakeups: None,
            was_streaming: false,
            process: None,
            last_streaming: Instant::now(),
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
    pub fn stop(&mut self, id: OrderId) -> Result<OrderResult, OrderError> {
        let mut steps = Steps::new();
        self.stop_all_sources(id, &mut steps)?;
        let end = end::find()?;
        self.end = Some(end.position);
        verification::check_crashed_wal(end.position)?;
        let max_timeline = end::max_timeline(wal::DIR.as_ref(), end.position.timeline)?;
        steps.done("read");
        self.complete_begun_segments(end.position)?;
        let complete = if end.complete { ", at a shutdown checkpoint" } else { "" };
        AGENT.log(&format!("stopped receiving WAL at {}{complete} ({steps})", end.position));
        let history = newest_timelines(history::read(end.position.timeline).map_err(|e| e.to_string())?);
        Ok(OrderResult::Stopped { position: end.position, complete: end.complete, max_timeline, history })
    }

    /// Replays the WAL up to the end that was reported to the controller. See [`final_replay`].
    pub fn replay_to_end(&mut self, is_canceled: impl Fn() -> bool) -> Result<(), String> {
        let end = self.end.map_or_else(|| end::find().map(|end| end.position), Ok)?;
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
    fn complete_begun_segments(&self, end: Position) -> Result<(), String> {
        let completed = begun_segment::complete_up_to(wal::DIR.as_ref(), end, xlog::segment_size())
            .map_err(|e| format!("could not complete a WAL segment: {e}"))?;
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
    ) -> Result<OrderResult, OrderError> {
        let mut steps = Steps::new();
        self.stop_all_sources(id, &mut steps)?;
        let end = end::find()?.position;
        if end < until {
            let copy = |directory, end| {
                copied_wal::copy(from, directory, end, until, || is_superseded(id))
                    .map_err(OrderError::Failed)
            };
            let fetched = if is_referee(from) {
                // Its server has another database system, so its WAL senders could not send this WAL.
                copy(paths::RECEIVED_WAL, end)
            } else if is_promoted {
                copy(wal::DIR, end)
            } else {
                let mut stream = Stream::begin(conninfo::for_streaming(from)?, None, end, until.timeline);
                match stream.wait_for(until, Duration::from_millis(timeout), || is_superseded(id)) {
                    // A standby sends no WAL of a timeline that its replay has not reached, and needs a free WAL sender.
                    Err(_) if walreceiver::awaits_startup() && !is_superseded(id) => {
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
            incomplete_record::abandon(end, &history::read(until.timeline).unwrap_or_default())?;
            match fetched {
                Ok(()) => {
                    AGENT.log(&format!("fetched the WAL from {end} to {until} from node {from} ({steps})"));
                }
                Err(text) => {
                    log!("could not fetch the WAL from {end} to {until} from node {from}: {text}");
                }
            }
        }
        self.stop(id)
    }

    /// See [`biha_core::Order::AwaitEnd`].
    pub fn await_end(&mut self, id: OrderId) -> Result<OrderResult, OrderError> {
        loop {
            if is_superseded(id) {
                return Err(OrderError::Superseded);
            }
            // A relay does not end the stream when the leader has stopped.
            let may_have_ended = self.source.is_relay() || walreceiver::state() != State::Streaming;
            if may_have_ended && end::find().is_ok_and(|end| end.complete) {
                break;
            }
            if self.source.is_relay() && walreceiver::awaits_startup() {
                recovery::wake();
            }
            wait::latch(AWAIT_END_POLL);
        }
        self.stop(id)
    }

    /// See [`biha_core::Order::AwaitSealedEnd`].
    pub fn await_sealed_end(&mut self, id: OrderId, end: Position) -> Result<OrderResult, OrderError> {
        while !wait::until(AWAIT_END_POLL, || walreceiver::received().lsn >= end.lsn) {
            if is_superseded(id) {
                return Err(OrderError::Superseded);
            }
        }
        self.stop(id)
    }

    /// See [`biha_core::Order::Follow`].
    pub fn follow(&mut self, id: OrderId, leader: NodeId) -> Result<OrderResult, OrderError> {
        if !recovery::in_progress() {
            return Err("the server is not in recovery".into());
        }
        // PostgreSQL assumes that all received WAL is in pg_wal, so a missing file would cause a PANIC as soon as a stream begins.
        if let Some(Range { start, end }) = self.unreadable {
            copied_wal::copy(leader, wal::DIR, start, end, || is_superseded(id))
                .map_err(|e| format!("could not replace the unreadable WAL at {start}: {e}"))?;
            log!("replaced the unreadable WAL from {start} to {end} with that of node {leader}");
            self.unreadable = None;
        }
        if let Some((end, status)) = self.end.zip(board::status()) {
            incomplete_record::abandon(end, &status.leader_history)?;
        }
        let mut steps = Steps::new();
        self.stream_by_startup_process(id, leader, &mut steps)?;
        self.leader = Some((leader, id));
        AGENT.log(&format!("following node {leader} ({steps})"));
        Ok(OrderResult::Done)
    }

    /// Makes sure that no more WAL comes, neither from a leader nor from the archive.
    pub fn stop_all_sources(&mut self, id: OrderId, steps: &mut Steps) -> Result<(), OrderError> {
        (self.wakeups, self.leader, self.stream) = (None, None, None);
        if !recovery::in_progress() {
            return Err("the server is not in recovery".into());
        }
        self.settings.put_in_force(id, self.conf_without_sources(), steps)?;
        stop_walreceiver(id)?;
        steps.done("receiver");
        Ok(())
    }

    /// The settings with which the startup process receives nothing.
    fn conf_without_sources(&self) -> ServerConf {
        ServerConf {
            primary_conninfo: String::new(),
            primary_slot_name: String::new(),
            blank_restore_command: true,
            ..self.settings.conf().clone()
        }
    }

    /// Makes the startup process request WAL from this leader, which it does as soon as it has nothing left to
    /// replay.
    fn stream_by_startup_process(
        &mut self,
        id: OrderId,
        leader: NodeId,
        steps: &mut Steps,
    ) -> Result<(), OrderError> {
        let conf = ServerConf {
            primary_conninfo: conninfo::for_streaming(leader)?,
            primary_slot_name: guc::node_id().server_name(),
            // On the timeline where this node still is, the archive may hold WAL that the new leader does not
            // have.
            blank_restore_command: true,
            ..self.settings.conf().clone()
        };
        self.settings.put_in_force(id, conf, steps)?;
        self.source.reset();
        self.last_streaming = Instant::now();
        self.wakeups = Some(Wakeups::for_new_leader(self.last_streaming));
        Ok(())
    }

    /// The work between orders. It brings up a new leader's stream fast, and keeps the server's settings as the
    /// cluster's state requires: the leader's address, `synchronous_standby_names`, whether WAL may come from the
    /// archive, and whether a leader that may not confirm commits appears as read-only.
    pub fn maintain(&mut self, status: &board::Status) {
        let process = walreceiver::streaming_process();
        let is_streaming = process.is_some();
        if process != self.process.map(|(pid, _)| pid) {
            self.process = process.map(|pid| (pid, Instant::now()));
        }
        if self.process.is_some_and(|(_, first_seen)| first_seen.elapsed() > REFUSAL_TIMEOUT) {
            self.last_streaming = Instant::now();
        }
        if is_streaming {
            self.end = None;
        }
        // The failure that `Stream::begin` expects can also come after the end of that stream.
        if !recovery::in_progress() || recovery::replayed().is_some_and(|at| at.timeline >= status.term.0) {
            lifecycle::set_restart_after_failure(false);
        }
        if recovery::in_progress() {
            self.wake_startup_process(status, is_streaming);
            if let Err(text) = self.stream_during_replay(status) {
                AGENT.detail(|| format!("could not stream WAL while replay is held up: {text}"));
            }
        } else {
            self.wakeups = None;
        }
        let mut conf = self.settings.conf().clone();
        // Another member may send the leader's WAL now, and addresses may have changed.
        if let Some((leader, _)) = self.leader {
            let follows = is_streaming && walreceiver::timeline() == Some(status.term.0);
            match &mut self.stream {
                Some(stream) => {
                    if let Ok(conninfo) = conninfo::for_streaming(leader) {
                        stream.conninfo = conninfo;
                    }
                }
                None => {
                    let source = self.source.choose(status, leader, is_streaming, follows);
                    if let Ok(conninfo) = conninfo::for_streaming(source) {
                        (conf.primary_conninfo, conf.primary_slot_name) =
                            (conninfo, guc::node_id().server_name());
                    }
                }
            }
        }
        conf.synchronous_standby_names = synchronous_standby_names(&status.sync);
        if compat::HAS_FAILOVER_SLOTS {
            conf.synchronized_standby_slots = slots::members::awaited_by_logical(status).join(", ");
        }
        (conf.blank_restore_command, conf.restore_command) = self.restore_command(status);
        conf.looks_read_only = is_fenced(status);
        self.settings.update(conf);
    }

    /// PostgreSQL requests WAL only when nothing is left to replay. A follower whose replay is delayed by an hour, or
    /// held up, would get nothing from a new leader meanwhile. So this process requests it, until the startup process
    /// has replayed all and can do so itself.
    fn stream_during_replay(&mut self, status: &board::Status) -> Result<(), OrderError> {
        let Some((leader, id)) = self.leader else { return Ok(()) };
        lifecycle::pause_point::reach("stream");
        let is_stopped = walreceiver::state() == State::Stopped;
        let has_replayed_all = recovery::awaits_wal();
        let Some(stream) = &mut self.stream else {
            let is_needed = is_stopped && !has_replayed_all && self.last_streaming.elapsed() > REPLAY_TIMEOUT;
            return if is_needed && recovery::is_consistent() {
                self.stream_by_agent(id, leader, status)
            } else {
                Ok(())
            };
        };
        if !has_replayed_all {
            stream.keep_up()?;
            return Ok(stream.restart_if_delayed(status)?);
        }
        stop_walreceiver(id)?;
        self.stream = None;
        self.stream_by_startup_process(id, leader, &mut Steps::new())
    }

    /// Requests WAL from the leader without the startup process.
    fn stream_by_agent(
        &mut self,
        id: OrderId,
        leader: NodeId,
        status: &board::Status,
    ) -> Result<(), OrderError> {
        let end = match (self.end, walreceiver::received()) {
            (Some(end), _) => end,
            (None, Position { timeline: 0, .. }) => end::find()?.position,
            // All WAL up to there has come without a gap.
            (None, received) => received,
        };
        self.settings.put_in_force(id, self.conf_without_sources(), &mut Steps::new())?;
        stop_walreceiver(id)?;
        self.wakeups = None;
        let slot = Some(guc::node_id().server_name());
        self.stream = Some(Stream::begin(conninfo::for_streaming(leader)?, slot, end, status.term.0));
        AGENT.log(&format!("streaming from node {leader} at {end}, though there is WAL left to replay"));
        Ok(())
    }

    /// Is `restore_command` to be blank, and if not, which value replaces the operator's?
    ///
    /// WAL may come from the archive only if the leader has sent none for a while, since a slow command would hold up
    /// an election. The archive may also have WAL that the cluster has abandoned, and that of a server which was restored
    /// from a backup and archives into the same place. So the command is limited to the leader's history.
    fn restore_command(&self, status: &board::Status) -> (bool, Option<String>) {
        // A leader restores nothing. If it is later started without biha, this file must not hide the operator's
        // command.
        if !recovery::in_progress() {
            return (false, None);
        }
        let follows = !self.settings.conf().primary_conninfo.is_empty();
        let gets_nothing = follows && self.last_streaming.elapsed() > SETTLING_TIME;
        let Some(replayed) = recovery::replayed().filter(|_| gets_nothing) else { return (true, None) };
        // A leader sends its history file before any WAL, also if it has no WAL for this node.
        let chain = history::read(status.term.0).unwrap_or_default();
        let command = if history::contains(&chain, replayed) {
            recovery::restore_command(paths::SERVER_CONF)
        } else {
            None
        };
        let limited = |command: String| {
            restore_command::limited(&command, &chain, replayed.timeline, xlog::segment_size())
        };
        let command = command.map(limited);
        (command.is_none(), command)
    }

    /// Wakes the startup process until WAL is streamed on the new leader's timeline. On the way there may be others,
    /// and PostgreSQL would pause at the end of each. It is also woken after a stream broke, as long as its leader is
    /// heard.
    fn wake_startup_process(&mut self, status: &board::Status, is_streaming: bool) {
        let now = Instant::now();
        let broke = std::mem::replace(&mut self.was_streaming, is_streaming) && !is_streaming;
        let follows = !self.settings.conf().primary_conninfo.is_empty();
        if broke && self.wakeups.is_none() && follows && status.is_leader_online() {
            self.wakeups = Some(Wakeups::after_break(now));
        }
        if walreceiver::timeline() == Some(status.term.0) {
            self.wakeups = None;
        }
        match self.wakeups.as_mut().map(|wakeups| wakeups.due(now)) {
            Some(None) => self.wakeups = None,
            Some(Some(true)) if walreceiver::awaits_startup() => recovery::wake(),
            _ => {}
        }
    }

    /// How soon [`Receiver::maintain`] is to be called again; `None` if there is no hurry.
    pub fn next_due(&self) -> Option<Duration> {
        let is_on_its_way = self.stream.as_ref().is_some_and(Stream::is_on_its_way);
        let wakeup = self.wakeups.as_ref().map(|wakeups| wakeups.wait(Instant::now()));
        if is_on_its_way { Some(STREAM_POLL_INTERVAL) } else { wakeup }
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
fn stop_walreceiver(id: OrderId) -> Result<(), OrderError> {
    stop_walreceiver_unless(|| is_superseded(id))
}

fn stop_walreceiver_unless(is_superseded: impl Fn() -> bool) -> Result<(), OrderError> {
    let stopped = wait::until(STOP_TIMEOUT, || {
        let stopped = walreceiver::state() == State::Stopped;
        if !stopped {
            walreceiver::terminate();
        }
        stopped || is_superseded()
    });
    match walreceiver::state() {
        State::Stopped => Ok(()),
        _ if stopped => Err(OrderError::Superseded),
        _ => Err("the WAL receiver did not exit".into()),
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
