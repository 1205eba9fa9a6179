//! Whether necessary work of this process waits for a free background worker (`max_worker_processes`).

use std::cell::Cell;
use std::time::{Duration, Instant};

use pgrx::bgworkers::DynamicBackgroundWorker;

/// Short tasks can occupy the last worker for this long.
const USUAL_WAIT: Duration = Duration::from_millis(1500);
/// Work that waits tries again every second. So a shortage has ended if no attempt has failed for this long.
const END_DELAY: Duration = Duration::from_millis(2500);

/// When the first and the last attempt of a series have failed.
#[derive(Clone, Copy)]
struct Failures {
    first: Instant,
    last: Instant,
}

thread_local! {
    static FAILURES: Cell<Option<Failures>> = const { Cell::new(None) };
}

/// Records and returns the result of an attempt to start a worker.
pub(super) fn note(worker: Option<DynamicBackgroundWorker>) -> Option<DynamicBackgroundWorker> {
    if worker.is_none() {
        let now = Instant::now();
        let first = current().map_or(now, |failures| failures.first);
        FAILURES.set(Some(Failures { first, last: now }));
    }
    worker
}

/// Whether the work has waited for longer than [`USUAL_WAIT`].
pub fn is_lasting() -> bool {
    current().is_some_and(|failures| failures.last - failures.first >= USUAL_WAIT)
}

fn current() -> Option<Failures> {
    FAILURES.get().filter(|failures| failures.last.elapsed() < END_DELAY)
}
