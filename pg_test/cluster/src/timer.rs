//! The timeout of a wait, which measures lack of progress instead of elapsed time.
//!
//! On an overloaded machine a copy or a recovery can take many times longer than usual. A test is stalled only while none of its
//! processes runs, waits for a processor or waits for a disk, and only that time counts against a timeout.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use procfs::process::Process;

/// The time between two samples of the processes' states.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A process that loops forever is also busy, so every wait ends after this multiple of its timeout.
const MAX_EXTENSION: u32 = 10;

/// Shorter timeouts measure elapsed time, because a test may expect them to expire.
const SHORTEST_EXTENDED: Duration = Duration::from_secs(60);

static MEASURES_ELAPSED_TIME: AtomicBool = AtomicBool::new(false);

/// Makes all later timeouts of this process measure elapsed time. This is for a test whose timeouts are promises of biha.
pub fn measure_elapsed_time() {
    MEASURES_ELAPSED_TIME.store(true, Ordering::Relaxed);
}

/// Does this timeout measure lack of progress?
pub fn is_extended(timeout: Duration) -> bool {
    timeout >= SHORTEST_EXTENDED && !MEASURES_ELAPSED_TIME.load(Ordering::Relaxed)
}

/// The state of one timeout.
#[derive(Debug)]
pub struct Timer {
    timeout: Duration,
    /// The elapsed time at which the timer expires in any case.
    limit: Duration,
    started: Instant,
    /// The elapsed time at the last sample.
    sampled: Duration,
    /// The part of the elapsed time in which the test was busy.
    busy: Duration,
}

impl Timer {
    /// Starts the timer.
    pub fn start(timeout: Duration) -> Timer {
        Timer {
            timeout,
            limit: if is_extended(timeout) { timeout.saturating_mul(MAX_EXTENSION) } else { timeout },
            started: Instant::now(),
            sampled: Duration::ZERO,
            busy: Duration::ZERO,
        }
    }

    /// Has the timeout expired? Call this after a pause, because the test's own query keeps a server busy.
    pub fn has_expired(&mut self) -> bool {
        self.has_expired_at(self.started.elapsed(), is_test_busy)
    }

    /// Has the longest possible wait ended? Unlike [`Timer::has_expired`], this takes no sample.
    pub fn has_reached_limit(&self) -> bool {
        self.elapsed() >= self.limit
    }

    /// The time since the start.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// How long a caller may block before it calls [`Timer::has_expired`] again.
    pub fn next_check(&self) -> Duration {
        SAMPLE_INTERVAL.min(self.limit.saturating_sub(self.elapsed()))
    }

    fn has_expired_at(&mut self, elapsed: Duration, is_busy: impl FnOnce() -> bool) -> bool {
        if elapsed >= self.limit {
            return true;
        }
        let interval = elapsed - self.sampled;
        if self.limit > self.timeout && interval >= SAMPLE_INTERVAL {
            if is_busy() {
                self.busy += interval;
            }
            self.sampled = elapsed;
        }
        self.sampled - self.busy >= self.timeout
    }
}

/// The harness adopts its servers, so all processes of a test are its descendants.
fn is_test_busy() -> bool {
    let mut pending = Vec::from_iter(Process::myself());
    while let Some(parent) = pending.pop() {
        // The kernel lists each child under the thread that started it.
        let children =
            parent.tasks().into_iter().flatten().flatten().flat_map(|thread| thread.children()).flatten();
        for child in children.flat_map(|pid| Process::new(pid.cast_signed())) {
            if child.stat().is_ok_and(|stat| matches!(stat.state, 'R' | 'D')) {
                return true;
            }
            pending.push(child);
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// The second in which a timeout expires, if the test is busy in the given seconds.
    fn expiry(timeout: u64, is_busy: impl Fn(u64) -> bool) -> Option<u64> {
        let mut timer = Timer::start(Duration::from_secs(timeout));
        (1..10_000).find(|second| timer.has_expired_at(Duration::from_secs(*second), || is_busy(*second)))
    }

    #[test]
    fn only_the_time_without_progress_counts() {
        assert_eq!(expiry(120, |_| false), Some(120));
        assert_eq!(expiry(120, |second| second <= 500), Some(620));
        assert_eq!(expiry(120, |second| second % 2 == 1), Some(240));
    }

    #[test]
    fn a_process_that_never_finishes_does_not_prevent_the_timeout() {
        assert_eq!(expiry(120, |_| true), Some(1200));
    }

    #[test]
    fn a_short_timeout_measures_elapsed_time() {
        assert_eq!(expiry(5, |_| true), Some(5));
    }

    #[test]
    fn a_computing_child_of_any_thread_makes_the_test_busy() {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut child = Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap();
                let seen = crate::wait::wait_for("a busy test", Duration::from_secs(30), is_test_busy);
                child.kill().unwrap();
                child.wait().unwrap();
                seen.unwrap();
            });
        });
    }
}
