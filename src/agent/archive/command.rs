//! Runs the operator's `restore_command` in the background.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use biha_io::archive_command::{NO_SEGMENT, expand};

use crate::files;
use crate::members::libpq_environment;
use crate::pg::processes::{exec, signal, wait};

/// How long a killed command may take to end when the server stops.
const KILL_TIMEOUT: Duration = Duration::from_millis(500);

/// How a [`Fetch`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchResult {
    Fetched,
    /// The command has exited with this status. The archive lacks the file, or cannot be reached.
    Failed(i32),
    /// A signal has ended the command.
    Killed,
    TimedOut,
}

/// A `restore_command` that runs in the background, because an election may need the agent at any moment. Dropping the value
/// ends the command and removes the file.
pub struct Fetch {
    path: PathBuf,
    command: Child,
    deadline: Instant,
    killed: bool,
}

impl Fetch {
    /// Begins to fetch the archive's file `name` to `path`.
    pub fn start(command: &str, name: &str, path: &str, timeout: Duration) -> io::Result<Fetch> {
        let command = expand(command, &[('f', name), ('p', path), ('r', NO_SEGMENT)]);
        files::remove_tree(Path::new(path))?;
        exec::close_others_on_exec()?;
        let mut shell = Command::new("/bin/sh");
        // A missing file is an ordinary answer here, so the command's complaint does not belong in the log.
        shell.args(["-c", &command]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        shell.envs(libpq_environment::hidden());
        let command = exec::spawn(&mut shell, exec::Attachment::OwnGroup)?;
        Ok(Fetch { path: path.into(), command, deadline: Instant::now() + timeout, killed: false })
    }

    /// `None` as long as the command runs. A killed command may remain for a while, if it waits for a file system that does
    /// not answer.
    pub fn poll(&mut self) -> Option<FetchResult> {
        let ended = match self.command.try_wait() {
            Ok(None) => {
                if Instant::now() > self.deadline && !std::mem::replace(&mut self.killed, true) {
                    signal::kill_group(self.command.id());
                }
                return None;
            }
            ended => ended.ok().flatten(),
        };
        // WAL-G leaves a process behind that prefetches the next segments, which nobody will ask for.
        signal::kill_group(self.command.id());
        Some(match ended {
            Some(status) if status.success() && self.path.exists() => FetchResult::Fetched,
            _ if self.killed => FetchResult::TimedOut,
            ended => ended.and_then(|status| status.code()).map_or(FetchResult::Killed, FetchResult::Failed),
        })
    }
}

impl Drop for Fetch {
    fn drop(&mut self) {
        if matches!(self.command.try_wait(), Ok(None)) {
            signal::kill_group(self.command.id());
            wait::until(KILL_TIMEOUT, || !matches!(self.command.try_wait(), Ok(None)));
        }
        // If this fails, the next fetch reports it.
        let _ = files::remove_tree(&self.path);
    }
}
