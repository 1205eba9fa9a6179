//! Restarts a standby whose startup process hangs. WAL still arrives on such a node, but the node replays none, and cannot vote: it cannot
//! prove that it has stopped receiving.
//!
//! Replay may rightly wait for hours, so its position is no evidence. However, a process that waits on purpose wakes for a signal.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use biha_core::standby::Reason;
use pgrx::warning;

use super::force;
use crate::board;
use crate::pg::processes::scheduler::{self, State};
use crate::pg::{process, recovery};
use crate::settings::guc;

/// A sleeping process may wait for a lightweight lock whose holder is only slow. It gets this many times `biha.watchdog_timeout`.
const SLEEP_FACTOR: u32 = 6;
/// The process needs some time to answer a signal.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The agent's observation of the startup process.
#[derive(Default)]
pub struct HungReplay {
    /// When the process was last sampled, and its number of context switches.
    last: Option<(Instant, u64)>,
    /// Since when the process has not run although it was signaled.
    silent_since: Option<Instant>,
    has_warned: bool,
}

impl HungReplay {
    /// To be called again and again, also between orders: these fail one after the other while the process hangs.
    pub fn check(&mut self) {
        if self.last.is_some_and(|(at, _)| at.elapsed() < SAMPLE_INTERVAL) {
            return;
        }
        let Some(state) = self.observe() else {
            (self.silent_since, self.has_warned) = (None, false);
            return;
        };
        let silence = self.silent_since.get_or_insert_with(Instant::now).elapsed();
        let timeout = Duration::from_secs(guc::WATCHDOG_TIMEOUT.get().unsigned_abs().into());
        if !timeout.is_zero() && silence >= timeout * if state == State::Stopped { 1 } else { SLEEP_FACTOR } {
            self.silent_since = None;
            self.repair(silence);
        }
    }

    /// The state of the startup process if it has not run since the last sample, and waits for no processor, disk or command.
    fn observe(&mut self) -> Option<State> {
        let before = self.last.take().map(|(_, switches)| switches);
        let pid = Some(board::agent().startup_pid.load(SeqCst))
            .filter(|pid| *pid > 0 && recovery::in_progress())?;
        let sample = scheduler::sample(pid)?;
        self.last = Some((Instant::now(), sample.switches));
        let is_silent = before == Some(sample.switches)
            && (sample.state == State::Stopped
                || sample.state == State::Sleeping && recovery::in_restore_command().is_none());
        is_silent.then(|| {
            process::interrupt_latch_wait(pid);
            sample.state
        })
    }

    fn repair(&mut self, silence: Duration) {
        let fault = format!("the startup process has not responded for {} s", silence.as_secs());
        let is_first = !std::mem::replace(&mut self.has_warned, true);
        if is_first {
            warning!("{fault}");
        }
        if let Err(obstacle) = force::restart(Reason::HungProcess, &fault)
            && is_first
        {
            pgrx::log!("the server is not restarted: {obstacle}");
        }
    }
}
