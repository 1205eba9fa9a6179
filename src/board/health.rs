//! The parts from which `health::problems` builds the list of problems, and the requests to acknowledge a problem.

use std::sync::atomic::AtomicU32;

use biha_core::{Millis, WallTime};
use biha_health::Problem;
use biha_health::checks::Results;
use biha_health::choices::{Choices, MAX_CHOICES};
use pgrx::{PgAtomic, PgLwLock, pg_guard, pg_shmem_init, pg_sys};
use serde::{Deserialize, Serialize};

use super::blob::Blob;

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

/// An operator's request to restore an earlier version of the cluster parameters without a transaction. Later requests are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rollback {
    pub number: u32,
    /// The time of the version that is replaced. A failover can give one version number to two changes.
    pub replaces: WallTime,
    pub version: i32,
}

// SAFETY: no other library uses this name.
static OBSERVED: PgLwLock<Blob<SIZE>> = unsafe { PgLwLock::new(c"biha problems") };
// SAFETY: as above.
static CHECKS: PgLwLock<Blob<SIZE>> = unsafe { PgLwLock::new(c"biha checks") };
// SAFETY: as above.
static HTTP: PgLwLock<Blob<2048>> = unsafe { PgLwLock::new(c"biha HTTP problem") };
// SAFETY: as above.
static COPIES: PgLwLock<Blob<8192>> = unsafe { PgLwLock::new(c"biha stalled copies") };
// SAFETY: as above.
static ACKNOWLEDGED: PgLwLock<Blob<SIZE>> = unsafe { PgLwLock::new(c"biha acknowledgment") };
// SAFETY: as above.
static CHOICES: PgLwLock<Blob<{ MAX_CHOICES * 256 }>> = unsafe { PgLwLock::new(c"biha choices") };
// SAFETY: as above.
static ROLLBACK: PgLwLock<Blob<32>> = unsafe { PgLwLock::new(c"biha rollback") };
// SAFETY: as above.
static WEB_SILENCE: PgAtomic<AtomicU32> = unsafe { PgAtomic::new(c"biha web silence") };

/// How often the controller has published its status since the web worker last ran. Unlike a time, this number does not grow while the
/// whole machine is suspended.
pub fn web_silence() -> &'static AtomicU32 {
    WEB_SILENCE.get()
}

/// Publishes what the controller has observed or received. The last problems are omitted if there is no space for them.
pub fn set_observed(mut problems: &[Problem]) {
    while !Blob::try_store(&OBSERVED, &problems) {
        problems = &problems[..problems.len() / 2];
    }
}

/// `None` until the controller has run.
pub fn observed() -> Option<Vec<Problem>> {
    Blob::load(&OBSERVED)
}

pub fn set_checks(mut checks: Checks) {
    if !Blob::try_store(&CHECKS, &checks) {
        checks.results.outcomes.values_mut().for_each(|outcome| outcome.problems.truncate(1));
        Blob::store(&CHECKS, &checks);
    }
}

pub fn checks() -> Checks {
    Blob::load(&CHECKS).unwrap_or_default()
}

pub fn set_http_problem(problem: Option<Problem>) {
    Blob::store(&HTTP, &problem);
}

pub fn http_problem() -> Option<Problem> {
    Blob::load(&HTTP)?
}

pub fn set_stalled_copies(problems: &[Problem]) {
    Blob::store(&COPIES, &problems);
}

pub fn stalled_copies() -> Vec<Problem> {
    Blob::load(&COPIES).unwrap_or_default()
}

/// Asks the controller to acknowledge as many of the first problems as there is space for. A concurrent request can replace this request.
pub fn request_acknowledgment(user: &str, mut problems: &[Problem]) {
    while !Blob::try_store(&ACKNOWLEDGED, &Some((user, problems))) {
        problems = &problems[..problems.len() / 2];
    }
    super::latches().wake_controller();
}

pub fn take_acknowledgment() -> Option<(String, Vec<Problem>)> {
    Blob::load::<Option<_>>(&ACKNOWLEDGED)?.inspect(|_| Blob::store(&ACKNOWLEDGED, &None::<()>))
}

/// A copy of the controller's record.
pub fn choices() -> Choices {
    Blob::load(&CHOICES).unwrap_or_default()
}

pub fn set_choices(choices: &Choices) {
    Blob::store(&CHOICES, choices);
}

/// The newest request that this node knows.
pub fn rollback() -> Option<Rollback> {
    Blob::load(&ROLLBACK)
}

/// Has a request applied and passed on to the other nodes, unless a newer request is known.
pub fn request_rollback(request: Rollback) {
    if rollback() < Some(request) {
        Blob::store(&ROLLBACK, &request);
        super::parameters::request_update();
    }
}

/// Makes a request that supersedes all known requests.
pub fn request_next_rollback(replaces: WallTime, version: i32) {
    let number = rollback().map_or(0, |last| last.number).saturating_add(1);
    request_rollback(Rollback { number, replaces, version });
}

pub(super) fn register() {
    pg_shmem_init!(OBSERVED);
    pg_shmem_init!(CHECKS);
    pg_shmem_init!(HTTP);
    pg_shmem_init!(COPIES);
    pg_shmem_init!(ACKNOWLEDGED);
    pg_shmem_init!(CHOICES);
    pg_shmem_init!(ROLLBACK);
    pg_shmem_init!(WEB_SILENCE);
}
