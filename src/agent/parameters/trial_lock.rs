//! The lock under which this node's parameters and client rules are changed or tried.
//!
//! A process saves the previous state durably before a trial changes a file, and holds a file lock, which ends with that process. So
//! whoever gets the lock and finds a saved state restores it, however the trial or the server has ended.

use std::fs::{File, TryLockError};
use std::io;
use std::time::Duration;

use biha_core::{Diagnostic, failure};
use biha_io::record::{self, Class, Record};

use crate::files::cluster_rules::{self, Update};
use crate::files::{self, paths};
use crate::pg::processes::wait;
use crate::pg::xlog;
use crate::settings::parameters::Parameters;

/// How long a session waits for the worker, which may be making a trial start.
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);

/// The text that `postgresql.cluster.conf` had before a trial of other values. An empty text stands for a missing file.
pub const VALUES_BEFORE_TRIAL: Record<String> = Record::with_format(
    paths::VALUES_BEFORE_TRIAL,
    Class::Evidence,
    |text| Ok(encode_values(text)),
    decode_values,
);
/// The client rules that this node had before a trial of other rules.
pub const RULES_BEFORE_TRIAL: Record<Parameters> =
    parameters_record(paths::RULES_BEFORE_TRIAL, Class::Evidence);

/// A record in the format that the table of versions has too.
pub const fn parameters_record(name: &'static str, class: Class) -> Record<Parameters> {
    Record::with_format(name, class, |parameters| Ok(parameters.to_json().into_bytes()), record::decode_json)
}

/// An editor may have left the last line without its end.
fn encode_values(text: &str) -> Vec<u8> {
    let mut content = text.as_bytes().to_vec();
    if !text.is_empty() && !text.ends_with('\n') {
        content.push(b'\n');
    }
    content
}

/// A text that ends within a line is truncated, and could keep the server from starting if it were restored.
fn decode_values(content: &[u8]) -> io::Result<String> {
    record::decode_lines(content).map(drop)?;
    record::decode_text(content).map(str::to_owned)
}

/// The right to change the cluster's parameters and rules in this node's files.
pub struct Lock {
    _file: File,
}

impl Lock {
    /// Waits for the lock, and undoes a trial that has not done so itself. `None` if the lock is still held after the timeout.
    pub fn acquire(timeout: Duration) -> Result<Option<Lock>, Diagnostic> {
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
            Err(TryLockError::Error(error)) => Err(could_not(error).into()),
        }
    }

    pub fn for_session() -> Result<Lock, Diagnostic> {
        Lock::acquire(SESSION_TIMEOUT)?
            .ok_or_else(|| Diagnostic::new("another process is changing the parameters or the client rules"))
    }

    /// Ends a trial.
    pub fn restore(&self) -> Result<(), Diagnostic> {
        restore_from(VALUES_BEFORE_TRIAL, |text| load_values(&text))
            .map_err(|error| failure!("could not restore the parameters after a trial: {error}"))?;
        restore_from(RULES_BEFORE_TRIAL, |rules| load_rules(&rules).map_err(io::Error::other))
            .map_err(|error| failure!("could not restore the client rules after a trial: {error}"))
    }
}

/// The postmaster handles the signal before it accepts a connection that is made after this call.
pub fn load_rules(rules: &Parameters) -> Result<(), Diagnostic> {
    let written = cluster_rules::updates(rules)?.iter().try_for_each(Update::install);
    xlog::signal_postmaster(libc::SIGHUP);
    written
}

/// Undoes a trial whose session has ended without doing so. To be called by the agent, again and again.
pub fn recover() -> Result<(), Diagnostic> {
    if RULES_BEFORE_TRIAL.exists() || VALUES_BEFORE_TRIAL.exists() {
        Lock::acquire(Duration::ZERO)?;
    }
    Ok(())
}

fn load_values(text: &str) -> io::Result<()> {
    let file = paths::CLUSTER_CONF.as_ref();
    if text.is_empty() {
        files::remove_file(file)?
    } else {
        biha_io::durable_write(file, text.as_bytes())?
    }
    xlog::signal_postmaster(libc::SIGHUP);
    Ok(())
}

/// A damaged record restores nothing. The worker's next comparison with the table then corrects the files.
fn restore_from<T>(saved: Record<T>, load: impl FnOnce(T) -> io::Result<()>) -> io::Result<()> {
    if let Some(state) = saved.load_or_set_aside()? {
        load(state)?;
    }
    saved.remove()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = include_str!("../../../pg_test/golden/records/rules.before-trial");
        assert_eq!(RULES_BEFORE_TRIAL.rewritten(content).unwrap(), content);
    }
}
