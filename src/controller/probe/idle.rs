//! Spares an idle server the probe's logins, which would be most of its CPU time.
//!
//! A client cannot meet a fault without leaving a trace: the postmaster runs for its connection, or its session has an error or waits.
//! Any such trace resumes the logins, so the time from the first affected client to the detection does not grow.

use std::thread::sleep;
use std::time::Duration;

use biha_core::Millis;

use super::Task;
use crate::board;
use crate::pg::clock;
use crate::pg::processes::postmaster;
use crate::pg::processes::scheduler::{self, Sample, State};
use crate::pg::processes::waits::{self, Wait};

/// An idle server gets a login after this many times `biha.watchdog_timeout`.
const IDLE_FACTOR: Millis = 6;
/// The time that the postmaster gets to reap the probe's backend. If it needs longer, there is one needless login.
const REAP_DELAY: Duration = Duration::from_millis(50);

/// The circumstances of a login.
pub struct Baseline {
    task: Task,
    at: Millis,
    /// Where the postmaster waited for connections. This reveals a hang that begins before `postmaster` is sampled.
    /// If the kernel does not disclose that place, the probe does not pause.
    wait_channel: Option<String>,
    /// The postmaster after the login; `None` unless the login has succeeded.
    postmaster: Option<Sample>,
}

impl Baseline {
    pub fn before_login(task: &Task) -> Baseline {
        board::outcomes::take_error_flag();
        let wait_channel = scheduler::wait_channel(postmaster::pid());
        Baseline { task: task.clone(), at: clock::boottime(), wait_channel, postmaster: None }
    }

    pub fn note_success(&mut self) {
        sleep(REAP_DELAY);
        self.postmaster = scheduler::sample(postmaster::pid()).filter(|sample| {
            sample.state == State::Sleeping
                && self.wait_channel.is_some()
                && scheduler::wait_channel(postmaster::pid()) == self.wait_channel
        });
    }

    /// Whether the login's result still stands, because nothing has happened since.
    pub fn is_current(&self, task: &Task) -> bool {
        let conditions = |task: &Task| (task.term, task.leader, task.loaded_at, task.has_spare_connections);
        let is_waiting =
            |process: &waits::Process| matches!(process.wait, Wait::LightweightLock | Wait::Io(_));
        !task.may_take_over
            && conditions(task) == conditions(&self.task)
            && clock::boottime() < self.at + IDLE_FACTOR * task.timeout
            && self.postmaster.is_some_and(|before| scheduler::sample(postmaster::pid()) == Some(before))
            && !board::outcomes::take_error_flag()
            && !waits::of_all_processes().iter().any(is_waiting)
    }
}
