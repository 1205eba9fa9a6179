//! Runs a `restore_command` once, as PostgreSQL does.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, bail};
use biha_io::archive_command::{expand, private_environment};
use biha_io::archive_inquiry::Reply;
use biha_io::secret_text::SecretText;
use rustix::process::{Pid, test_kill_process_group};

use crate::host::tools::{Failed, Show, run_in_group};
use crate::interrupt;

/// How long to wait for processes that the command has left behind, before their directory is removed.
pub(super) const PREFETCH_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// From this exit status on a command has not run, or was ended (`wait_result_is_any_signal`).
const BROKEN: i32 = 126;
/// The exit status of `ssh` without a connection. The command may work again, and this status never means that a file is missing.
pub(super) const ABORTED: i32 = 255;

/// A `restore_command`, with the state of its runs.
pub(super) struct RestoreCommand {
    pub text: SecretText,
    pgdata: PathBuf,
    /// `%r` of the command, which may remove older files.
    oldest: String,
    /// Has the queue and the locks of the archive's tool.
    private: PathBuf,
    /// The process groups of finished commands that still have processes.
    background: RefCell<Vec<Pid>>,
}

impl RestoreCommand {
    pub fn new(text: SecretText, pgdata: &Path, oldest: &str, private: &Path) -> RestoreCommand {
        let (pgdata, oldest, private) = (pgdata.to_owned(), oldest.to_owned(), private.to_owned());
        RestoreCommand { text, pgdata, oldest, private, background: RefCell::default() }
    }

    /// Asks for a file. Returns the reply, and the description of a failure. A command that cannot run at all is an error.
    pub fn run(&self, name: &str, path: &Path) -> Result<(Reply, String)> {
        remove(path)?;
        let values = [('f', name), ('p', &*path.to_string_lossy()), ('r', &self.oldest)];
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &expand(self.text.expose(), &values)])
            .current_dir(&self.pgdata)
            .stdin(Stdio::null());
        shell.envs(private_environment(&self.private));
        let result =
            run_in_group(&mut shell, Show::Failure, |group| self.background.borrow_mut().push(group));
        self.forget_finished();
        interrupt::check()?;
        let error = match result {
            Ok(_) if path.exists() => return Ok((Reply::File, String::new())),
            Ok(_) => {
                return Ok((
                    Reply::Status(0),
                    "the command has succeeded without supplying the file".to_owned(),
                ));
            }
            Err(error) => error,
        };
        match error.downcast_ref::<Failed>().map(Failed::code) {
            Some(Some(code)) if code < BROKEN || code == ABORTED => {
                Ok((Reply::Status(code), format!("{error:#}")))
            }
            Some(_) => bail!("restore_command does not work: {error:#}"),
            None => Err(error).context("could not run restore_command"),
        }
    }

    /// Waits for processes that still prefetch. They are not killed, because the ID of a group that has ended meanwhile may belong to other
    /// processes.
    pub fn await_background(&self) {
        let deadline = Instant::now() + PREFETCH_TIMEOUT;
        while !self.forget_finished() && Instant::now() < deadline && !interrupt::requested() {
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Forgets the process groups that have ended. Returns whether all have.
    fn forget_finished(&self) -> bool {
        let mut groups = self.background.borrow_mut();
        groups.retain(|group| test_kill_process_group(*group).is_ok());
        groups.is_empty()
    }
}

pub(super) fn remove(path: &Path) -> Result<()> {
    if path.symlink_metadata().is_ok() {
        fs::remove_file(path).with_context(|| format!("could not remove \"{}\"", path.display()))?;
    }
    Ok(())
}
