//! Puts new values of the parameters in force on this node, and takes them back unless the node still passes the service test.
//!
//! The values that need a restart are left to `restart_trial.rs`.

use std::time::Duration;

use biha_core::{Diagnostic, failure};

use super::rule_trial;
use super::trial_lock::{self, Lock};
use crate::files::cluster_conf::{self, Parts};
use crate::health::service_test;
use crate::pg::processes::wait;
use crate::pg::{recovery, xlog};
use crate::settings::parameters::{Parameters, Role};

/// How long the test may fail with the new values.
const TEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the node may take to recover with the previous values. A stream is requested again after up to five seconds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(8);

pub enum Failure {
    /// The test has failed twice with the new values, and has passed each time that they were taken back.
    Harmful(String),
    /// Something else has failed at the same time.
    Interrupted(String),
    NotTried(String),
}

impl From<Diagnostic> for Failure {
    fn from(reason: Diagnostic) -> Self {
        Failure::NotTried(reason.into())
    }
}

/// Tries a version that is not stored yet. A follower tries the leader's values too, so that the leader's clients are not the first to
/// meet those values.
pub fn try_proposal(parameters: &Parameters) -> Result<(), Failure> {
    rule_trial::end();
    let lock = Lock::for_session()?;
    let roles = Role::BOTH.into_iter().filter(|role| *role == Role::Leader || recovery::in_progress());
    let mut texts: Vec<String> = roles.map(|role| cluster_conf::text(0, &parameters.of(role))).collect();
    texts.dedup();
    texts.iter().try_for_each(|text| begin(&lock, text).and_then(|()| Ok(lock.restore()?)))
}

/// Tries the values in the text of a file, and leaves them in force if they pass.
pub(super) fn adopt(lock: &Lock, text: &str) -> Result<(), Failure> {
    begin(lock, text)?;
    Ok(trial_lock::VALUES_BEFORE_TRIAL.remove().map_err(Diagnostic::of)?)
}

fn begin(lock: &Lock, text: &str) -> Result<(), Failure> {
    let could_not = |error| failure!("could not write the parameters: {error}");
    let present = cluster_conf::read().map_err(could_not)?;
    let [old, new] = [&present, text].map(|text| Parts::of(text).at_reload);
    if old == new {
        return Ok(());
    }
    let excused = service_test::failures().into_keys().collect();
    let attempt = || {
        trial_lock::VALUES_BEFORE_TRIAL.store(&present).map_err(could_not)?;
        cluster_conf::install(&cluster_conf::replace(&present, &old, &new)).map_err(could_not)?;
        xlog::signal_postmaster(libc::SIGHUP);
        let Err(reason) = service_test::require(&excused, TEST_TIMEOUT) else { return Ok(()) };
        lock.restore()?;
        service_test::require(&excused, RECOVERY_TIMEOUT)
            .map_err(|error| Failure::Interrupted(error.into()))?;
        Err(if wait::stop_requested() {
            Failure::Interrupted(reason.to_string())
        } else {
            Failure::Harmful(reason.to_string())
        })
    };
    match attempt() {
        Err(Failure::Harmful(_)) => attempt(),
        result => result,
    }
}
