//! What the programs of a callback print, as that of `COPY ... TO PROGRAM`, on its way into the server's log.
//!
//! A program inherits this worker's standard output and error. One that keeps running must not have the log itself (see
//! `hooks/shell/output.rs`), so both lead into a pipe. PostgreSQL writes the worker's own messages there as well. The logging collector
//! needs each piece of them as it was written, and the pipe keeps them apart (O_DIRECT, pipe(2)).

use std::fs::File;
use std::io::{self, PipeReader, Read, Write, pipe};
use std::os::fd::AsFd;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use parking_lot::Mutex;
use pgrx::{pg_guard, pg_sys};
use rustix::fs::{OFlags, fcntl_setfl};

use crate::hooks::shell::output::forget;
use crate::pg::processes::{exec, worker};

/// How long the last message may take on its way into the log.
const LAST_MESSAGE: Duration = Duration::from_millis(200);
/// PostgreSQL writes no longer piece, in bytes, and a pipe keeps none together that is longer.
const PIECE: usize = 4096;

/// What is to be put back when this worker ends.
static REDIRECTED: Mutex<Option<Redirected>> = Mutex::new(None);

struct Redirected {
    log: exec::Output,
    output: PipeReader,
    /// Ends when nobody can print any more, and all is copied.
    copied: Receiver<()>,
}

/// From now on no program that this worker starts has anything of the server's. To be called once.
pub fn redirect() -> io::Result<()> {
    let (output, printed) = pipe()?;
    fcntl_setfl(&printed, OFlags::DIRECT)?;
    let log = exec::Output::save()?;
    let mut copy = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    let mut pieces = output.try_clone()?;
    let (copying, copied) = channel();
    worker::spawn_without_signals(
        "biha output",
        Box::new(move || {
            let mut piece = [0; PIECE];
            while let Ok(length @ 1..) = pieces.read(&mut piece) {
                // Where the log cannot be written nobody can be told of it.
                let _ = copy.write_all(&piece[..length]);
            }
            drop(copying);
        }),
    )?;
    *REDIRECTED.lock() = Some(Redirected { log, output, copied });
    worker::before_shmem_exit(put_back);
    exec::redirect_output(printed.as_fd())?;
    exec::close_others_on_exec()
}

/// Runs when this worker ends, whichever way it does. Its last messages must be in the log before the thread is gone.
#[pg_guard]
extern "C-unwind" fn put_back(_code: i32, _argument: pg_sys::Datum) {
    let Some(Redirected { log, output, copied }) = REDIRECTED.lock().take() else { return };
    drop(log.put_back());
    if copied.recv_timeout(LAST_MESSAGE) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
        // A program keeps running. If this fails it may end when it prints.
        let _ = forget(output);
    }
}
