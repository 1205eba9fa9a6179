//! One server for one data directory.
//!
//! PostgreSQL goes by the process ID in postmaster.pid, and by shared memory. Neither tells a second server in another
//! container that the first one runs: process IDs start over there, and shared memory is apart. So the postmaster holds a
//! lock of the kernel, from the moment when it loads biha until it ends, also while it restarts in place.
//!
//! By then a second server has replaced postmaster.pid, and would remove it at its end. The first server, which looks for the
//! file once a minute, would shut down. So it keeps a second link to its own file, and the second server puts that back.

use std::fs;
use std::io::{self, Read, Seek, Write};
use std::path::Path;

use once_cell::sync::OnceCell;
use pgrx::PgLogLevel;
use pgrx::pg_sys;
use pgrx::prelude::*;

use super::messages::{log, report};
use crate::files::{paths, remove_file};
use crate::pg::processes::file_lock::FileLock;
use crate::pg::processes::postmaster;

static LOCK: OnceCell<FileLock> = OnceCell::new();

/// Makes sure that no other server runs on this data directory. If one does, this process ends. To be called in `_PG_init`,
/// before anything is changed in the data directory.
pub fn take() {
    match FileLock::take(Path::new(paths::SERVER_LOCK)) {
        Ok(mut lock) if lock.is_held => {
            // The text only helps to find this server.
            let _ = note_holder(&mut lock);
            let _ = LOCK.set(lock);
        }
        Ok(mut lock) => {
            // postmaster.pid is this process's now, and the link leads to the other server's.
            let mut holder = String::new();
            let _ = lock.file.read_to_string(&mut holder);
            postmaster::at_exit(give_pid_file_back);
            report(
                PgLogLevel::FATAL,
                format!("another server is running on this data directory: {}", holder.trim_end()),
                Some(
                    "Two servers would destroy the data. Stop the other one first, or give this one a data directory of its \
                     own. It may run in another container, or on another machine.",
                ),
            );
        }
        Err(error) => log(
            &format!("could not lock file \"{}\": {error}", paths::SERVER_LOCK),
            Some("Only postmaster.pid prevents a second server from using this data directory."),
        ),
    }
    // If there are no links here, a second server is refused all the same.
    let _ = link_pid_file();
}

/// Keeps the lock for the program that this process executes next.
pub fn keep_on_exec() -> io::Result<()> {
    LOCK.get().map_or(Ok(()), FileLock::keep_on_exec)
}

fn note_holder(lock: &mut FileLock) -> io::Result<()> {
    let host = fs::read_to_string("/proc/sys/kernel/hostname")?;
    lock.file.rewind()?;
    lock.file.set_len(0)?;
    write!(lock.file, "process {} on host {host}", std::process::id())
}

/// Makes the second link to this server's postmaster.pid.
///
/// It also makes restarts in place smoother. The new image removes postmaster.pid and recreates it. With a second link to
/// the old file the kernel need not free its blocks in between. That makes the gap so short that pg_ctl, which takes a
/// missing file for a stopped server, hardly ever sees it.
fn link_pid_file() -> io::Result<()> {
    remove_file(Path::new(paths::PID_FILE_LINK))?;
    fs::hard_link(paths::PID_FILE, paths::PID_FILE_LINK)
}

/// Removes the second link, as this server ends.
pub fn unlink_pid_file() {
    // What is left of a server that ends otherwise is replaced at the next start.
    let _ = remove_file(Path::new(paths::PID_FILE_LINK));
}

/// Ends this process before PostgreSQL removes postmaster.pid, which is to be the first server's again.
#[pg_guard]
unsafe extern "C-unwind" fn give_pid_file_back(code: i32, _argument: pg_sys::Datum) {
    let _ = fs::hard_link(paths::PID_FILE_LINK, paths::PID_FILE_RESTORED);
    if let Err(error) = fs::rename(paths::PID_FILE_RESTORED, paths::PID_FILE) {
        log(
            &format!("could not restore file \"{}\" of the other server: {error}", paths::PID_FILE),
            Some("The other server may shut down because of that."),
        );
    }
    postmaster::exit_at_once(code);
}
