//! The last act of an exiting postmaster: it repairs the data directory and starts the server again, if that was
//! requested.
//!
//! PostgreSQL calls this when its shared memory is unmapped, its ports are closed, and no child lives but the logger.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::atomic::{AtomicBool, Ordering};

use biha_core::RepairFailure;
use pgrx::pg_sys;
use pgrx::prelude::*;

use super::repair::decision::{Action, Files, Wanted, decide};
use super::repair::failed_replay::reclone_if_repeated;
use super::restart::reexec::Image;
use super::restart::request::Repair;
use super::restart::signals;
use super::start::origin_limit;
use crate::files::fault;
use crate::lifecycle::messages::{log, warn_could_not};
use crate::lifecycle::repair::rewind::{self, HalfRewound};
use crate::lifecycle::repair::source::server::Failure;
use crate::lifecycle::repair::source::site_turn;
use crate::lifecycle::repair::{reclone, restore, unreplayed_wal};
use crate::lifecycle::{POSTMASTER_STATE, PostmasterState, failed_start, server_lock};
use crate::pg::control::{self, ControlFile, State};
use crate::pg::processes::{postmaster, signal};
use crate::pg::recovery;
use crate::settings::guc;
use crate::web::StandIn;

/// How the exit continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    /// The process ends, as PostgreSQL meant to.
    End,
    /// The server starts again, after the requested repair.
    Restart,
    /// The server starts again without a repair, since pg_rewind needs a clean shutdown.
    RestartUnclean,
}

/// Decides by the exit code and by the control file, since an immediate shutdown ends with code 0, too. Code 1 means
/// that a child's crash has kept the server from shutting down cleanly: it comes back as a standby and recovers.
fn act(operator_stop: bool, code: i32, state: Option<State>) -> Act {
    match (operator_stop, code, state) {
        (true, ..) => Act::End,
        (false, 0, Some(State::ShutDown | State::ShutDownInRecovery)) => Act::Restart,
        (false, 1, Some(_)) => Act::RestartUnclean,
        _ => Act::End,
    }
}

/// The on_proc_exit callback that [`crate::lifecycle::init`] registers.
#[pg_guard]
pub unsafe extern "C-unwind" fn callback(code: i32, _argument: pg_sys::Datum) {
    if let Some(life) = POSTMASTER_STATE.get() {
        restart_if_requested(life, code);
        server_lock::unlink_pid_file();
    }
}

/// An on_shmem_exit callback that records how far a standby has replayed.
///
/// The last restartpoint advances the minimum recovery point only as far as written pages require. But pg_rewind and the proof for
/// a cut take that point for the end of replay, and some records, such as ROLLBACK PREPARED, change files without advancing it.
#[pg_guard]
pub unsafe extern "C-unwind" fn record_replay_position(code: i32, _argument: pg_sys::Datum) {
    // After any other kind of shutdown, a dead process may hold the lock of the replay position.
    if code != 0 || !control::is_shut_down() || fault::is_injected("stale-replay-position") {
        return;
    }
    if let Some((file, replayed)) = control::read().zip(recovery::replayed())
        && file.state == State::ShutDownInRecovery
        && !file.needs_crash_recovery()
        && file.min_recovery < replayed.lsn
        && let Err(error) = control::set_min_recovery(replayed)
    {
        warn_could_not("record the replay position in the control file", &error);
        IS_POSITION_STALE.store(true, Ordering::Relaxed);
    }
}

/// [`record_replay_position`] has failed, so a repair cannot trust the control file.
static IS_POSITION_STALE: AtomicBool = AtomicBool::new(false);

/// Returns if the process is to end.
fn restart_if_requested(life: &PostmasterState, code: i32) {
    // First of all signals are blocked. One that comes later stays pending: either it is noticed below, or the new
    // image gets it.
    signal::block_all();
    signals::leave_shutdown();
    let stopping = || life.page.operator_stopping() || signals::operator_stop_came();
    if code == 1
        && !stopping()
        && life.page.failed_replay.position().is_some_and(reclone_if_repeated)
        && !stopping()
    {
        start_again(&life.image);
    }
    if code == 1 && !stopping() && life.page.failed_replay.lacks_origins() && origin_limit::record_higher() {
        start_again(&life.image);
    }
    let Some(request) = life.page.take_request().filter(|_| life.has_started()) else {
        if code == 1 && !stopping() && !life.image.only_shows_a_setting() && failed_start::undo_parameters() {
            start_again(&life.image);
        }
        return;
    };
    correct_directory_mode();
    // The immediate shutdown after a seal leaves the files as a crash does.
    let code =
        if life.page.is_sealed() || IS_POSITION_STALE.load(Ordering::Relaxed) { code.max(1) } else { code };
    let control = control::read();
    match act(stopping(), code, control.as_ref().map(|file| file.state)) {
        Act::End => return log("not restarting in place: the server is to be stopped", None),
        Act::Restart => repair(life, request.repair, control, stopping),
        Act::RestartUnclean => repair(life, request.repair, None, stopping),
    }
    if !stopping() {
        start_again(&life.image);
    }
}

/// Carries out a request. `control` is the control file, if it can be trusted.
fn repair(
    life: &PostmasterState,
    request: Option<Repair>,
    control: Option<ControlFile>,
    stopping: impl Fn() -> bool,
) {
    let (wanted, source, position, _stand_in) = match request {
        None => (Wanted::Nothing, String::new(), None, None),
        Some(Repair::Rewind { source, fork }) => {
            (Wanted::Rewind, source, fork, Some(StandIn::while_rewinding()))
        }
        Some(Repair::Reclone { source, end }) => {
            (Wanted::Reclone, source, Some(end), Some(StandIn::while_copying()))
        }
        Some(Repair::Restore) => (Wanted::Restore, String::new(), None, None),
    };
    let fork = position.filter(|_| wanted == Wanted::Rewind);
    let files = match control {
        None => Files::Unknown,
        Some(_) if fork.is_some() && life.page.crash_recovery.trimmable_at() == fork => {
            Files::CrashedBeforeFork
        }
        Some(file) if file.needs_crash_recovery() => Files::Crashed,
        Some(_) if fork.is_some_and(unreplayed_wal::was_never_replayed) => Files::ConsistentBeforeFork,
        Some(_) => Files::Consistent,
    };
    match (decide(wanted, files), position) {
        (Action::Postpone, _) => log("postponing the rewind until crash recovery has ended", None),
        (Action::Trim, Some(fork)) => unreplayed_wal::trim_after_crash(fork),
        (Action::Discard, Some(fork)) => unreplayed_wal::discard_after(fork),
        (Action::Rewind, _) => rewind_or_copy(&source),
        (Action::Reclone, Some(end)) => {
            log("re-cloning this node before the restart in place", None);
            // The copy itself prefers a follower of this site.
            let _turn = site_turn::wait(&source);
            if !stopping() {
                reclone::run(&source, end);
            }
        }
        (Action::Restore, _) => restore::install(),
        (Action::Start | Action::Refuse, _) | (_, None) => {}
    }
}

/// PostgreSQL does not start if the group may write to the data directory or others have any access. A running server does not
/// notice such a change, and a leader that must step down would stay down.
fn correct_directory_mode() {
    const FORBIDDEN: u32 = 0o027;
    let Ok(mode) = fs::metadata(".").map(|directory| directory.mode()) else { return };
    if mode & FORBIDDEN != 0 {
        match fs::set_permissions(".", Permissions::from_mode(mode & !FORBIDDEN)) {
            Ok(()) => log("corrected the permissions of the data directory", None),
            Err(error) => {
                log(&format!("could not correct the permissions of the data directory: {error}"), None)
            }
        }
    }
}

/// Rewinds this node. If the rewind breaks off half-way, the leader is copied instead, where biha.autoreclone allows
/// that.
fn rewind_or_copy(source: &str) {
    let hint = if guc::AUTORECLONE.get() {
        "If the rewind is interrupted, the next start re-clones this node."
    } else {
        "If the rewind is interrupted, the server does not start until biha.autoreclone allows a re-clone."
    };
    log("rewinding before the restart in place", Some(hint));
    let turn = site_turn::wait(source);
    if signals::operator_stop_came() {
        return;
    }
    let Err(HalfRewound { why }) = rewind::run(source, turn.neighbor.as_ref()) else { return };
    let text = format!("the rewind of this node was aborted: {why}");
    if decide(Wanted::Rewind, Files::HalfRewound { may_reclone: guc::AUTORECLONE.get() }) == Action::Refuse {
        let hint = "The server cannot start with a partly rewound data directory. To re-clone this node, set biha.autoreclone \
             to on and start the server again.";
        log(&text, Some(hint));
        fail();
    }
    log(&text, Some("This node is re-cloned instead, at the next start at the latest."));
    if signals::operator_stop_came() {
        return;
    }
    // If this fails, the next start tries it again (`repair/resume.rs`).
    if let Err(Failure::Failed(RepairFailure { text, .. }) | Failure::Full { text, .. }) =
        reclone::after_rewind(source)
    {
        log(&format!("the re-clone failed: {text}"), None);
    }
}

fn start_again(image: &Image) -> ! {
    log("restarting in place", None);
    let error = image.execute();
    log(&format!("could not restart in place: {error}"), Some("Start the server again."));
    fail();
}

/// Ends the process with an exit code that a service manager takes for a failure. The remaining callbacks are still
/// called, as PostgreSQL itself does after an error in one of them, so the lock files are removed.
fn fail() -> ! {
    postmaster::exit(1)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn an_operators_stop_beats_everything() {
        for state in [State::ShutDown, State::ShutDownInRecovery, State::Primary] {
            for code in [0, 1] {
                assert_eq!(act(true, code, Some(state)), Act::End);
            }
        }
    }

    #[test]
    fn a_clean_shutdown_restarts_and_an_immediate_one_does_not() {
        assert_eq!(act(false, 0, Some(State::ShutDown)), Act::Restart);
        assert_eq!(act(false, 0, Some(State::ShutDownInRecovery)), Act::Restart);
        assert_eq!(act(false, 0, Some(State::Primary)), Act::End);
    }

    #[test]
    fn a_crash_during_the_shutdown_restarts_without_a_rewind() {
        assert_eq!(act(false, 1, Some(State::Recovery)), Act::RestartUnclean);
        assert_eq!(act(false, 2, Some(State::ShutDown)), Act::End);
        assert_eq!(act(false, 0, None), Act::End);
    }
}
