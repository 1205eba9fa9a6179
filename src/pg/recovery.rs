//! Recovery, and the startup process that carries it out: how far it has replayed, and what it waits for.

use std::ffi::{CStr, CString, c_char};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::ptr;

use biha_core::{Lsn, Position, Replay, Timeline};
use biha_io::secret_text::SecretText;
use pgrx::pg_sys;
use pgrx::pg_sys::WaitEventActivity::WAIT_EVENT_RECOVERY_WAL_STREAM;
use pgrx::pg_sys::WaitEventIPC::{
    WAIT_EVENT_RECOVERY_CONFLICT_SNAPSHOT, WAIT_EVENT_RECOVERY_CONFLICT_TABLESPACE,
    WAIT_EVENT_RESTORE_COMMAND,
};
use pgrx::pg_sys::WaitEventTimeout::{
    WAIT_EVENT_RECOVERY_APPLY_DELAY, WAIT_EVENT_RECOVERY_RETRIEVE_RETRY_INTERVAL,
};

use super::{compat, control};
use crate::pg::processes::postmaster;

unsafe extern "C-unwind" {
    /// Declared here to be called without pgrx's error boundary: it raises no ERROR, and every statement calls it.
    fn RecoveryInProgress() -> bool;
}

/// Whether the server is in recovery. Once recovery has ended, it does not begin again before shared memory is made
/// again.
pub fn in_progress() -> bool {
    // SAFETY: the function only reads shared memory.
    unsafe { RecoveryInProgress() }
}

/// Whether the server lets sessions in, if only to read.
///
/// A standby whose data is consistent may refuse them for as long as its leader wants. After a start it must hear of all
/// running transactions, and a transaction with more than 64 subtransactions keeps it from that (`ProcArrayApplyRecoveryInfo`
/// in procarray.c). If the leader dies meanwhile, only a promotion ends that state. So nothing on which an election
/// depends may wait for it: see [`is_consistent`].
pub fn accepts_sessions() -> bool {
    // SAFETY: the function only reads shared memory.
    !in_progress() || unsafe { pg_sys::HotStandbyActive() }
}

/// Whether the data is consistent, so that the server could be promoted.
///
/// While pages are written, the control file may for a moment be ahead of what was replayed. So the answer may be no once
/// more after it has been yes.
pub fn is_consistent() -> bool {
    accepts_sessions()
        || control::read().is_some_and(|file| replayed().is_some_and(|end| file.is_consistent_at(end.lsn)))
}

/// End of the last record that was replayed, and its timeline; `None` before replay has begun.
pub fn replayed() -> Option<Position> {
    let mut timeline = 0;
    // SAFETY: the function reads shared memory under its spinlock.
    let lsn = unsafe { pg_sys::GetXLogReplayRecPtr(&mut timeline) };
    (lsn != 0).then_some(Position { timeline, lsn: Lsn(lsn) })
}

/// The timeline whose history recovery follows. Only the startup process knows it.
pub fn target_timeline() -> Timeline {
    // SAFETY: this is a plain variable of this process.
    unsafe { pg_sys::recoveryTargetTLI }
}

/// Wakes the startup process if it waits for WAL, so that it looks for some at once.
pub fn wake() {
    // SAFETY: the function sets a latch in shared memory.
    unsafe { pg_sys::WakeupRecovery() };
}

/// The operator's `restore_command`, read from the configuration files without the file `ours`. The value in force
/// may come from that file, which biha writes.
pub fn restore_command(ours: &str) -> Option<SecretText> {
    let main = CString::new(postmaster::config_file().into_os_string().into_vec()).ok()?;
    let files = [main.as_c_str(), c"postgresql.auto.conf"];
    let mut command = None;
    // SAFETY: this is the main thread. The parser makes a list of NUL-terminated texts, which is read and freed here.
    // With this error level it raises no ERROR.
    unsafe {
        let (mut head, mut tail) = (ptr::null_mut(), ptr::null_mut());
        for file in files {
            let level = pg_sys::DEBUG1 as i32;
            pg_sys::ParseConfigFile(file.as_ptr(), false, ptr::null(), 0, 0, level, &mut head, &mut tail);
        }
        let mut item = head;
        while let Some(setting) = item.as_ref() {
            let text = |text: *mut c_char| match text.is_null() {
                true => String::new(),
                false => CStr::from_ptr(text).to_string_lossy().into_owned(),
            };
            let own = Path::new(&text(setting.filename)).ends_with(ours);
            if !own && text(setting.name).eq_ignore_ascii_case("restore_command") {
                command = Some(text(setting.value));
            }
            item = setting.next;
        }
        pg_sys::FreeConfigVariables(head);
    }
    command.filter(|command| !command.is_empty()).map(SecretText::from)
}

/// Ends a pause of replay, as `pg_wal_replay_resume()` does.
pub fn resume() {
    // SAFETY: the function changes shared memory under its spinlock and wakes the startup process.
    unsafe { pg_sys::SetRecoveryPause(false) };
}

/// Process ID of the startup process, if queries on this standby keep it from replaying.
pub fn held_by_conflict() -> Option<i32> {
    auxiliary_process(is_conflict)
}

/// Whether the startup process has replayed all WAL that it can find and waits for more. No other process waits for
/// these events.
pub fn awaits_wal() -> bool {
    const EVENTS: [u32; 2] = [WAIT_EVENT_RECOVERY_WAL_STREAM, WAIT_EVENT_RECOVERY_RETRIEVE_RETRY_INTERVAL];
    auxiliary_process(|event| EVENTS.contains(&event)).is_some()
}

/// Process ID of the startup process, if it waits for `restore_command`.
pub fn in_restore_command() -> Option<i32> {
    auxiliary_process(|event| event == WAIT_EVENT_RESTORE_COMMAND)
}

/// Process ID of the startup process, if it waits for `recovery_min_apply_delay`.
pub fn in_apply_delay() -> Option<i32> {
    auxiliary_process(|event| event == WAIT_EVENT_RECOVERY_APPLY_DELAY)
}

/// Whether `recovery_min_apply_delay` is set.
pub fn has_apply_delay() -> bool {
    // SAFETY: this is a plain variable of this process.
    unsafe { pg_sys::recovery_min_apply_delay > 0 }
}

/// What the startup process is doing.
pub fn activity() -> Replay {
    // SAFETY: the function reads shared memory under its spinlock.
    if unsafe { pg_sys::GetRecoveryPauseState() } != pg_sys::RecoveryPauseState::RECOVERY_NOT_PAUSED {
        Replay::Paused
    } else if awaits_wal() {
        Replay::AwaitsWal
    } else if in_apply_delay().is_some() {
        Replay::Delayed
    } else if held_by_conflict().is_some() {
        Replay::Conflict
    } else {
        Replay::Busy
    }
}

/// Process ID of the first auxiliary process that waits for such an event.
fn auxiliary_process(waits_for: impl Fn(u32) -> bool) -> Option<i32> {
    // SAFETY: a PGPROC is never unmapped. Other processes change these words at any time, so they are read as volatile.
    super::process::auxiliary_entries().find_map(|process| unsafe {
        let event = (&raw const (*process).wait_event_info).read_volatile();
        waits_for(event).then(|| (&raw const (*process).pid).read_volatile())
    })
}

/// Whether a process that waits for this event is held up by a query. Of the auxiliary processes, only the startup
/// process waits for heavyweight locks and buffer pins.
fn is_conflict(event: u32) -> bool {
    event & 0xff00_0000 == pg_sys::PG_WAIT_LOCK
        || event == compat::BUFFER_PIN_WAIT
        || matches!(event, WAIT_EVENT_RECOVERY_CONFLICT_SNAPSHOT | WAIT_EVENT_RECOVERY_CONFLICT_TABLESPACE)
}

/// Cancels all queries on this standby and ends the sessions that are idle in a transaction, as PostgreSQL does when
/// `max_standby_streaming_delay` has passed.
///
/// The startup process sleeps for up to a second before it checks whether they are gone. The signal ends that sleep.
pub fn cancel_conflicting(startup: i32) {
    compat::signal_recovery_conflict();
    // SAFETY: the startup process lives as long as recovery, and on SIGHUP it only reads its settings again.
    unsafe { libc::kill(startup, libc::SIGHUP) };
}
