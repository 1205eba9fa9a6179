//! The agent's part in a planned change of leader, and in restarts of this server.
//!
//! The core decides when a hand-over begins and ends (`node/handover/mod.rs` in biha-core). It gives the agent two orders. [`prepare`]
//! does the slow work while clients can still write, so that the pause is short, and holds new transactions only at its end.
//! [`restart`] or [`seal`] then ends the WAL and the server, and the postmaster restarts in place as a standby.

mod checkpoints;
pub mod seal;
mod segment_padding;
mod transactions;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, Drain, Lsn, Millis, NodeId, OrderId, OrderResult, Position};
use pgrx::log;

use self::checkpoints::Checkpoints;
use self::transactions::Transactions;
use super::order::{is_superseded, superseded};
use super::prewarm;
pub use super::trial_start::check as check_files;
use crate::board;
use crate::files::pause_point;
use crate::lifecycle::{self, Repair};
use crate::members::conninfo;
use crate::pg::processes::{postmaster, wait, worker};
use crate::pg::sessions::backends;
use crate::pg::wal::{slots, walreceiver, walsender};
use crate::pg::{process, recovery, xlog};
use crate::session::gate::drain::drain as drain_commits;
use crate::settings::guc;
use crate::settings::log_level::AGENT;
use crate::wal::end;

/// How long a session may take to pass biha's answer on to its client. It takes this long only where the server's processes hardly get
/// a processor, or where the session has something else to do after biha's function.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// After a longer wait for transactions, in ms, the checkpoint is repeated, because the shutdown would have much to write.
const CHECKPOINT_VALIDITY: Millis = 5000;
/// How long the startup process and the WAL receiver may take to end when a standby restarts.
pub const RECOVERY_END_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a switchover waits for `biha.event_command`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// See [`biha_core::Order::PrepareHandover`]. An error cancels the hand-over.
pub fn prepare(id: OrderId, target: NodeId, drain: Drain) -> Result<OrderResult, Diagnostic> {
    board::latches().handover_is_near.store(false, Ordering::SeqCst);
    // This server must be able to start again, or the switchover would cost the cluster a node.
    check_files()?;
    let checkpoints = Checkpoints::new(drain, || expect_wanted(id));
    write_buffers_and_prewarm(id, target, drain, &checkpoints)?;
    let transactions = Transactions::drain(id, target, drain);
    if let Some(transactions) = &transactions {
        let waited = transactions.await_old()?;
        if waited > CHECKPOINT_VALIDITY {
            checkpoints.make()?;
        }
    }
    segment_padding::send_in_advance(id, target);
    expect_wanted(id)?;
    run_event_command(id);
    // The hold comes last, because a pooler that pauses waits for the transactions that it has already sent.
    if let Some(transactions) = &transactions {
        pause_point::reach("switchover-hold");
        transactions.hold_new()?;
    }
    finish_commits(id);
    Ok(OrderResult::Done)
}

/// Makes checkpoints, so that the shutdown has little to write. The target loads this server's hot pages meanwhile.
fn write_buffers_and_prewarm(
    id: OrderId,
    target: NodeId,
    drain: Drain,
    checkpoints: &Checkpoints<impl Fn() -> Result<(), Diagnostic>>,
) -> Result<(), Diagnostic> {
    let prewarming = prewarm::Request::for_switchover(target, drain);
    let first_checkpoint = Instant::now();
    checkpoints.make()?;
    if let Some(request) = prewarming {
        request.wait(|| expect_wanted(id).is_err());
    }
    // A hand-over without a drain may be urgent.
    if drain.timeout > 0 {
        checkpoints.repeat(first_checkpoint.elapsed())?;
    }
    Ok(())
}

/// Holds back new commits, and waits briefly for the commits in progress, whose outcome the closing gate would make unknown.
fn finish_commits(id: OrderId) {
    drain_commits(|| is_superseded(id));
    // The target must receive the commits that did not wait for their flush, and the WAL writer would take up to 0.6 s.
    if board::commits().lowered_end.load(Ordering::SeqCst) > xlog::flushed().0 {
        xlog::flush();
    }
}

/// Fails if the hand-over that this order prepares was canceled, or has proceeded without it.
fn expect_wanted(id: OrderId) -> Result<(), Diagnostic> {
    if is_superseded(id) || !board::hold().is_current(id) { Err(superseded()) } else { Ok(()) }
}

/// Lets `biha.event_command` tell poolers that they must hold back new transactions. This leader accepts writes meanwhile.
fn run_event_command(id: OrderId) {
    let latches = board::latches();
    latches.handover_is_near.store(true, Ordering::SeqCst);
    latches.wake_events();
    if guc::event_command().is_some() && latches.events.load(Ordering::SeqCst) != 0 {
        let has_ended = || latches.handover_told.load(Ordering::SeqCst) || is_superseded(id);
        if !wait::until(COMMAND_TIMEOUT, has_ended) {
            pgrx::log!(
                "the switchover continues although biha.event_command has not ended within {} s",
                COMMAND_TIMEOUT.as_secs()
            );
        }
    }
}

/// See [`biha_core::Order::Restart`]. `rewind` is the leader to which the postmaster rewinds this node before it restarts. With `drain`,
/// the followers receive all WAL before the server ends.
pub fn restart(rewind: Option<NodeId>, drain: bool) -> Result<OrderResult, Diagnostic> {
    if rewind.is_none() && recovery::in_progress() {
        check_files()?;
        return restart_standby(RECOVERY_END_TIMEOUT).map(|()| OrderResult::Done);
    }
    let repair = match rewind {
        Some(leader) => {
            Some(Repair::Rewind { source: conninfo::for_repair(leader)?, fork: find_fork(leader) })
        }
        None => None,
    };
    // A WAL sender whose follower does not answer would hold up the shutdown.
    let walsenders = if drain { walsenders_of_silent_members() } else { walsender::pids() };
    walsender::end(&walsenders);
    await_answer_to_client();
    if drain && lifecycle::is_stopping() && !lifecycle::is_stopping_fast() {
        // A smart shutdown would wait for the last client, while the target waits for the end of the WAL. The server stays down.
        return postmaster::signal(libc::SIGINT).map(|()| OrderResult::Done).map_err(Diagnostic::of);
    }
    lifecycle::request_restart(repair)?;
    Ok(OrderResult::Done)
}

/// Restarts a standby. A shutdown would wait for ever for a process that hangs, but after a crash the postmaster kills such processes. So
/// the agent crashes if recovery does not end within `timeout`.
pub fn restart_standby(timeout: Duration) -> Result<(), Diagnostic> {
    walsender::end(&walsender::pids());
    lifecycle::request_restart(None)?;
    let startup = board::agent().startup_pid.load(Ordering::SeqCst);
    let has_ended = || walreceiver::state() == walreceiver::State::Stopped && !backends::exists(startup);
    if !wait::until(timeout, has_ended) {
        log!(
            "the startup process or the WAL receiver did not exit, so the restart continues as after a crash"
        );
        worker::exit_as_crashed();
    }
    Ok(())
}

/// Where this node's WAL has left that of `leader`, if that is on the timeline on which it ends.
fn find_fork(leader: NodeId) -> Option<Position> {
    let status = board::status().filter(|status| status.leader == Some(leader))?;
    let end = match lifecycle::trimmable_at() {
        // A crashed leader's WAL is known to extend beyond this fork, and reading it again could take seconds.
        Some(fork) => Position { lsn: Lsn(fork.lsn.0 + 1), ..fork },
        None => end::find().ok()?.position,
    };
    status.fork_before(end)
}

/// Process IDs of the WAL senders of members that are not heard, as of one that is cut off. The others get all WAL before the
/// server ends.
fn walsenders_of_silent_members() -> Vec<i32> {
    let Some(status) = board::status() else { return Vec::new() };
    let silent: Vec<String> = (status.members.iter())
        .filter(|member| member.id != status.node && !member.online)
        .map(|member| member.id.server_name())
        .collect();
    let silent = slots::list().into_iter().filter(|slot| silent.contains(&slot.name));
    silent.filter_map(|slot| slot.user).collect()
}

/// See [`biha_core::Order::Reclone`].
pub fn reclone(leader: NodeId, end: Position) -> Result<OrderResult, Diagnostic> {
    let source = conninfo::for_repair(leader)?;
    check_files()?;
    walsender::end(&walsender::pids());
    await_answer_to_client();
    lifecycle::request_restart(Some(Repair::Reclone { source, end }))?;
    Ok(OrderResult::Done)
}

/// See [`biha_core::Order::InstallRestore`].
pub fn install_restore() -> Result<OrderResult, Diagnostic> {
    walsender::end(&walsenders_of_silent_members());
    await_answer_to_client();
    pause_point::reach("restore-shutdown");
    lifecycle::request_restart(Some(Repair::Restore))?;
    Ok(OrderResult::Done)
}

/// If a client has requested this restart through a session of this server, waits until that client has its
/// answer: the restart ends the session.
fn await_answer_to_client() {
    let latch = board::latches().answered_session.swap(0, Ordering::SeqCst);
    let pid = board::latches().answered_pid.load(Ordering::SeqCst);
    wait::until(ANSWER_TIMEOUT, || process::is_answered(latch, pid));
}

/// See [`biha_core::Order::EndWalsenders`].
pub fn end_walsenders() -> OrderResult {
    let ended = walsender::terminate_all();
    AGENT.log(&format!("terminated {ended} walsenders"));
    OrderResult::Done
}
