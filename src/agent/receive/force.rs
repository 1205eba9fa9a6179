//! Uses force on this standby where [`Circumstances::permit`] allows that, and records each use in the history.

use std::time::{Duration, Instant};

use biha_core::standby::{Circumstances, Force, Reason};
use biha_core::{Diagnostic, Replay};
use parking_lot::Mutex;

use super::restore_command;
use crate::agent::handover;
use crate::hooks::runs;
use crate::pg::recovery;
use crate::{board, lifecycle};

/// Repetitions of an intervention within this time are one event.
const EVENT_INTERVAL: Duration = Duration::from_secs(5);
/// A process that hangs does not exit, so the restart hardly waits for it.
const HUNG_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Fails with the obstacle if this force is not allowed now.
pub fn permit(force: Force, reason: Reason) -> Result<(), Diagnostic> {
    let status = board::status().ok_or("the state of the cluster is unknown")?;
    if force == Force::Restart && lifecycle::is_stopping() {
        return Err("the server is being stopped".into());
    }
    let circumstances = Circumstances {
        service_mode: status.config.settings.service_mode,
        is_paused: recovery::activity() == Replay::Paused,
        commits_wait: status.commits_need_stream,
        // Only the core restarts a node for a reason that depends on this.
        is_dispensable: false,
    };
    Ok(circumstances.permit(force, reason)?)
}

/// Ends the queries or the `restore_command` for which the startup process waits, as far as `reason` allows.
pub fn unblock_startup(reason: Reason, cause: &str) {
    let apply = |force, blocked: Option<i32>, end: fn(i32)| {
        if let Some(startup) = blocked.filter(|_| permit(force, reason).is_ok()) {
            end(startup);
            record(force, cause);
        }
    };
    apply(Force::CancelQueries, recovery::held_by_conflict(), recovery::cancel_conflicting);
    apply(Force::InterruptRestore, recovery::in_restore_command(), restore_command::interrupt);
}

/// Ends a pause of replay.
pub fn resume_replay(reason: Reason, cause: &str) -> Result<(), Diagnostic> {
    permit(Force::ResumeReplay, reason)?;
    recovery::resume();
    record(Force::ResumeReplay, cause);
    Ok(())
}

/// Restarts the server in place, unless a trial start fails.
pub fn restart(reason: Reason, cause: &str) -> Result<(), Diagnostic> {
    permit(Force::Restart, reason)?;
    handover::check_files()?;
    record(Force::Restart, cause);
    handover::restart_standby(if reason == Reason::HungProcess {
        HUNG_EXIT_TIMEOUT
    } else {
        handover::RECOVERY_END_TIMEOUT
    })
}

fn record(force: Force, cause: &str) {
    static LAST: Mutex<Option<(String, Instant)>> = Mutex::new(None);
    let (text, mut last) = (format!("{}: {cause}", force.predicate()), LAST.lock());
    if last.as_ref().is_none_or(|(known, at)| *known != text || at.elapsed() > EVENT_INTERVAL) {
        *last = Some((text.clone(), Instant::now()));
        pgrx::log!("this node {text}");
        runs::record_repair(text, Duration::ZERO);
    }
}
