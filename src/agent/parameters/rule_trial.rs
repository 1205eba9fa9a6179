//! Puts proposed client rules in force on this node for the length of one transaction, so that logins can be tried before the rules
//! are stored.
//!
//! The session saves the previous rules durably before it changes a file, and holds a file lock, which ends with its process. So
//! whoever gets the lock and finds saved rules restores them, however the session or the server has ended.

use std::cell::RefCell;
use std::ffi::CStr;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use pgrx::log;

use super::at_transaction_end;
use crate::files::cluster_rules::{self, Update};
use crate::files::{self, paths};
use crate::pg::{settings, wait, xlog};
use crate::settings::parameters::Parameters;

/// How long a trial waits for the worker, which may be making a trial start.
const LOCK_TIMEOUT: Duration = Duration::from_secs(45);
/// A trial ends if its client is frozen or cut off for this long.
const IDLE_TIMEOUT: &CStr = c"60s";

thread_local! {
    /// The lock of this session's trial.
    static HELD: RefCell<Option<Lock>> = const { RefCell::new(None) };
}

/// The right to change the cluster's blocks in this node's files.
pub struct Lock {
    _file: File,
}

impl Lock {
    /// Waits for the lock, and undoes a trial that has not done so itself. `None` if the lock is still held after the timeout.
    pub fn acquire(timeout: Duration) -> Result<Option<Lock>, String> {
        let could_not = |error: io::Error| format!("could not lock file \"{}\": {error}", paths::RULES_LOCK);
        let file = File::options().create(true).append(true).open(paths::RULES_LOCK).map_err(could_not)?;
        let mut attempt = file.try_lock();
        wait::until(timeout, || {
            if matches!(attempt, Err(TryLockError::WouldBlock)) {
                attempt = file.try_lock();
            }
            !matches!(attempt, Err(TryLockError::WouldBlock))
        });
        match attempt {
            Ok(()) => {
                let lock = Lock { _file: file };
                lock.restore().map(|()| Some(lock))
            }
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(could_not(error)),
        }
    }

    fn restore(&self) -> Result<(), String> {
        let restore = || {
            let saved = match fs::read(paths::RULES_BEFORE_TRIAL) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
                saved => saved.map_err(|error| error.to_string())?,
            };
            load(&Parameters::from_json(&saved)?)?;
            // If the removal were lost in a crash, these rules would replace those of a later version.
            files::remove(paths::RULES_BEFORE_TRIAL.as_ref())
                .and_then(|()| File::open(paths::DIR)?.sync_all())
                .map_err(|error| error.to_string())
        };
        restore().map_err(|error| format!("could not restore the client rules after a trial: {error}"))
    }
}

/// The postmaster handles the signal before it accepts a connection that is made after this call.
fn load(rules: &Parameters) -> Result<(), String> {
    let written = cluster_rules::updates(rules)?.iter().try_for_each(Update::install);
    xlog::signal_postmaster(libc::SIGHUP);
    written
}

/// Puts the rules in force until the current transaction ends.
pub fn begin(proposed: &Parameters) -> Result<(), String> {
    settings::set_for_session(c"idle_in_transaction_session_timeout", IDLE_TIMEOUT);
    put_in_force(proposed)
}

/// Has the rules in force while `test` runs.
pub fn during<T>(proposed: &Parameters, test: impl FnOnce() -> T) -> Result<T, String> {
    let result = put_in_force(proposed).map(|()| test());
    end();
    result
}

fn put_in_force(proposed: &Parameters) -> Result<(), String> {
    end();
    let lock = Lock::acquire(LOCK_TIMEOUT)?.ok_or("another process is changing the client rules")?;
    biha_io::durable_write(paths::RULES_BEFORE_TRIAL.as_ref(), cluster_rules::present().to_json().as_bytes())
        .map_err(|error| format!("could not write file \"{}\": {error}", paths::RULES_BEFORE_TRIAL))?;
    HELD.set(Some(lock));
    at_transaction_end(end);
    log!("trying the proposed client rules");
    load(proposed)
}

fn end() {
    if let Some(lock) = HELD.take() {
        // The agent repeats a restoration that fails, and reports it.
        let _ = lock.restore();
    }
}

/// Undoes a trial whose session has ended without doing so. To be called by the agent, again and again.
pub fn recover() -> Result<(), String> {
    match Path::new(paths::RULES_BEFORE_TRIAL).exists() {
        true => Lock::acquire(Duration::ZERO).map(drop),
        false => Ok(()),
    }
}
