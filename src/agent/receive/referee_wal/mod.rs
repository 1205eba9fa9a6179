//! The agent's part on a referee that receives WAL (`--mode referee_with_wal`). pg_receivewal receives and flushes it, and
//! nobody replays it. Here, too, nothing is received when this node votes: the program has ended, and its files are on
//! disk, before the end of the WAL is read.

mod received;
mod removed;

use std::fs::{self, File};
use std::process::Stdio;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant, SystemTime};

use biha_core::standby::REFUSAL_TIMEOUT;
use biha_core::wal::Flushed;
use biha_core::wal::retention::Trim;
use biha_core::{
    Diagnostic, HistoryEntry, Mode, NodeId, Order, OrderId, OrderResult, Position, Repaired, failure,
};
use pgrx::{log, warning};

use self::received::ReceivedWal;
use self::removed::RemovedWal;
use super::copied_wal::Source;
use super::receiver::AWAIT_END_POLL;
use crate::agent::handover;
use crate::agent::order::{is_superseded, superseded};
use crate::files::paths;
use crate::members::conninfo;
use crate::members::query;
use crate::pg::message_texts::pg_receivewal;
use crate::pg::processes::exec::OwnedChild;
use crate::pg::processes::{postmaster, wait};
use crate::pg::xlog;
use crate::settings::guc;
use crate::settings::log_level::AGENT;
use crate::wal::end::{self, End};
use crate::wal::{self, history};
use crate::{board, lifecycle};

/// How soon a stream that has ended is requested again.
const RETRY: Duration = Duration::from_secs(1);
/// How often the agent checks a stream that has not begun yet.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often it removes WAL that nobody needs.
const TRIM: Duration = Duration::from_secs(10);
/// How long the program may take to exit voluntarily when this server is stopped.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs pg_receivewal on a referee, and tells the controller how far its files reach.
pub struct RefereeWal {
    wal: ReceivedWal,
    /// The leader from which WAL is to come.
    leader: Option<NodeId>,
    program: Option<Program>,
    /// When the program was last started.
    started_at: Instant,
    /// The files were compared with the leader's history, as the leader had refused to send WAL.
    has_compared: bool,
    /// Where the WAL ended when it was last read.
    end: Option<Position>,
    trimmed_at: Instant,
    removed: RemovedWal,
}

impl RefereeWal {
    /// Reads what was received before this process began.
    pub fn new() -> Self {
        let now = Instant::now();
        let wal = ReceivedWal::of_server();
        RefereeWal {
            wal,
            leader: None,
            program: None,
            started_at: now,
            has_compared: false,
            end: None,
            trimmed_at: now,
            removed: RemovedWal::load(),
        }
    }

    /// Carries out an order of the controller.
    pub fn carry_out(&mut self, id: OrderId, order: &Order) -> Result<OrderResult, Diagnostic> {
        match *order {
            Order::StopReceiving => Ok(self.stop()?),
            Order::Follow { leader } => Ok(self.follow(leader)?),
            Order::AwaitEnd => {
                self.stop_when(id, |own| !own.is_running() && own.read_end().is_ok_and(|end| end.complete))
            }
            Order::AwaitSealedEnd(seal) => {
                self.stop_when(id, |own| own.read_end().is_ok_and(|end| end.position >= seal))
            }
            Order::Restart { rewind: Some(leader), .. } => Ok(self.rewind(id, leader)?),
            Order::Restart { rewind: None, .. } => Ok(handover::restart(None, false)?),
            Order::Reclone { leader, .. } => Ok(self.start_over(id, leader)?),
            Order::Fetch { .. }
            | Order::PrepareHandover { .. }
            | Order::SealAndRestart
            | Order::InstallRestore
            | Order::Promote { .. }
            | Order::EndWalsenders => Err("this node is a referee, and never leads".into()),
        }
    }

    /// Stops receiving, durably, and reads where the WAL ends.
    fn stop(&mut self) -> Result<OrderResult, Diagnostic> {
        (self.leader, self.program) = (None, None);
        self.wal.sync().map_err(|error| failure!("could not flush the received WAL: {error}"))?;
        let End { position, complete } = self.read_end()?;
        self.publish(false);
        let max_timeline =
            end::max_timeline(self.wal.directory(), position.timeline).map_err(Diagnostic::of)?;
        let at_checkpoint = if complete { ", at a shutdown checkpoint" } else { "" };
        AGENT.log(&format!("stopped receiving WAL at {position}{at_checkpoint}"));
        Ok(OrderResult::Stopped { position, complete, max_timeline, history: Vec::new() })
    }

    fn read_end(&mut self) -> Result<End, Diagnostic> {
        let since = self.end.and_then(|end| self.wal.end_after(end).ok());
        let end = since.map_or_else(|| self.wal.end(), Ok)?;
        self.end = Some(end.position);
        Ok(end)
    }

    /// Waits until the leader has sent everything, and then stops receiving.
    fn stop_when(
        &mut self,
        id: OrderId,
        has_all: impl Fn(&mut Self) -> bool,
    ) -> Result<OrderResult, Diagnostic> {
        while !has_all(self) {
            if is_superseded(id) {
                return Err(superseded());
            }
            wait::latch(AWAIT_END_POLL);
        }
        self.stop()
    }

    fn is_running(&mut self) -> bool {
        self.program.as_mut().is_some_and(Program::is_running)
    }

    fn follow(&mut self, leader: NodeId) -> Result<OrderResult, Diagnostic> {
        // Whether old files are in the way is checked only if the leader refuses: commits may wait for this node.
        self.has_compared = false;
        self.start(leader)?;
        self.leader = Some(leader);
        AGENT.log(&format!("receiving the WAL of node {leader}"));
        Ok(OrderResult::Done)
    }

    fn start(&mut self, leader: NodeId) -> Result<(), Diagnostic> {
        self.program = None;
        self.started_at = Instant::now();
        self.wal
            .repair_partial_segments()
            .map_err(|e| failure!("could not repair a partial WAL segment: {e}"))?;
        self.program = Some(Program::start(leader)?);
        Ok(())
    }

    /// Connects again if the leader's address or the cluster's encryption has changed.
    fn renew_connection(&mut self) {
        let Some(leader) = self.leader else { return };
        let is_outdated =
            |program: &mut Program| conninfo::for_streaming(leader).is_ok_and(|new| new != program.conninfo);
        self.program.take_if(is_outdated).into_iter().for_each(Program::end_gently);
    }

    /// Ends a program that has written nothing for long, although the leader has more WAL. pg_receivewal has no timeout of its own.
    fn end_hung_program(&mut self, status: &board::Status) {
        let Some(program) = &mut self.program else { return };
        let leader = status.members.iter().find(|member| Some(member.id) == self.leader);
        // The received WAL is counted in complete records. A flush ends within a record only at the end of a page.
        let flushed = leader.and_then(|member| member.position).filter(|end| end.lsn.0 % xlog::PAGE != 0);
        if self.end.zip(flushed).is_none_or(|(own, flushed)| own.lsn >= flushed.lsn) {
            program.stall = None;
            return;
        }
        let modified = self.wal.modified();
        program.stall.take_if(|(_, before)| *before != modified);
        let (since, _) = program.stall.get_or_insert((Instant::now(), modified));
        if since.elapsed() > Duration::from_millis(status.config.settings.stall_timeout()) {
            log!("ending pg_receivewal, because it has written no WAL for {} s", since.elapsed().as_secs());
            self.program = None;
        }
    }

    /// Requests the stream again after it has ended.
    fn start_again(&mut self, leader: NodeId) -> Result<(), Diagnostic> {
        let program = self.program.take();
        if let Some(why) = program.as_ref().and_then(Program::first_error) {
            log!("could not receive WAL from node {leader}: {why}");
        }
        if program.is_some_and(|program| !program.has_streamed) {
            // pg_receivewal continues with the newest timeline of which there is a file. If that is the timeline of a
            // leader that was lost before it wrote anything, the next leader refuses it.
            self.has_compared = true;
            self.started_at = Instant::now();
            self.cut(leader, wait::stop_requested)?;
        }
        self.start(leader)
    }

    /// Removes the WAL that this leader's history does not have, and prepares the files for that leader's stream.
    fn cut(&mut self, leader: NodeId, is_superseded: impl Fn() -> bool) -> Result<(), Diagnostic> {
        let history = history_of(leader, is_superseded)?;
        // The known end is also invalid if the removal fails halfway.
        self.end = None;
        let changed = self.wal.cut(&history).map_err(|e| failure!("could not remove received WAL: {e}"))?;
        if !changed.is_empty() {
            log!(
                "removed received WAL that node {leader}'s history does not have, from {}",
                changed.join(", ")
            );
        }
        self.wal.begin_next_timeline(&history).map_err(|e| failure!("could not create a WAL segment: {e}"))
    }

    /// What a rewind is for a data node. The restart lets the controller begin with the new position.
    fn rewind(&mut self, id: OrderId, leader: NodeId) -> Result<OrderResult, Diagnostic> {
        self.program = None;
        self.cut(leader, || is_superseded(id))?;
        lifecycle::note_repair(Repaired::Rewound);
        handover::restart(None, false)
    }

    /// Starts over with what the leader writes now, since it has no older WAL that this node lacks.
    fn start_over(&mut self, id: OrderId, leader: NodeId) -> Result<OrderResult, Diagnostic> {
        self.program = None;
        let slot = lifecycle::slot_statements(&guc::node_id().server_name());
        let slot = slot.each_ref().map(String::as_str);
        let at = position_of(leader, &slot, || is_superseded(id))?;
        self.end = None;
        self.removed.note(at.lsn);
        self.wal.start_over(at).map_err(|e| failure!("could not remove the received WAL: {e}"))?;
        log!("removed all received WAL, to continue with node {leader}'s from {at}");
        lifecycle::note_repair(Repaired::Recloned);
        handover::restart(None, false)
    }

    /// The work between orders: requests the stream again if it has ended, tells the controller how far it has come, and
    /// removes WAL that nobody needs.
    pub fn maintain(&mut self, status: &board::Status) {
        self.renew_connection();
        self.end_hung_program(status);
        if let Some(leader) = self.leader
            && !self.is_running()
            && (self.started_at.elapsed() > RETRY || !self.has_compared)
            && let Err(text) = self.start_again(leader)
        {
            log!("could not receive WAL: {text}");
        }
        match self.read_end() {
            Ok(_) => {
                let is_streaming = self.program.as_mut().is_some_and(Program::is_streaming);
                self.publish(is_streaming);
            }
            Err(text) => warning!("could not read the received WAL: {text}"),
        }
        if let Some(end) = self.end
            && self.trimmed_at.elapsed() > TRIM
        {
            self.trimmed_at = Instant::now();
            let slowest = needed_by_slowest(status);
            match self.wal.trim(Trim { end, slowest, limit: xlog::max_slot_wal_keep_size() }) {
                Ok(Some(removed)) if slowest.is_none_or(|flushed| flushed.lsn < removed) => {
                    self.removed.note(removed);
                    warning!(
                        "removed the WAL before {removed} because of max_slot_wal_keep_size, although a data node may still need it"
                    );
                }
                Ok(_) => {}
                Err(error) => warning!("could not remove old WAL: {error}"),
            }
        }
        self.removed.maintain(status);
    }

    fn publish(&self, is_receiving: bool) {
        let Some(end) = self.end else { return };
        board::agent().received.set(end);
        let before = board::agent().is_receiving.swap(is_receiving, SeqCst);
        if before != is_receiving {
            board::latches().wake_controller();
        }
    }

    /// How soon [`RefereeWal::maintain`] is to be called again; `None` if there is no hurry.
    pub fn next_due(&mut self) -> Option<Duration> {
        let is_starting = self.started_at.elapsed() < RETRY;
        self.program
            .as_mut()
            .is_some_and(|program| is_starting || !program.is_streaming())
            .then_some(POLL_INTERVAL)
    }
}

/// How far the slowest member that receives WAL has come; `None` if that is not known of all.
fn needed_by_slowest(status: &board::Status) -> Option<Flushed> {
    let receives =
        |id: &NodeId| status.config.members.get(id).is_some_and(|member| member.mode != Mode::Referee);
    let others = status.members.iter().filter(|member| member.id != status.node && receives(&member.id));
    let positions: Option<Vec<_>> = others.map(|member| member.position.map(Flushed::from)).collect();
    positions?.into_iter().min_by_key(|flushed| flushed.lsn)
}

/// Where the leader writes, after it has run the statements `before`. Only the leader itself is sure to know its timeline: the
/// status that this node has published may still be that of the term before.
fn position_of(
    leader: NodeId,
    before: &[&str],
    is_superseded: impl Fn() -> bool,
) -> Result<Position, Diagnostic> {
    const QUERY: &str = "SELECT convert_to(('x' || left(pg_walfile_name(lsn), 8))::bit(32)::bigint || ' ' || lsn, 'UTF8') \
                         FROM pg_current_wal_flush_lsn() AS lsn";
    let found = query::select(leader, before, QUERY, is_superseded)?.into_iter().flatten().next();
    found
        .and_then(|text| received::parse_position(&String::from_utf8(text).ok()?))
        .ok_or_else(|| failure!("node {leader} did not report where its WAL ends"))
}

fn history_of(leader: NodeId, is_superseded: impl Fn() -> bool) -> Result<Vec<HistoryEntry>, Diagnostic> {
    let timeline = position_of(leader, &[], &is_superseded)?.timeline;
    let path = history::path(timeline);
    let found = Source::Member(leader, wal::DIR).read_history(timeline, &is_superseded)?;
    let text = match found {
        Some(text) => String::from_utf8(text).map_err(Diagnostic::of)?,
        // The first timeline has none.
        None if timeline == 1 => String::new(),
        None => return Err(failure!("node {leader} has no file {path}")),
    };
    history::parse(timeline, &text).ok_or_else(|| failure!("file {path} of node {leader} is not valid"))
}

/// A running pg_receivewal. It can be killed at any moment, because it has flushed whatever it has confirmed.
struct Program {
    child: OwnedChild,
    conninfo: String,
    /// When its stream was seen to begin.
    streams_since: Option<Instant>,
    /// The leader has accepted its request.
    has_streamed: bool,
    /// Since when it lacks WAL and has written none, and the modification time that the files had then.
    stall: Option<(Instant, Option<SystemTime>)>,
}

impl Program {
    fn start(leader: NodeId) -> Result<Program, Diagnostic> {
        let could_not = |error: std::io::Error| format!("could not start pg_receivewal: {error}");
        let conninfo = conninfo::for_streaming(leader)?;
        let mut command = postmaster::program("pg_receivewal");
        command.args(["--synchronous", "--no-loop", "--no-password", "--verbose", "-D", paths::RECEIVED_WAL]);
        command.args(["-S", &guc::node_id().server_name(), "-d", &conninfo]);
        command.stdout(Stdio::null()).stderr(File::create(paths::RECEIVE_LOG).map_err(could_not)?);
        let child = OwnedChild::start(&mut command).map_err(could_not)?;
        Ok(Program { child, conninfo, streams_since: None, has_streamed: false, stall: None })
    }

    fn is_running(&mut self) -> bool {
        self.child.is_running()
    }

    /// Does WAL come, and not just a refusal?
    fn is_streaming(&mut self) -> bool {
        if self.streams_since.is_none() && log_text().contains(pg_receivewal::STREAMS) {
            self.streams_since = Some(Instant::now());
        }
        let is_streaming =
            self.streams_since.is_some_and(|since| since.elapsed() > Duration::from_millis(REFUSAL_TIMEOUT))
                && self.is_running();
        self.has_streamed |= is_streaming;
        is_streaming
    }

    /// Why it has ended. Its last error only says that it was disconnected.
    fn first_error(&self) -> Option<String> {
        let text = log_text();
        let first = text.lines().find(|line| line.contains(pg_receivewal::ERROR))?;
        Some(first.trim_start_matches("pg_receivewal: error: ").to_owned())
    }

    /// Ends it in its own way, if it does so soon. The leader then logs no broken connection.
    fn end_gently(mut self) {
        if self.is_running() {
            self.child.interrupt();
            wait::until(STOP_TIMEOUT, || !self.is_running());
        }
    }
}

impl Drop for RefereeWal {
    fn drop(&mut self) {
        self.program.take().into_iter().for_each(Program::end_gently);
    }
}

fn log_text() -> String {
    fs::read(paths::RECEIVE_LOG).map(|text| String::from_utf8_lossy(&text).into_owned()).unwrap_or_default()
}
