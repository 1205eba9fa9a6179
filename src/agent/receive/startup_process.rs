//! Keeps the startup process, which replays WAL and requests it, from losing time. The agent wakes that process
//! before its retry interval has passed, and cancels queries that hold it up.
//!
//! When a stream ends, PostgreSQL requests WAL again at once, but not twice within `wal_retrieve_retry_interval`
//! (`WaitForWALToBecomeAvailable` in xlogrecovery.c). That pause would be lost whenever a new leader is still in
//! recovery, when a follower has to pass several timelines, and when a stream breaks twice.

use std::time::{Duration, Instant};

use biha_core::Replay;

use super::raised_settings;
use crate::agent::handover;
use crate::board::Status;
use crate::lifecycle;
use crate::pg::{recovery, walreceiver};
use crate::settings::log_level::AGENT;

/// How often the startup process is woken while a new leader does not send WAL yet.
const PERIOD: Duration = Duration::from_millis(100);
/// For how long it is woken. After that PostgreSQL's own retry interval will do.
pub const SETTLING_TIME: Duration = Duration::from_secs(5);

/// When the startup process is to be woken.
pub struct Wakeups {
    /// It is not woken later than this.
    end: Instant,
    /// The next time.
    next: Instant,
    /// The pause between the next time and the one after it.
    pause: Duration,
    /// Each pause is so many times as long as the one before.
    growth: u32,
}

impl Wakeups {
    /// For a leader that has just been elected. It sends WAL within milliseconds.
    pub fn for_new_leader(now: Instant) -> Self {
        Wakeups { end: now + SETTLING_TIME, next: now, pause: PERIOD, growth: 1 }
    }

    /// For a stream that broke though its leader is still there. The cause may last, and each attempt that fails writes
    /// to the logs of two servers. So the pauses grow.
    pub fn after_break(now: Instant) -> Self {
        Wakeups { end: now + SETTLING_TIME, next: now + PERIOD, pause: 2 * PERIOD, growth: 2 }
    }

    /// Is the startup process to be woken now? `None` if it is not to be woken any more.
    pub fn due(&mut self, now: Instant) -> Option<bool> {
        if now > self.end {
            return None;
        }
        let due = now >= self.next;
        if due {
            self.next = now + self.pause;
            self.pause *= self.growth;
        }
        Some(due)
    }

    /// How long it is until the next time.
    pub fn wait(&self, now: Instant) -> Duration {
        self.next.saturating_duration_since(now)
    }
}

/// Cancels queries that conflict with the replay and so hold it up. A paused replay is left alone: the pause is the
/// operator's, and the startup process reads its settings once a second even then.
pub fn cancel_conflicting_queries() {
    if let Some(startup) = recovery::held_by_conflict() {
        AGENT.detail(|| "canceling queries that hold up replay".to_owned());
        recovery::cancel_conflicting(startup);
    }
}

/// Ends what holds up the replay of a node that is to lead, as its promotion would: a pause, and queries. Fails if that does not
/// help.
pub fn free_replay() -> Result<(), String> {
    // Ending a pause for an insufficient setting would shut the server down, so the check must come after the pause was seen.
    let is_paused = recovery::activity() == Replay::Paused;
    raised_settings::check()?;
    if is_paused {
        recovery::resume();
    }
    cancel_conflicting_queries();
    Ok(())
}

/// Whether the agent may restart the server to repair recovery. It may not in service mode, or if that would end an operator's pause.
pub fn may_restart(status: &Status) -> bool {
    !status.config.settings.service_mode
        && recovery::activity() != Replay::Paused
        && !lifecycle::is_stopping()
}

/// Restarts the server in place to get a new startup process, if [`may_restart`] allows that.
pub fn restart_recovery(status: &Status, reason: &str) -> Result<(), String> {
    if may_restart(status) {
        handover::restart(None, false)?;
        pgrx::log!("restarting in place: {reason}");
    }
    Ok(())
}

/// Ends any WAL receiver while the startup process waits for a receiver's exit. Returns whether that process waits.
///
/// `ShutdownWalRcv` (walreceiverfuncs.c) signals once, and then waits until no receiver runs. If the agent has requested the next receiver
/// before the startup process has noticed the exit, that process neither replays nor reloads its settings until the new receiver exits.
pub fn complete_receiver_shutdown() -> bool {
    let is_waiting = recovery::awaits_receiver_exit();
    if is_waiting {
        walreceiver::terminate();
    }
    is_waiting
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    /// The milliseconds at which the agent wakes the startup process if it always waits as long as `wait` says.
    fn attempts(mut wakeups: Wakeups, begin: Instant) -> Vec<u128> {
        let mut now = begin;
        let mut made = Vec::new();
        while let Some(due) = wakeups.due(now) {
            if due {
                made.push((now - begin).as_millis());
            }
            now += wakeups.wait(now).max(Duration::from_millis(1));
        }
        made
    }

    #[test]
    fn a_new_leader_is_asked_at_once_and_steadily() {
        let now = Instant::now();
        let made = attempts(Wakeups::for_new_leader(now), now);
        assert_eq!(made[..3], [0, 100, 200]);
        assert_eq!(made.last(), Some(&5000));
    }

    #[test]
    fn after_a_break_attempts_grow_rare() {
        let now = Instant::now();
        assert_eq!(attempts(Wakeups::after_break(now), now), [100, 300, 700, 1500, 3100]);
    }
}
