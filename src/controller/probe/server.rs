//! Weighs the evidence that this server starts no sessions or completes no commits.
//!
//! A delay alone is no evidence. It counts in full only if the responsible process does not even wait for a CPU or a disk.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::Duration;

use biha_core::{Lsn, Millis, ProbeFailure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::io_waits::IoWaits;
use super::login::Pending;
use super::{SAMPLE_INTERVAL, Shared};
use crate::pg::clock;
use crate::pg::processes::postmaster;
use crate::pg::processes::scheduler::{self, Sample, State};
use crate::pg::processes::waits::{self, Wait};
use crate::{board, lifecycle};

/// An unexplained delay that may be overload must last this many times as long as `biha.watchdog_timeout`.
const WEAK_DIVISOR: Millis = 6;
/// While an attempt to start a session has lasted longer than this many ms, the server does not count as passing.
const SLOW_LOGIN: Millis = 3000;

#[derive(Clone, Debug, Default)]
pub struct Findings {
    pub passes: bool,
    /// The check that has failed, and why.
    pub failure: Option<(ProbeFailure, String)>,
    pub last_commit_at: Millis,
    /// A process that writes to the server log would block.
    pub is_log_blocked: bool,
}

/// How much an observation says against the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Evidence {
    None,
    Weak,
    Strong,
}

impl Evidence {
    fn weigh(self, elapsed: Millis) -> Millis {
        match self {
            Evidence::None => 0,
            Evidence::Weak => elapsed / WEAK_DIVISOR,
            Evidence::Strong => elapsed,
        }
    }
}

/// The thread's main function.
pub fn run(shared: &Shared) {
    let (mut against_sessions, mut against_commits) = (0, 0);
    let (mut successes, mut progress, mut last_commit_at) =
        (0, (board::commits().ended.load(Relaxed), Lsn(0)), 0);
    let (mut sampled_at, mut against_log) = (clock::boottime(), 0);
    let mut io_waits = IoWaits::default();
    loop {
        sleep(Duration::from_millis(SAMPLE_INTERVAL));
        let now = clock::boottime();
        let elapsed = (now - std::mem::replace(&mut sampled_at, now)).min(2 * SAMPLE_INTERVAL);
        let stalled = io_waits.stalled(elapsed);
        *shared.stalled.lock() = stalled;
        let task = shared.task.lock().clone();
        if task.timeout == 0 {
            (against_sessions, against_commits) = (0, 0);
            continue;
        }

        let attempts = shared.attempts.lock().clone();
        let overdue = attempts.pending.filter(|pending| now >= pending.since + SAMPLE_INTERVAL);
        // Without a spare connection the probe does not log in, and would miss the refusal during a smart shutdown.
        let error = if lifecycle::is_stopping() {
            Some("the server is shutting down".to_owned())
        } else {
            if std::mem::replace(&mut successes, attempts.successes) != attempts.successes {
                against_sessions = 0;
            }
            attempts.error.filter(|_| overdue.is_none())
        };
        let evidence = match overdue {
            _ if error.is_some() => Evidence::Strong,
            Some(pending) => judge_delay(pending, scheduler::sample(postmaster::pid()), is_busy_or_locked),
            None => Evidence::None,
        };
        against_sessions += evidence.weigh(elapsed);

        let before = std::mem::replace(&mut progress, (board::commits().ended.load(Relaxed), task.wal_end));
        if before.0 != progress.0 {
            last_commit_at = now;
        }
        match if before == progress { judge_writers() } else { Evidence::None } {
            Evidence::None => against_commits = 0,
            evidence => against_commits += evidence.weigh(elapsed),
        }

        against_log = if log_takes_output() { 0 } else { against_log + elapsed };

        let is_slow = overdue.is_some_and(|pending| match pending.is_connected {
            true => now >= pending.since + SLOW_LOGIN,
            // The listen queue may have overflowed.
            false => scheduler::is_working(postmaster::pid()),
        });
        let failure = if against_sessions >= task.timeout {
            let silence = || "a connection to the server gets no answer".to_owned();
            Some((ProbeFailure::Sessions, error.unwrap_or_else(silence)))
        } else if against_commits >= task.timeout {
            let detail = "a transaction waits for a lightweight lock, no commit ends, and no WAL is flushed";
            Some((ProbeFailure::Commits, detail.to_owned()))
        } else if against_log >= task.timeout {
            Some((
                ProbeFailure::Commits,
                "writing to the server log is blocked, so every session that logs waits".to_owned(),
            ))
        } else {
            None
        };
        let passes = attempts.has_answered && !is_slow && failure.is_none() && against_sessions == 0;
        *shared.server.lock() = Findings { passes, failure, last_commit_at, is_log_blocked: against_log > 0 };
    }
}

/// The probe's own sessions log nothing, so they would not notice a full pipe to the logging collector or to the journal. A reader that
/// is only slow makes room during the wait.
fn log_takes_output() -> bool {
    let limit = Timespec { tv_sec: 0, tv_nsec: Duration::from_millis(SAMPLE_INTERVAL).subsec_nanos().into() };
    poll(&mut [PollFd::new(&io::stderr(), PollFlags::OUT)], Some(&limit)) != Ok(0)
}

/// Judges an attempt to start a session that has no result yet. `postmaster` is the state of the postmaster now.
fn judge_delay(pending: Pending, postmaster: Option<Sample>, is_excused: impl FnOnce() -> bool) -> Evidence {
    let Some(now) = postmaster else { return Evidence::None };
    let has_not_run = pending.postmaster.is_some_and(|before| before.switches == now.switches);
    match now.state {
        State::Stopped => Evidence::Strong,
        // A firewall may block only the probe. The other members check whether the port answers.
        _ if !pending.is_connected => Evidence::None,
        State::Sleeping | State::InIo if has_not_run => Evidence::Strong,
        _ if is_excused() => Evidence::None,
        _ => Evidence::Weak,
    }
}

/// Could a new session be waiting for a lock on a catalog, or for a process that is still working?
fn is_busy_or_locked() -> bool {
    let all = waits::of_all_processes();
    all.iter().any(|process| process.wait == Wait::Lock) || all.iter().any(|p| scheduler::is_working(p.pid))
}

/// Judges a server on which no commit has ended and no WAL was flushed since the last sample. Waits for standbys and for heavyweight
/// locks have causes that another leader would not remove. A lightweight lock is normally held for microseconds.
fn judge_writers() -> Evidence {
    let all = waits::of_all_processes();
    if !all.iter().any(|process| process.has_xid && process.wait == Wait::LightweightLock) {
        Evidence::None
    } else if all.iter().any(|process| scheduler::is_working(process.pid)) {
        // PostgreSQL does not record who holds the lock.
        Evidence::Weak
    } else {
        Evidence::Strong
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_postmaster_that_does_not_try_to_run_is_strong_evidence() {
        let before = Some(Sample { state: State::Sleeping, switches: 7 });
        for (is_connected, state, switches, is_excused, expected) in [
            (true, State::Stopped, 8, true, Evidence::Strong),
            (true, State::Sleeping, 7, true, Evidence::Strong),
            (false, State::Sleeping, 7, false, Evidence::None),
            (true, State::Sleeping, 8, true, Evidence::None),
            (true, State::Sleeping, 8, false, Evidence::Weak),
            (false, State::Runnable, 7, true, Evidence::None),
            (true, State::Runnable, 7, false, Evidence::Weak),
        ] {
            let pending = Pending { since: 0, is_connected, postmaster: before };
            let found = judge_delay(pending, Some(Sample { state, switches }), || is_excused);
            assert_eq!(found, expected, "{is_connected} {state:?} {switches} {is_excused}");
        }
    }
}
