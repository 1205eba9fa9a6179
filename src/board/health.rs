//! The parts from which `health::problems` builds the list of problems.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU32;

use biha_core::Millis;
use biha_health::Problem;
use biha_health::checks::Results;
use pgrx::{PgAtomic, PgLwLock, pg_shmem_init};
use serde::{Deserialize, Serialize};

use super::shared::{Shared, SharedValue};

/// The most that the codec encodes.
const SIZE: usize = biha_core::wire::MAX_BODY;

/// The newest results of the checks that need a session. The times are CLOCK_BOOTTIME ms.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Checks {
    pub results: Results,
    /// This node was the leader.
    pub has_led: bool,
    /// When the last finished run began.
    pub began: Millis,
}

/// A part of the server, other than the controller and the checks, that finds problems of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reporter {
    WebWorker,
    RunningCopies,
    Records,
    BackgroundTasks,
    EventCommand,
}

// SAFETY: no other library uses this name.
static OBSERVED: Shared<Vec<Problem>, SIZE> = unsafe { PgLwLock::new(c"biha problems") };
// SAFETY: as above.
static CHECKS: Shared<Checks, SIZE> = unsafe { PgLwLock::new(c"biha checks") };
// SAFETY: as above.
static REPORTED: Shared<BTreeMap<Reporter, Vec<Problem>>, SIZE> =
    unsafe { PgLwLock::new(c"biha reported problems") };
// SAFETY: as above.
static WEB_SILENCE: PgAtomic<AtomicU32> = unsafe { PgAtomic::new(c"biha web silence") };

/// How often the controller has published its status since the web worker last ran. Unlike a time, this number does not grow while the
/// whole machine is suspended.
pub fn web_silence() -> &'static AtomicU32 {
    WEB_SILENCE.get()
}

/// Publishes what the controller has observed or received. The last problems are omitted if there is no space for them.
pub fn set_observed(mut problems: &[Problem]) {
    while !OBSERVED.try_store(problems) {
        OBSERVED.warn_of_overflow();
        problems = &problems[..problems.len() / 2];
    }
}

/// `None` until the controller has run.
pub fn observed() -> Option<Vec<Problem>> {
    OBSERVED.load()
}

pub fn set_checks(mut checks: Checks) {
    if !CHECKS.try_store(&checks) {
        CHECKS.warn_of_overflow();
        checks.results.outcomes.values_mut().for_each(|outcome| outcome.problems.truncate(1));
        CHECKS.store(&checks);
    }
}

pub fn checks() -> Checks {
    CHECKS.load().unwrap_or_default()
}

/// Replaces the problems that this part of the server reports.
pub fn report(reporter: Reporter, problems: impl IntoIterator<Item = Problem>) {
    let problems = Vec::from_iter(problems);
    let is_stored = REPORTED.try_edit(|reported| {
        reported.insert(reporter, problems);
    });
    if !is_stored {
        REPORTED.warn_of_overflow();
    }
}

/// The problems of all [`Reporter`]s.
pub fn reported() -> Vec<Problem> {
    REPORTED.load().unwrap_or_default().into_values().flatten().collect()
}

pub(super) fn register() {
    pg_shmem_init!(OBSERVED);
    pg_shmem_init!(CHECKS);
    pg_shmem_init!(REPORTED);
    pg_shmem_init!(WEB_SILENCE);
}
