//! Finds sessions that stay in one I/O wait. This is only reported, because clients can overload a disk.

use std::collections::BTreeMap;

use biha_core::Millis;
use biha_health::clients::IO_TIMEOUT;

use crate::pg::processes::scheduler::{self, State};
use crate::pg::processes::waits::{self, Wait};

/// How often the processes are sampled, in ms.
const INTERVAL: Millis = 1000;
/// The most processes that one sample looks up in /proc.
const MAX_PROCESSES: usize = 64;

/// One wait of one process. A process that has completed an operation has run, so its next wait has another number of context switches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IoWait {
    pub pid: i32,
    pub event: u32,
    switches: u64,
}

#[derive(Default)]
pub struct IoWaits {
    durations: BTreeMap<IoWait, Millis>,
    since_sample: Millis,
}

impl IoWaits {
    /// Returns a wait that has lasted too long. `elapsed` is the time since the last call.
    pub fn stalled(&mut self, elapsed: Millis) -> Option<IoWait> {
        self.since_sample += elapsed;
        if self.since_sample >= INTERVAL {
            let waiting = waits::of_all_processes().into_iter().filter_map(|process| {
                let Wait::Io(event) = process.wait else { return None };
                let sample =
                    scheduler::sample(process.pid).filter(|sample| sample.state != State::Runnable)?;
                Some(IoWait { pid: process.pid, event, switches: sample.switches })
            });
            let step = std::mem::take(&mut self.since_sample);
            self.durations = waiting
                .take(MAX_PROCESSES)
                .map(|wait| (wait, self.durations.get(&wait).map_or(0, |time| time + step)))
                .collect();
        }
        self.durations.iter().find(|(_, time)| **time >= IO_TIMEOUT).map(|(wait, _)| *wait)
    }
}
