//! Keeps an archiver that hangs from holding up a restart in place for ever.
//!
//! PostgreSQL's fast shutdown waits for the archiver, and the archiver waits for the archive_command. If that hangs,
//! for instance on a dead file server, the node would never come back to its cluster. So the postmaster checks the
//! archiver once a second, by an alarm. If it has archived nothing for [`STALL_TIMEOUT`] seconds, it is terminated with all
//! that it runs. No file is marked as archived that is not, so PostgreSQL knows what is left.
//!
//! All of this runs in signal handlers of the postmaster. So it calls only what is async-signal-safe. Except in
//! [`start_checking`], it uses no memory of PostgreSQL's either, which is unmapped when the postmaster exits.

use std::mem::{MaybeUninit, offset_of};
use std::sync::atomic::{AtomicI32, AtomicI64, AtomicU32, Ordering};

use pgrx::pg_sys;

use crate::pg::process;

/// The archiver is told to end after so many checks, one a second, between which it has archived no file.
pub const STALL_TIMEOUT: u32 = 20;
/// After so many further checks it is killed. Until then the archive_command may clean up.
const GRACE: u32 = 5;

/// Process ID of the archiver that is checked; 0 if there is none.
static ARCHIVER: AtomicI32 = AtomicI32::new(0);
/// When a file was last archived, as seen by the last check.
static LAST_ARCHIVED: AtomicI64 = AtomicI64::new(0);
/// Checks since then.
static IDLE_CHECKS: AtomicU32 = AtomicU32::new(0);

/// Begins to check the archiver, if there is one. To be called when the shutdown begins, while there is shared memory.
pub fn start_checking() {
    preserving_errno(|| {
        if let Some(archiver) = auxiliary_processes().find(|pid| is_archiver(*pid)) {
            ARCHIVER.store(archiver, Ordering::Relaxed);
            IDLE_CHECKS.store(0, Ordering::Relaxed);
            set_alarm();
        }
    });
}

/// The check at each alarm.
pub fn check() {
    let archiver = ARCHIVER.load(Ordering::Relaxed);
    if archiver != 0 {
        preserving_errno(|| terminate_if_idle(archiver));
    }
}

fn terminate_if_idle(archiver: i32) {
    // It may have ended, and its process ID belong to another process.
    if !is_archiver(archiver) {
        return;
    }
    let archived = last_archived();
    // Until the shutdown checkpoint is written, the shutdown does not wait for the archiver.
    if !is_shut_down() || LAST_ARCHIVED.swap(archived, Ordering::Relaxed) != archived {
        IDLE_CHECKS.store(0, Ordering::Relaxed);
    } else {
        match IDLE_CHECKS.fetch_add(1, Ordering::Relaxed) + 1 {
            STALL_TIMEOUT => signal_with_commands(archiver, libc::SIGTERM),
            idle if idle == STALL_TIMEOUT + GRACE => signal_with_commands(archiver, libc::SIGKILL),
            _ => {}
        }
    }
    set_alarm();
}

/// Cancels the alarm. It would outlast execv(3), and end the new image.
pub fn stop_checking() {
    // SAFETY: alarm(2) involves no memory.
    unsafe { libc::alarm(0) };
    ARCHIVER.store(0, Ordering::Relaxed);
}

/// Did the archiver have to be terminated?
pub fn was_terminated() -> bool {
    IDLE_CHECKS.load(Ordering::Relaxed) >= STALL_TIMEOUT
}

/// Runs `work` and then restores errno, because the code that the signal has interrupted may be about to read it.
fn preserving_errno(work: impl FnOnce()) {
    // SAFETY: the address of this thread's own errno, which lives as long as the thread.
    let errno = unsafe { &mut *libc::__errno_location() };
    let before = *errno;
    work();
    *errno = before;
}

fn set_alarm() {
    // SAFETY: alarm(2) involves no memory.
    unsafe { libc::alarm(1) };
}

/// Signals the archiver's process group, in which the commands are that it runs.
fn signal_with_commands(archiver: i32, signo: i32) {
    // SAFETY: kill(2) involves no memory.
    unsafe { libc::kill(-archiver, signo) };
}

/// Process IDs of PostgreSQL's auxiliary processes, of which the archiver is one.
fn auxiliary_processes() -> impl Iterator<Item = i32> {
    // SAFETY: the entries live as long as shared memory. A process ID may be read at any time.
    let pids = process::auxiliary_entries().map(|entry| unsafe { (&raw const (*entry).pid).read_volatile() });
    pids.filter(|pid| *pid != 0)
}

/// Recognizes the archiver by its process title, which begins with "postgres: CLUSTER_NAME: archiver".
fn is_archiver(pid: i32) -> bool {
    let mut path = [0; 32];
    let mut title = [0; 256];
    if write_path(&mut path, pid).is_none() {
        return false;
    }
    let length = read(&path, &mut title);
    is_archivers_title(&title[..length])
}

fn is_archivers_title(title: &[u8]) -> bool {
    const NAME: &[u8] = b": archiver";
    let ends = |at: usize| matches!(title.get(at + NAME.len()), None | Some(0 | b' '));
    (0..title.len()).any(|at| title[at..].starts_with(NAME) && ends(at))
}

/// Writes the path `/proc/PID/cmdline`, without allocating memory.
fn write_path(path: &mut [u8; 32], pid: i32) -> Option<()> {
    use std::io::Write;
    write!(&mut path[..31], "/proc/{pid}/cmdline").ok()
}

/// Does the control file say that the server was shut down?
fn is_shut_down() -> bool {
    const STATE: usize = offset_of!(pg_sys::ControlFileData, state);
    let mut file = [0; STATE + 4];
    let whole = read(b"global/pg_control\0", &mut file) == file.len();
    let state = file.last_chunk().map(|state| u32::from_ne_bytes(*state));
    let ends = [pg_sys::DBState::DB_SHUTDOWNED, pg_sys::DBState::DB_SHUTDOWNED_IN_RECOVERY];
    whole && state.is_some_and(|state| ends.contains(&state))
}

/// When a file was last marked as archived. That renames a file in pg_wal/archive_status, and so changes the
/// directory's time.
fn last_archived() -> i64 {
    let mut status = MaybeUninit::<libc::stat>::zeroed();
    // SAFETY: the path is NUL-terminated, and the result has space; if the call fails it stays all zeros, which is
    // valid.
    let status = unsafe {
        libc::stat(c"pg_wal/archive_status".as_ptr(), status.as_mut_ptr());
        status.assume_init()
    };
    status.st_mtime.wrapping_mul(1_000_000_000).wrapping_add(status.st_mtime_nsec)
}

/// Reads the beginning of a file, whose path ends with a NUL. Returns the number of bytes; 0 if it cannot be read.
fn read(path: &[u8], into: &mut [u8]) -> usize {
    debug_assert!(path.contains(&0));
    // SAFETY: the path is NUL-terminated, the buffer is as long as stated, and nobody else has the descriptor.
    unsafe {
        let file = libc::open(path.as_ptr().cast(), libc::O_RDONLY | libc::O_CLOEXEC);
        if file < 0 {
            return 0;
        }
        let length = libc::read(file, into.as_mut_ptr().cast(), into.len());
        libc::close(file);
        usize::try_from(length).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archiver_is_known_by_its_title() {
        for title in
            ["postgres: archiver", "postgres: a: archiver \0", "postgres: a: archiver archiving 0001"]
        {
            assert!(is_archivers_title(title.as_bytes()), "{title}");
        }
        for title in ["postgres: archiver: checkpointer", "postgres: a: walwriter ", "cp a: archivers", ""] {
            assert!(!is_archivers_title(title.as_bytes()), "{title}");
        }
    }
}
