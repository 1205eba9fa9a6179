//! A stream of WAL that the agent requests itself, without the startup process.
//!
//! The startup process requests WAL only when it has nothing left to replay, and only from the server in its settings.
//! That is not enough in two cases: a candidate fetches WAL from another standby, and a follower whose replay is slow
//! or delayed needs its new leader's WAL all the same.
//!
//! **Architecture invariant:** only one of the two requests WAL at any time, as two requests at once end in a PANIC of
//! the WAL receiver (`WalReceiverMain` in walreceiver.c). The agent does so only after the startup process has proven
//! that it has read an empty `primary_conninfo`.

use std::path::Path;
use std::time::{Duration, Instant};

use biha_core::{Lsn, NodeState, Position, Timeline};

use super::startup_process::{SETTLING_TIME, complete_receiver_shutdown, free_replay, restart_recovery};
use crate::agent::order::OrderError;
use crate::board::Status;
use crate::lifecycle;
use crate::pg::walreceiver::{self, State};
use crate::pg::{recovery, settings, wait, xlog};
use crate::settings::log_level::AGENT;
use crate::wal::history;

/// A stream that the agent has requested.
pub struct Stream {
    /// Connection string of its source. A change takes effect at the next request.
    pub conninfo: String,
    /// The slot to use, if any.
    slot: Option<String>,
    /// Where this node's WAL ended at the beginning.
    from: Position,
    /// The last timeline to stream.
    target: Timeline,
    /// No WAL was streamed since the server started, so the startup process reads all WAL before `from` from pg_wal.
    is_first: bool,
    /// The next timeline has not been requested because of [`Stream::must_wait`].
    awaits_replay: bool,
    /// The segment that was being replayed when the source had sent all of a timeline. See [`Stream::must_wait`].
    replayed_then: Option<u64>,
    /// When it was last requested, and how long after that it may be requested again.
    requested_at: Instant,
    pause: Duration,
}

/// How soon a stream that broke is first requested again.
const MIN_BACKOFF: Duration = Duration::from_millis(200);

impl Stream {
    /// Requests WAL after `from`. No WAL receiver may run, and the startup process must not be able to start one.
    pub fn begin(conninfo: String, slot: Option<String>, from: Position, target: Timeline) -> Self {
        let (requested_at, pause) = (Instant::now(), MIN_BACKOFF);
        let is_first = walreceiver::received().timeline == 0;
        let stream = Stream {
            conninfo,
            slot,
            from,
            target,
            is_first,
            awaits_replay: false,
            replayed_then: None,
            requested_at,
            pause,
        };
        // A startup process that reads from pg_wal does not look for new timelines before it turns to a running stream, and then ends in
        // a PANIC at the first record of a timeline that it does not know. A new startup process finds the history file.
        let is_unknown = from.timeline < target && !Path::new(&history::path(target)).exists();
        let may_restart = settings::get(c"restart_after_crash").is_some_and(|value| value == "on");
        if is_unknown && may_restart {
            lifecycle::set_restart_after_failure(true);
        }
        // The startup process must notice the previous receiver's exit first, or it would wait for the new receiver's exit too. If it takes
        // longer, `keep_up` terminates the new receiver.
        wait::until(MIN_BACKOFF, || !recovery::awaits_receiver_exit());
        stream.request(from);
        stream
    }

    fn request(&self, from: Position) {
        walreceiver::start(from, &self.conninfo, self.slot.as_deref());
    }

    /// Was it requested a short time ago, and has not come to its last timeline yet?
    pub fn is_on_its_way(&self) -> bool {
        self.requested_at.elapsed() < SETTLING_TIME && walreceiver::timeline() != Some(self.target)
    }

    /// Keeps the stream going. If it broke it is requested again, soon at first, then as often as PostgreSQL would do
    /// it.
    pub fn keep_up(&mut self) -> Result<(), String> {
        if complete_receiver_shutdown() {
            return Ok(());
        }
        let Err(text) = self.advance() else {
            if self.requested_at.elapsed() > SETTLING_TIME {
                self.pause = MIN_BACKOFF;
            }
            return Ok(());
        };
        if self.requested_at.elapsed() < self.pause {
            return Ok(());
        }
        self.pause = (2 * self.pause).min(SETTLING_TIME);
        if walreceiver::state() == State::Stopped {
            self.requested_at = Instant::now();
            self.request(self.reached());
        }
        Err(text)
    }

    /// Restarts the server if the stream waits for a replay that `recovery_min_apply_delay` holds up, and either the leader accepts no
    /// writes or this node counts as stalled. The first stream after a start need not wait, and the delay stays in effect.
    pub fn restart_if_delayed(&self, status: &Status) -> Result<(), String> {
        let leader = status.members.iter().find(|member| Some(member.id) == status.leader);
        let is_urgent = status.is_stalled(status.node)
            || leader.is_some_and(|leader| leader.state == NodeState::LeaderRo);
        if self.awaits_replay && is_urgent && recovery::in_apply_delay().is_some() {
            restart_recovery(
                status,
                &format!("delayed replay prevents the streaming of timeline {}", self.target),
            )?;
        }
        Ok(())
    }

    /// Up to where WAL has come without a gap. The stream can be requested again from there.
    pub fn reached(&self) -> Position {
        walreceiver::received().max(self.from)
    }

    /// Requests the next timeline if one has ended, as soon as that is safe. Fails if nothing more will come.
    fn advance(&mut self) -> Result<(), String> {
        self.awaits_replay = false;
        match walreceiver::state() {
            State::Stopped => Err("the WAL receiver has exited; see the server log".to_owned()),
            State::Waiting(ended) => {
                let next = self.after(ended)?;
                self.awaits_replay = self.must_wait(next);
                if !self.awaits_replay {
                    self.request(next);
                }
                Ok(())
            }
            State::Idle | State::Streaming => Ok(()),
        }
    }

    /// Where the timeline after this one begins. The source has sent all of this one, and before that the history files of
    /// all newer ones.
    fn after(&self, ended: Timeline) -> Result<Position, String> {
        let chain = history::read(self.target).map_err(|e| e.to_string())?;
        if !history::contains(&chain, self.from) {
            return Err(format!("the history of timeline {} does not contain {}", self.target, self.from));
        }
        let next = chain.iter().skip_while(|entry| entry.timeline != ended).nth(1);
        let next = next.ok_or_else(|| format!("timeline {ended} has ended"))?;
        Ok(Position { timeline: next.timeline, lsn: next.fork })
    }

    /// Would the next timeline end in a PANIC of the startup process? As long as that takes WAL for streamed, it opens each next
    /// segment by the timeline that the WAL receiver has, also one from before that timeline (`WaitForWALToBecomeAvailable` in
    /// xlogrecovery.c). It ceases to when it opens a segment while no WAL is streamed. As it reads ahead of the replay, that is
    /// certain only once two more segments have been replayed. The last segment of the old timeline is on both.
    fn must_wait(&mut self, next: Position) -> bool {
        let Some(replayed) = recovery::replayed() else { return false };
        let segment = |lsn: Lsn| lsn.0 / xlog::segment_size();
        if self.is_first && segment(self.from.lsn) >= segment(next.lsn) {
            return false;
        }
        let now = segment(replayed.lsn);
        if self.replayed_then.is_none() && now < segment(next.lsn) {
            let begin = next.timeline;
            AGENT.log(&format!(
                "replay must advance before this node can receive the WAL of timeline {begin}"
            ));
        }
        now < segment(next.lsn) && now < *self.replayed_then.get_or_insert(now) + 2
    }

    /// Waits until all WAL before `until` has come, also for the replay if that must advance first. Gives up if neither has made
    /// progress for `timeout`.
    pub fn wait_for(
        &mut self,
        until: Position,
        timeout: Duration,
        is_superseded: impl Fn() -> bool,
    ) -> Result<(), OrderError> {
        let (mut last, mut progress) = ((walreceiver::received(), None, Lsn(0)), Instant::now());
        let stale = walreceiver::written();
        while last.0 < until {
            self.advance()?;
            if is_superseded() {
                return Err(OrderError::Superseded);
            }
            if progress.elapsed() > timeout {
                return Err(format!("nothing was received for {} ms", timeout.as_millis()).into());
            }
            let waits_for_replay = matches!(walreceiver::state(), State::Waiting(_));
            if waits_for_replay {
                free_replay()?;
            }
            wait::latch(Duration::from_millis(if waits_for_replay { 50 } else { 2 }));
            // A stream begins with the start of its segment. Only the highest position counts, so that reconnecting is no progress.
            let written = Some(walreceiver::written())
                .filter(|lsn| *lsn != stale)
                .map_or(last.2, |lsn| lsn.max(last.2));
            let now = (walreceiver::received(), recovery::replayed().filter(|_| waits_for_replay), written);
            if now != last {
                (last, progress) = (now, Instant::now());
            }
        }
        Ok(())
    }
}
