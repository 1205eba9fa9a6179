//! The lock under which this node's parameters and client rules are changed or tried.
//!
//! A process saves the previous state durably before a trial changes a file, and holds a file lock, which ends with that process. So
//! whoever gets the lock and finds a saved state restores it, however the trial or the server has ended.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use crate::files::cluster_rules::{self, Update};
use crate::files::{self, paths};
use crate::pg::{wait, xlog};
use crate::settings::parameters::Parameters;

/// How long a session waits for the worker, which may be making a trial start.
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);

/// The right to change the cluster's parameters and rules in this node's files.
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

    pub fn for_session() -> Result<Lock, String> {
        Lock::acquire(SESSION_TIMEOUT)?
            .ok_or_else(|| "another process is changing the parameters or the client rules".to_owned())
    }

    /// Ends a trial.
    pub fn restore(&self) -> Result<(), String> {
        restore_from(paths::VALUES_BEFORE_TRIAL, load_values)
            .map_err(|error| format!("could not restore the parameters after a trial: {error}"))?;
        let load = |saved: &[u8]| {
            Parameters::from_json(saved).and_then(|rules| load_rules(&rules)).map_err(io::Error::other)
        };
        restore_from(paths::RULES_BEFORE_TRIAL, load)
            .map_err(|error| format!("could not restore the client rules after a trial: {error}"))
    }
}

/// The postmaster handles the signal before it accepts a connection that is made after this call.
pub fn load_rules(rules: &Parameters) -> Result<(), String> {
    let written = cluster_rules::updates(rules)?.iter().try_for_each(Update::install);
    xlog::signal_postmaster(libc::SIGHUP);
    written
}

/// Undoes a trial whose session has ended without doing so. To be called by the agent, again and again.
pub fn recover() -> Result<(), String> {
    match [paths::RULES_BEFORE_TRIAL, paths::VALUES_BEFORE_TRIAL]
        .iter()
        .any(|saved| Path::new(saved).exists())
    {
        true => Lock::acquire(Duration::ZERO).map(drop),
        false => Ok(()),
    }
}

/// An empty text stands for a missing file.
fn load_values(text: &[u8]) -> io::Result<()> {
    let file = paths::CLUSTER_CONF.as_ref();
    if text.is_empty() {
        files::remove_file(file)?
    } else {
        biha_io::durable_write(file, text)?
    }
    xlog::signal_postmaster(libc::SIGHUP);
    Ok(())
}

/// Removes a saved state. If the removal were lost in a crash, that state would replace a later version.
pub fn forget(saved: &str) -> io::Result<()> {
    files::remove_file(saved.as_ref()).and_then(|()| File::open(paths::DIR)?.sync_all())
}

fn restore_from(saved: &str, load: impl FnOnce(&[u8]) -> io::Result<()>) -> io::Result<()> {
    match fs::read(saved) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        content => load(&content?).and_then(|()| forget(saved)),
    }
}
