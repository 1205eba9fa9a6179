//! Takes the old leader's shutdown out of the write pause of a switchover.
//!
//! A fast shutdown ends the WAL only after every session has exited and every dirty buffer is written. Here the agent seals the WAL
//! instead, and the controller tells the members where it ends. While the target takes over, the agent does what a fast shutdown would do
//! for sessions, WAL senders and the archiver. An immediate shutdown follows, and the server recovers up to the seal as a standby.
//!
//! No acknowledged commit depends on the seal: the gate is shut, and the target has every such commit. If the seal breaks, this node
//! diverges and is repaired like any crashed leader.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, OrderResult};
use pgrx::log;

use crate::board;
use crate::board::clients::{self, Session};
use crate::files::pause_point;
use crate::lifecycle;
use crate::pg::pages::buffer_cache;
use crate::pg::processes::{postmaster, wait, worker};
use crate::pg::sessions::backends;
use crate::pg::wal::{archiver, wal_seal, walsender};
use crate::pg::{internals, process, xlog};
use crate::settings::guc::{self, ShutdownMode};
use crate::wal::archive_status::{self, Note};

/// A fast shutdown with more sessions or dirty buffers takes longer than about 50 ms.
const FEW_SESSIONS: usize = 50;
const FEW_DIRTY_BUFFERS: usize = 500;
/// How long to wait for one batch of sessions. A session that waits for a WAL flush exits only at the immediate shutdown.
const EXIT_TIMEOUT: Duration = Duration::from_millis(20);
/// How long the archiver may take for one file.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(lifecycle::ARCHIVER_STALL_TIMEOUT as u64);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// See [`biha_core::Order::SealAndRestart`]. It returns only after requesting a fast shutdown instead.
pub fn seal_and_restart() -> Result<OrderResult, Diagnostic> {
    let timeout = Duration::from_millis(board::gate().election_timeout.load(Ordering::SeqCst).into());
    super::await_answer_to_client();
    let is_quiet = is_wanted() && abort_transactions(timeout / 4);
    let Some(end) = is_quiet.then(wal_seal::seal).flatten() else { return super::restart(None, true) };
    board::hold().note_seal(end);
    lifecycle::note_seal();
    board::latches().wake_controller();
    log!("biha: sealed the WAL at {end} for the switchover; an immediate shutdown and recovery follow");
    pause_point::reach("switchover-sealed");

    let Processes { active, idle } = Processes::to_terminate();
    active.iter().copied().for_each(backends::terminate);
    await_all(timeout, || {
        walsender::progress().into_iter().filter(|sender| sender.written < end.0).collect()
    });
    end_in_batches(&idle);
    let all = || active.iter().copied().chain(idle.iter().map(|session| session.pid));
    await_all(timeout / 4, || all().filter(|pid| backends::exists(*pid)).collect());
    // Without the controller's goodbye, the members would take the restart for a crash.
    wait::until(timeout, || board::latches().controller.load(Ordering::SeqCst) == 0);
    await_archiver();
    if lifecycle::request_restart(None).is_err() && postmaster::signal(libc::SIGQUIT).is_err() {
        worker::exit_as_crashed();
    }
    loop {
        wait::latch(POLL_INTERVAL);
        // The postmaster ignores the request if an operator's stop has overtaken it, and that shutdown would wait for the seal.
        if !lifecycle::is_restarting() {
            let _ = postmaster::signal(libc::SIGQUIT);
        }
    }
}

/// Restarts the server if an error has ended [`seal_and_restart`] after the seal. The controller has left the cluster by then.
pub fn crash_if_broken() {
    if board::hold().sealed_at().is_some() {
        worker::exit_as_crashed();
    }
}

fn is_wanted() -> bool {
    let is_worthwhile = match guc::SWITCHOVER_SHUTDOWN.get() {
        ShutdownMode::Fast => false,
        ShutdownMode::Immediate => true,
        ShutdownMode::Auto => {
            super::checkpoints::is_hung()
                || clients::sessions().nth(FEW_SESSIONS).is_some()
                || buffer_cache::estimate_dirty() > FEW_DIRTY_BUFFERS
        }
    };
    // Only a clean shutdown lets a subscriber confirm all changes before the leader changes.
    is_worthwhile
        && internals::mismatch().is_none()
        && !lifecycle::is_stopping()
        && backends::sessions().logical_senders.is_empty()
}

/// Terminates the sessions and workers that may be executing something, and returns whether they have exited in time. The drain normally
/// leaves none.
///
/// This precedes the seal because an abort record makes every node remove the transaction's files, and because DROP TABLESPACE removes
/// files before it writes its record. The gate refuses further such statements.
fn abort_transactions(timeout: Duration) -> bool {
    let waiting = clients::sessions().filter(|session| !session.is_busy() && !session.is_exempt());
    let waiting: BTreeSet<i32> = waiting.map(|session| session.pid).collect();
    let running: BTreeSet<i32> =
        backends::sessions().others.into_iter().filter(|pid| !waiting.contains(pid)).collect();
    running.iter().copied().for_each(backends::terminate);
    wait::until(timeout, || !backends::sessions().others.iter().any(|pid| running.contains(pid)))
}

/// The sessions and workers that are to exit in order, before the immediate shutdown.
struct Processes {
    active: Vec<i32>,
    /// These sessions can wait, because they refuse their next statement themselves.
    idle: Vec<Session>,
}

impl Processes {
    /// Omits the sessions that wait for standbys, because their end would make unacknowledged rows visible.
    fn to_terminate() -> Self {
        let idle = clients::sessions().filter(|session| !session.is_busy() && !session.is_held());
        let idle: Vec<Session> = idle.collect();
        let idle_pids: BTreeSet<i32> = idle.iter().map(|session| session.pid).collect();
        // This worker has to terminate a running event command.
        let events = process::latch_owner(board::latches().events.load(Ordering::SeqCst));
        let all = backends::sessions().others.into_iter().chain((events != 0).then_some(events));
        Processes { active: all.filter(|pid| !idle_pids.contains(pid)).collect(), idle }
    }
}

/// Thousands of simultaneous exits would starve the postmaster, which must refuse the clients that look for the new leader.
fn end_in_batches(sessions: &[Session]) {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    for (index, batch) in sessions.chunks(cpus).enumerate() {
        batch.iter().filter(|session| session.exists()).for_each(|session| backends::terminate(session.pid));
        // A process may outlive its session (`session::exit`). A small connection pool must not have to wait for that.
        let is_early = index * cpus < FEW_SESSIONS;
        let remains =
            |session: &Session| if is_early { session.exists() } else { backends::exists(session.pid) };
        wait::until(EXIT_TIMEOUT, || !batch.iter().any(remains));
    }
}

/// The immediate shutdown would interrupt `archive_command`, which may leave a partial file in the archive.
fn await_archiver() {
    if !xlog::archiving() || !archive_status::has_archive_method() {
        return;
    }
    let failed_before = archiver::work().failed;
    archiver::wake();
    await_all(ARCHIVER_TIMEOUT, || match archiver::work().failed > failed_before {
        true => Vec::new(),
        false => archive_status::noted(Note::Ready).unwrap_or_default(),
    });
}

/// Waits until nothing is `pending`, or until what is pending has not changed for `timeout`.
fn await_all<T: PartialEq>(timeout: Duration, pending: impl Fn() -> Vec<T>) {
    let (mut last, mut since) = (pending(), Instant::now());
    while !last.is_empty() && since.elapsed() < timeout {
        wait::latch(POLL_INTERVAL.max(since.elapsed() / 10));
        let now = pending();
        if now != last {
            (last, since) = (now, Instant::now());
        }
    }
}
