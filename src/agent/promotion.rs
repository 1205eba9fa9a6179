//! Promotes this server to a timeline with a chosen number, that of the term in which this node was elected.
//!
//! PostgreSQL opens the first timeline number that has no history file. So all numbers below the chosen one get empty history files,
//! called placeholders. They get a line of text after the promotion, stay for good, and are archived: followers fetch every history
//! file between two timelines, and a restore to the latest timeline stops at the first gap.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, NodeId, OrderId, OrderResult, Timeline, failure, newest_timelines};
use biha_health::releases::promotion_awaits_slot_sync;
use biha_io::secret_text::SecretText;

use super::receive::final_replay::STALL_TIMEOUT;
use super::receive::raised_settings;
use super::receive::receiver::Receiver;
use super::slots::kept_logical;
use super::timing::Steps;
use crate::board;
use crate::files::pause_point;
use crate::files::standby_signal;
use crate::hooks::fence_command;
use crate::pg::processes::wait;
use crate::pg::sessions::{activity, backends};
use crate::pg::{compat, control, recovery, xlog};
use crate::replay::unlogged;
use crate::settings::guc;
use crate::settings::log_level::AGENT;
use crate::wal::{self, archive_status, history, partial_segment, summaries};

/// How long a postmaster that fails the probe may take to pass the request on to an idle startup process.
const RELAY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a failing fence_command is tried again before another node stands for election.
const FENCING: Duration = Duration::from_secs(10);
/// The pause between two tries.
const FENCE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the agent checks whether the request was ignored.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Clients reconnect during this time after a promotion, and a checkpoint at full speed would compete with them.
const CHECKPOINT_DELAY: Duration = Duration::from_millis(400);

/// Speeds up the first checkpoint of a new timeline, which PostgreSQL spreads over minutes. Followers may have to be rewound against
/// this server, and pg_rewind of PostgreSQL 15 takes the timeline from the last checkpoint.
#[derive(Default)]
pub enum FirstCheckpoint {
    #[default]
    InRecovery,
    DueAt(Instant),
    Requested,
}

impl FirstCheckpoint {
    /// Requests the checkpoint if it is due. Otherwise returns the remaining delay, if any.
    pub fn maintain(&mut self) -> Option<Duration> {
        let now = Instant::now();
        if matches!(self, Self::InRecovery) && !recovery::in_progress() {
            *self = Self::DueAt(now + CHECKPOINT_DELAY);
        }
        let Self::DueAt(at) = *self else { return None };
        if now < at {
            return Some(at - now);
        }
        if control::read().map(|file| file.checkpoint_timeline) != xlog::timeline_in_production() {
            xlog::begin_checkpoint();
        }
        *self = Self::Requested;
        None
    }
}

/// See [`biha_core::Order::Promote`]. After an error the server may still be promoted later, or be out of recovery on
/// another timeline. So the commit gate must stay shut then.
pub fn promote(
    receiver: &mut Receiver,
    id: OrderId,
    timeline: Timeline,
    first_placeholder: Timeline,
    replaces: Option<NodeId>,
) -> Result<OrderResult, Diagnostic> {
    pause_point::reach("promotion");
    let mut steps = Steps::new();
    receiver.stop_all_sources(id, &mut steps)?;
    raised_settings::check()?;
    receiver.await_standby_names()?;
    if let (Some(former), Some(command)) = (replaces, guc::fence_command()) {
        fence(&command, former, timeline)?;
        steps.done("fence_command");
    }
    // This precedes the placeholders, which the startup process would take for newer timelines.
    receiver.replay_to_end(|| has_term_ended(timeline))?;
    steps.done("replay");
    kept_logical::prepare_promotion();
    check_next_timeline(timeline, first_placeholder)?;
    unlogged::before_promotion()?;
    write_placeholders(timeline, first_placeholder)
        .map_err(|e| failure!("could not make placeholders: {e}"))?;
    steps.done("placeholders");
    keep_last_segment();
    request_promotion().map_err(|e| failure!("could not create file \"{}\": {e}", xlog::PROMOTE_FILE))?;
    await_production()?;
    steps.done("promotion");
    update_standby_signal();
    steps.done("standby.signal");
    unlogged::after_promotion()?;
    let opened = xlog::timeline_in_production();
    if opened != Some(timeline) {
        return Err(failure!("the server opened timeline {opened:?} instead of {timeline}"));
    }
    history::remove_unreached_parents(timeline)
        .map_err(|e| failure!("could not correct the timeline history: {e}"))?;
    if let Err(error) = archive_placeholders(timeline, first_placeholder) {
        pgrx::warning!("could not have the history files before timeline {timeline} archived: {error}");
    }
    let history = newest_timelines(history::read_as_postgresql(timeline).map_err(Diagnostic::of)?);
    steps.done("finish");
    AGENT.log(&format!("opened timeline {timeline} ({steps})"));
    Ok(OrderResult::Promoted { history })
}

fn has_term_ended(timeline: Timeline) -> bool {
    board::status().is_some_and(|status| status.term.0 > timeline) || wait::stop_requested()
}

/// Runs the fence_command until it succeeds. It is tried again in the same term, because each election uses a timeline number up: a
/// restore of a streamed archive to the latest timeline stops at the first number that was left out. Another node, which may reach more,
/// gets its turn after [`FENCING`].
fn fence(command: &SecretText, former: NodeId, timeline: Timeline) -> Result<(), Diagnostic> {
    let end = Instant::now() + FENCING;
    let has_ended = || has_term_ended(timeline);
    loop {
        let tried = fence_command::run(command, former);
        // The command may have taken long, and another node may have been elected meanwhile.
        if has_ended() {
            return Err("another election has begun".into());
        }
        if tried.is_ok() || Instant::now() >= end || wait::until(FENCE_RETRY_INTERVAL, has_ended) {
            return tried;
        }
    }
}

/// Makes the empty history files that are missing, durably.
fn write_placeholders(timeline: Timeline, first: Timeline) -> io::Result<()> {
    let mut written = false;
    for number in first..timeline {
        match OpenOptions::new().write(true).create_new(true).open(history::path(number)) {
            Ok(file) => {
                file.sync_all()?;
                written = true;
            }
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(e),
        }
    }
    if written { crate::files::sync_directory(wal::DIR.as_ref()) } else { Ok(()) }
}

/// Fails if PostgreSQL would open another timeline. It opens the first free number after the timeline that it replays.
fn check_next_timeline(timeline: Timeline, first_placeholder: Timeline) -> Result<(), Diagnostic> {
    let own = recovery::replayed().ok_or("replay has not begun")?.timeline;
    let taken = |number: Timeline| {
        (first_placeholder..timeline).contains(&number) || Path::new(&history::path(number)).exists()
    };
    match (own + 1..=timeline).find(|number| !taken(*number)) {
        Some(free) if free == timeline => Ok(()),
        Some(free) => Err(failure!("timeline {free} would be opened instead of {timeline}")),
        None => Err(failure!("timeline {timeline} exists already")),
    }
}

/// The WAL summarizer may not have opened the last segment yet, and the promotion does not wait for that process.
fn keep_last_segment() {
    let Some(end) = recovery::replayed().filter(|_| summaries::are_written() && xlog::archiving()) else {
        return;
    };
    if let Err(error) = partial_segment::prevent_renaming(wal::DIR.as_ref(), end, xlog::segment_size()) {
        pgrx::warning!("could not keep the last WAL segment for the WAL summarizer: {error}");
    }
}

fn request_promotion() -> io::Result<()> {
    File::create(xlog::PROMOTE_FILE)?;
    xlog::signal_postmaster(libc::SIGUSR1);
    // Replay may be paused at the end of the WAL. A promotion ends that pause, but only up to a second later.
    recovery::resume();
    Ok(())
}

/// Waits for the end of recovery, for at most [`STALL_TIMEOUT`]. A newer order does not end the wait, because the promotion cannot be
/// canceled.
fn await_production() -> Result<(), Diagnostic> {
    let requested_at = Instant::now();
    let is_over = || {
        standby_signal::recreate();
        !recovery::in_progress() || wait::stop_requested()
    };
    while !wait::until(POLL_INTERVAL, is_over) {
        if promotion_awaits_slot_sync(compat::server_version()) {
            let workers = activity::sessions().into_iter().filter(|session| session.synchronizes_slots);
            workers.for_each(|worker| backends::terminate(worker.pid));
        }
        if requested_at.elapsed() > RELAY_TIMEOUT && is_request_ignored() {
            return Err("the postmaster does not respond".into());
        }
        if requested_at.elapsed() > STALL_TIMEOUT {
            return Err("recovery did not end".into());
        }
    }
    if recovery::in_progress() { Err("the server is being stopped".into()) } else { Ok(()) }
}

/// A node whose postmaster hangs can still win an election. The startup process removes the file when it receives the request.
fn is_request_ignored() -> bool {
    Path::new(xlog::PROMOTE_FILE).exists()
        && recovery::awaits_wal()
        && board::status().is_some_and(|status| status.probe_detail.is_some())
}

/// Gives the placeholders a line that says what they are, and marks them as not archived. PostgreSQL itself archives only the new
/// timeline's own history file.
///
/// Until the new timeline is open they must be empty: the next start removes those of a promotion that did not happen.
fn archive_placeholders(timeline: Timeline, first: Timeline) -> io::Result<()> {
    for number in first..timeline {
        let path = history::path(number);
        if fs::metadata(&path)?.len() == 0 {
            // In one step, as a follower may fetch the file at this moment.
            let new = format!("{path}.biha");
            fs::write(&new, history::NOBODY_LED)?;
            fs::rename(&new, &path)?;
        }
    }
    if !xlog::archiving() {
        return Ok(());
    }
    let names: Vec<String> = (first..timeline).map(history::file_name).collect();
    archive_status::mark_unarchived(names.iter())?;
    archive_status::give_unless_placeholder(&names)
}

/// Makes standby.signal again, which the promotion has removed, if another member could lead while this server is down.
/// This happens before the first commit is confirmed.
fn update_standby_signal() {
    let kept = if standby_signal::is_needed() { standby_signal::write() } else { standby_signal::remove() };
    if let Err(error) = kept {
        pgrx::warning!("could not keep file \"{}\": {error}", standby_signal::FILE);
    }
}
