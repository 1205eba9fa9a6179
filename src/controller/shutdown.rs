//! How the controller ends: the gate is shut first, then the other nodes are told, and at last the sessions are ended
//! that only the controller can end.

use std::os::fd::AsRawFd;
use std::sync::atomic::Ordering;
use std::time::Duration;

use biha_core::{Goodbye, Input, Millis};
use biha_io::NetEvent;
use pgrx::{pg_guard, pg_sys};

use super::Controller;
use crate::pg::processes::{postmaster, wait, worker};
use crate::pg::sessions::backends;
use crate::pg::{clock, process};
use crate::{board, lifecycle};

/// How long the process waits for its last event to be written to the history file: the disk may hang.
const LAST_EVENT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a follower that is shut down waits for the leader's answer to its good-bye, in ms. The answer takes one round trip.
const LEADERS_ANSWER_TIMEOUT: Millis = 500;
/// Pauses between two polls of the remaining sessions: the first, and the longest.
const SESSIONS_POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(32)];
/// How long sessions have to notice the postmaster's death, in ms. It exceeds the delay of their exits (`session/exit.rs`).
const ORPHAN_TIMEOUT: Millis = 1000;

impl Controller {
    /// Shuts the gate, says goodbye to the other members, and ends the process.
    pub(super) fn leave_cluster(&mut self, goodbye: Goodbye) -> ! {
        if goodbye == Goodbye::CleanStop {
            // The last heartbeat reports a position after which no commit is acknowledged.
            shut_gate();
            self.observe_stopping_server();
            crate::files::pause_point::reach("goodbye");
        }
        let outputs = self.node.step(clock::boottime(), Input::Stop(goodbye));
        self.carry_out(outputs);
        self.await_leaders_answer();
        self.network.close_all();
        self.exit();
    }

    /// See [`biha_core::Node::awaits_leaders_answer`].
    fn await_leaders_answer(&mut self) {
        let end = clock::boottime() + LEADERS_ANSWER_TIMEOUT;
        let mut events = Vec::new();
        while self.node.awaits_leaders_answer() && clock::boottime() < end {
            let woken = worker::wait(self.network.as_raw_fd(), end.saturating_sub(clock::boottime()));
            if woken.postmaster_died || self.network.poll(clock::boottime(), &mut events).is_err() {
                return;
            }
            for event in events.drain(..) {
                if let NetEvent::Message(envelope) = event {
                    let outputs = self.node.step(clock::boottime(), Input::Message(envelope));
                    self.carry_out(outputs);
                }
            }
        }
    }

    /// Does the part of a shutdown that a postmaster which starts no sessions may fail to do. The members delay their election for as long
    /// as WAL arrives, and a running statement could write WAL for hours.
    pub(super) fn end_sessions_of_hung_server(&self) {
        if self.probe.detail.is_some() {
            // The end of a session that waits for standbys would make its unacknowledged rows visible.
            backends::sessions().others.into_iter().for_each(backends::terminate);
        }
    }

    /// Shuts the gate and ends the process.
    pub(super) fn exit(&self) -> ! {
        shut_gate();
        self.history.written(LAST_EVENT_TIMEOUT);
        if postmaster::has_died() {
            withdraw_from_board();
            end_orphaned_backends();
        }
        if board::hold().sealed_at().is_some() {
            await_shutdown();
        }
        end_sessions_that_wait_for_standbys();
        worker::exit_for_restart();
    }
}

/// Runs before this process leaves shared memory, whichever way it ends. The kernel closes the control channel's
/// connections only later. So no commit is confirmed any more when another node sees them end.
///
/// A session whose commit waits for standbys holds back the postmaster's SIGTERM for as long as there is a controller
/// (see `gate/synchronous.rs`). If the server is being stopped, it would never end now: so SIGTERM is sent to all
/// sessions once more.
#[pg_guard]
pub(super) unsafe extern "C-unwind" fn before_shmem_exit(_code: i32, _argument: pg_sys::Datum) {
    withdraw_from_board();
    if lifecycle::is_stopping_fast() || sessions_were_told_to_end() {
        let sessions = backends::sessions();
        sessions.others.into_iter().chain(sessions.waiting).for_each(backends::terminate);
    }
}

/// Tells the agent, which has sealed the WAL, that this node has left the cluster. If this process exited before the shutdown, the postmaster
/// would start another controller.
fn await_shutdown() {
    board::latches().controller.store(0, Ordering::SeqCst);
    while !wait::stop_requested() {
        wait::latch(SESSIONS_POLL_INTERVALS[1]);
    }
}

/// From now on no commit is confirmed, and none waits for a renewal of the lease.
fn shut_gate() {
    let gate = board::gate();
    gate.open_until.store(0, Ordering::SeqCst);
    gate.leads_until.store(0, Ordering::SeqCst);
    gate.lease_renewable.store(false, Ordering::SeqCst);
    gate.incarnation.store(0, Ordering::SeqCst);
}

/// Shuts the gate, and says in shared memory that there is no controller.
pub(super) fn withdraw_from_board() {
    shut_gate();
    board::gate().controller_pid.store(0, Ordering::SeqCst);
    board::latches().controller.store(0, Ordering::SeqCst);
}

/// While the server is being stopped, ends the sessions whose commit waits for synchronous standbys: they take no
/// signal but this process's.
///
/// They are ended as soon as every session that is left is committing, and not before. Their commits are not
/// acknowledged, and the next leader may lack them, but the sessions' end makes their rows visible: no other session
/// may read those. Not all that are left need to wait for standbys: after a NOTIFY, the next session's commit waits for
/// the first one's.
fn end_sessions_that_wait_for_standbys() {
    let gate = board::gate();
    let [mut pause, longest] = SESSIONS_POLL_INTERVALS;
    while gate.sync_standbys.load(Ordering::SeqCst) > 0 && lifecycle::is_stopping() {
        let sessions = backends::sessions();
        let count = sessions.others.len() + sessions.waiting.len();
        // This number is read after the sessions were listed. As the gate is shut it can only fall, so it is never
        // greater than it was for that list.
        let committing = board::commits().in_progress.load(Ordering::SeqCst) as usize;
        if count == 0 {
            return;
        }
        if sessions_were_told_to_end() && count <= committing {
            sessions.waiting.into_iter().for_each(backends::terminate);
        }
        wait::latch(pause);
        pause = longest.min(2 * pause);
    }
}

/// Terminates the backends that outlive the postmaster. PostgreSQL notices its death only in a wait, so a CPU-bound statement would keep
/// the shared memory attached, and no new postmaster could start. This takes no lock, because the holder may have been killed.
fn end_orphaned_backends() {
    let orphans =
        || process::backend_pids().filter(|pid| *pid != postmaster::my_pid() && backends::exists(*pid));
    let deadline = clock::boottime() + ORPHAN_TIMEOUT;
    let [mut pause, longest] = SESSIONS_POLL_INTERVALS;
    while orphans().next().is_some() && clock::boottime() < deadline {
        // A wait on the latch would end this process.
        std::thread::sleep(pause);
        pause = longest.min(2 * pause);
    }
    orphans().for_each(backends::terminate);
}

/// Whether the postmaster has told all sessions to end. It signals this process together with them.
fn sessions_were_told_to_end() -> bool {
    lifecycle::is_stopping() && wait::stop_requested()
}
