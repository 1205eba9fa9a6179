//! Keeps WAL arriving from one leader.
//!
//! PostgreSQL's startup process requests WAL only when it has nothing left to replay. A follower whose replay is slow, delayed or paused
//! would acknowledge nothing meanwhile, so the agent then requests the stream. At any time only one of the two processes controls the
//! WAL receiver, and the control passes only while no receiver runs.

use super::relay::Relay;
use super::{Circumstances, Force, REFUSAL_TIMEOUT, Reason, ReceiverState, RecoverySnapshot, SETTLING_TIME};
use crate::{Millis, NodeId, Replay};

/// If the startup process has requested no WAL for so long, the agent does.
const TAKEOVER_DELAY: Millis = 500;
/// While the archive is the source, the agent tries to stream at this interval. Each attempt delays the next file.
const TAKEOVER_INTERVAL: Millis = 30_000;
/// How soon a stream is requested again at first.
const MIN_PAUSE: Millis = 100;
/// The interval of the steps while a change is expected.
const POLL_INTERVAL: Millis = 50;

/// What the agent must do, besides writing the settings that [`Following::source`] and [`Following::uses_archive`] describe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// End the pause of the startup process between two attempts to get WAL.
    WakeStartup,
    /// Have the startup process read its settings, at which point it detaches from a stopped receiver.
    ReloadStartup,
    /// See [`Force::CancelQueries`].
    CancelQueries,
    /// Terminate the WAL receiver.
    StopReceiver,
    /// Request a stream from the end of the local WAL.
    RequestStream,
    /// Request the timeline that follows the one which the receiver has completed.
    RequestNextTimeline,
    /// Complete the first segment of a timeline, if the stream has ended while it repeated the parent's WAL.
    CompleteSegments,
}

/// Which process controls the WAL receiver.
#[derive(Clone, Copy, Debug)]
enum Requester {
    Startup(Option<Attempts>),
    /// The agent waits until the startup process has detached.
    PassingToAgent,
    Agent(Attempts),
    /// The agent waits for the receiver's exit, and from `stopped_at` on for a startup process that is not in the middle of a read.
    PassingToStartup {
        stopped_at: Option<Millis>,
    },
}

/// A series of attempts to get a stream.
#[derive(Clone, Copy, Debug)]
struct Attempts {
    began_at: Millis,
    next_at: Millis,
    /// Each failure writes to the logs of two servers, so the pauses grow unless success is imminent.
    backs_off: bool,
}

impl Attempts {
    fn with_backoff(now: Millis) -> Self {
        Attempts { began_at: now, next_at: now + MIN_PAUSE, backs_off: true }
    }

    fn is_recent(&self, now: Millis) -> bool {
        now <= self.began_at + SETTLING_TIME
    }

    fn take_due(&mut self, now: Millis) -> bool {
        let is_due = now >= self.next_at;
        if is_due {
            let backoff = if self.backs_off { now - self.began_at } else { 0 };
            self.next_at = now + (MIN_PAUSE + backoff).min(SETTLING_TIME);
        }
        is_due
    }
}

/// The state of a node that has been ordered to follow a leader.
#[derive(Clone, Debug)]
pub struct Following {
    leader: NodeId,
    requester: Requester,
    relay: Relay,
    /// The WAL receiver that streams, and when it was first seen.
    process: Option<(i32, Millis)>,
    /// When WAL was last being streamed, or the order was given.
    streamed_at: Millis,
    /// Streaming has failed, so `restore_command` is enabled. Otherwise a slow command would delay each reconnection.
    needs_archive: bool,
    /// When the agent last controlled the receiver.
    released_at: Option<Millis>,
    next_step: Option<Millis>,
}

impl Following {
    /// The startup process has just read settings that name this leader.
    pub fn new(now: Millis, leader: NodeId) -> Self {
        Following {
            leader,
            requester: Requester::Startup(Some(Attempts { began_at: now, next_at: now, backs_off: false })),
            relay: Relay::default(),
            process: None,
            streamed_at: now,
            needs_archive: false,
            released_at: None,
            next_step: Some(now),
        }
    }

    /// The leader that is followed.
    pub fn leader(&self) -> NodeId {
        self.leader
    }

    /// The member from which the startup process is to stream; `None` if that process must not request WAL.
    pub fn source(&self) -> Option<NodeId> {
        matches!(self.requester, Requester::Startup(_)).then(|| self.relay.member.unwrap_or(self.leader))
    }

    /// Whether the startup process may run `restore_command`.
    pub fn uses_archive(&self) -> bool {
        self.needs_archive && self.source().is_some()
    }

    /// When the next step is due, if that may be within a second.
    pub fn next_step(&self) -> Option<Millis> {
        self.next_step
    }

    /// Decides what to do now.
    pub fn step(&mut self, now: Millis, seen: &RecoverySnapshot) -> Option<Action> {
        let has_broken = self.observe_stream(now, seen);
        let awaits_wal = seen.replay == Replay::AwaitsWal;
        let (requester, action) = match self.requester {
            Requester::Startup(_) if self.should_take_over(now, seen) => (Requester::PassingToAgent, None),
            Requester::Startup(attempts) => {
                self.relay.choose(now, seen);
                let attempts =
                    attempts.or((has_broken && seen.hears_leader).then(|| Attempts::with_backoff(now)));
                wake_startup(now, seen, attempts)
            }
            Requester::PassingToAgent if awaits_wal => release(now),
            Requester::PassingToAgent => take_over(now, seen),
            Requester::Agent(_) if awaits_wal => {
                (Requester::PassingToStartup { stopped_at: None }, Some(Action::StopReceiver))
            }
            Requester::Agent(_) if self.streamed_at == now && seen.streams_leaders_timeline() => {
                (Requester::Agent(Attempts::with_backoff(now)), None)
            }
            Requester::Agent(attempts) => keep_streaming(now, seen, attempts),
            Requester::PassingToStartup { stopped_at } => pass_to_startup(now, seen, stopped_at),
        };
        self.requester = requester;
        if self.source().is_none() {
            (self.released_at, self.relay.member) = (Some(now), None);
        }
        self.next_step = self.schedule(now, seen, action);
        action
    }

    /// Returns whether the stream has ended since the last step.
    fn observe_stream(&mut self, now: Millis, seen: &RecoverySnapshot) -> bool {
        let before = self.process;
        self.process = seen
            .receiver
            .streaming_process()
            .map(|pid| before.filter(|(known, _)| *known == pid).unwrap_or((pid, now)));
        if self.process.is_some_and(|(_, first_seen)| now > first_seen + REFUSAL_TIMEOUT) {
            self.streamed_at = now;
        }
        self.needs_archive = now > self.streamed_at + if seen.leader_lacks_wal { 0 } else { SETTLING_TIME };
        before.is_some() && self.process.is_none()
    }

    fn should_take_over(&self, now: Millis, seen: &RecoverySnapshot) -> bool {
        let interval = match (self.needs_archive, seen.commits_wait) {
            (false, _) => TAKEOVER_DELAY,
            (true, true) => SETTLING_TIME,
            (true, false) => TAKEOVER_INTERVAL,
        };
        seen.receiver.awaits_request()
            && seen.replay != Replay::AwaitsWal
            && seen.is_consistent
            && !seen.leader_lacks_wal
            && now > self.streamed_at + TAKEOVER_DELAY
            && self.released_at.is_none_or(|at| now > at + interval)
    }

    fn schedule(&self, now: Millis, seen: &RecoverySnapshot, action: Option<Action>) -> Option<Millis> {
        let is_urgent = match self.requester {
            Requester::Startup(attempts) => return attempts.map(|attempts| attempts.next_at),
            // Synchronous commits may wait until the stream runs again.
            Requester::PassingToStartup { .. } => return Some(now + POLL_INTERVAL / 10),
            Requester::PassingToAgent => action.is_some() || seen.replay != Replay::Conflict,
            // A detached startup process that has caught up logs every attempt to read further.
            Requester::Agent(attempts) => {
                seen.replay == Replay::Busy || attempts.is_recent(now) && !seen.streams_leaders_timeline()
            }
        };
        is_urgent.then_some(now + POLL_INTERVAL)
    }
}

type Transition = (Requester, Option<Action>);

/// PostgreSQL does not request WAL twice within `wal_retrieve_retry_interval`. That time would be lost while a new leader is still in
/// recovery, at the end of each timeline, and when a stream breaks twice.
fn wake_startup(now: Millis, seen: &RecoverySnapshot, attempts: Option<Attempts>) -> Transition {
    let mut attempts =
        attempts.filter(|attempts| attempts.is_recent(now) && !seen.streams_leaders_timeline());
    let is_due = attempts.as_mut().is_some_and(|attempts| attempts.take_due(now));
    (Requester::Startup(attempts), (is_due && seen.receiver.awaits_request()).then_some(Action::WakeStartup))
}

/// The startup process reads no settings while it waits for a query or for `restore_command`.
fn take_over(now: Millis, seen: &RecoverySnapshot) -> Transition {
    let circumstances = Circumstances { commits_wait: seen.commits_wait, ..Circumstances::default() };
    let action = if seen.has_no_source && seen.receiver != ReceiverState::Stopped {
        Some(Action::StopReceiver)
    } else if seen.has_no_source && seen.is_detached {
        return (Requester::Agent(Attempts::with_backoff(now)), Some(Action::RequestStream));
    } else if seen.replay == Replay::Conflict {
        circumstances.permit(Force::CancelQueries, Reason::NoWal).ok().map(|()| Action::CancelQueries)
    } else {
        seen.has_no_source.then_some(Action::ReloadStartup)
    };
    (Requester::PassingToAgent, action)
}

fn keep_streaming(now: Millis, seen: &RecoverySnapshot, mut attempts: Attempts) -> Transition {
    let action = match seen.receiver {
        ReceiverState::Stopped => attempts.take_due(now).then_some(Action::RequestStream),
        ReceiverState::Waiting(_) => Some(Action::RequestNextTimeline),
        ReceiverState::Idle | ReceiverState::Streaming { .. } => None,
    };
    (Requester::Agent(attempts), action)
}

/// A startup process that has failed in an incomplete first segment must read that segment again before it requests WAL. Otherwise it
/// exits, because it would request an older timeline than that of its last file (`WaitForWALToBecomeAvailable` in xlogrecovery.c).
fn pass_to_startup(now: Millis, seen: &RecoverySnapshot, stopped_at: Option<Millis>) -> Transition {
    match stopped_at {
        None if seen.receiver != ReceiverState::Stopped => {
            (Requester::PassingToStartup { stopped_at }, Some(Action::StopReceiver))
        }
        None => (Requester::PassingToStartup { stopped_at: Some(now) }, Some(Action::CompleteSegments)),
        Some(_) if seen.replay == Replay::AwaitsWal => release(now),
        Some(at) if now > at + TAKEOVER_DELAY => take_over(now, seen),
        Some(_) => (Requester::PassingToStartup { stopped_at }, None),
    }
}

fn release(now: Millis) -> Transition {
    (Requester::Startup(Some(Attempts::with_backoff(now))), None)
}
