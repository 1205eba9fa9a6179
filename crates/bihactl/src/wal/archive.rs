//! Asks a `restore_command` for files, as PostgreSQL does: one file at a time, and always into the same directory.
//!
//! Backup tools rely on both. The asynchronous mode of pgBackRest has one queue, which each call clears for itself. WAL-G
//! prefetches the next segments into the directory of `%p`.

use std::cell::RefCell;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use biha_io::secret_text::SecretText;
use rustix::process::{Pid, test_kill_process_group};
use tempfile::TempDir;

use crate::tools::{Failed, Show, run_in_group};
use crate::{files, interrupt};

/// How long to wait for processes that the command has left behind, before their directory is removed.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// From this exit status on a command has not run, or was ended (`wait_result_is_any_signal`).
const BROKEN: i32 = 126;

/// A shell command with its placeholders replaced, in which `%%` is a percent sign.
pub fn shell(command: &str, values: &[(char, &str)]) -> String {
    let mut text = String::new();
    let mut rest = command.chars().peekable();
    while let Some(c) = rest.next() {
        let value = rest.peek().filter(|_| c == '%').and_then(|next| match next {
            '%' => Some("%"),
            next => values.iter().find(|(name, _)| name == next).map(|(_, value)| *value),
        });
        match value {
            Some(value) => {
                text.push_str(value);
                rest.next();
            }
            None => text.push(c),
        }
    }
    text
}

/// What a restore_command reaches.
pub struct Archive {
    command: SecretText,
    pgdata: PathBuf,
    /// The file where the recovery begins: `%r` of the command, which may remove older ones.
    oldest: String,
    /// The directory of `%p`.
    directory: TempDir,
    /// The process groups of finished commands that still have processes.
    background: RefCell<Vec<Pid>>,
}

impl Archive {
    pub fn new(command: &str, pgdata: &Path, oldest: &str) -> Result<Archive> {
        let private = Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new().prefix("bihactl-wal-").permissions(private).tempdir();
        Ok(Archive {
            command: command.to_owned().into(),
            pgdata: pgdata.to_owned(),
            oldest: oldest.to_owned(),
            directory: directory.context("could not create a temporary directory")?,
            background: RefCell::default(),
        })
    }

    /// The setting for a recovery without an archive. PostgreSQL wants some command.
    pub fn instead(&self) -> Option<String> {
        self.command.expose().is_empty().then(|| "restore_command=false".to_owned())
    }

    /// The content of a file, if the archive has it.
    pub fn read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        self.fetch(name, files::read)
    }

    /// Copies a file to this place. False if the archive does not have it.
    pub fn fetch_to(&self, name: &str, place: &Path) -> Result<bool> {
        let copy = |path: &Path| {
            // The directory may be on another file system.
            Ok(path.exists().then(|| fs::rename(path, place).or_else(|_| fs::copy(path, place).map(drop))))
        };
        match self.fetch(name, copy)? {
            Some(done) => {
                done.map(|()| true).with_context(|| format!("could not write \"{}\"", place.display()))
            }
            None => Ok(false),
        }
    }

    /// Does the archive have this file?
    pub fn has(&self, name: &str) -> Result<bool> {
        Ok(self.fetch(name, |path| Ok(path.exists().then_some(())))?.is_some())
    }

    fn fetch<T>(&self, name: &str, read: impl FnOnce(&Path) -> Result<Option<T>>) -> Result<Option<T>> {
        if self.command.expose().is_empty() {
            return Ok(None);
        }
        let path = self.directory.path().join(name);
        let answer = if self.run(name, &path)? { read(&path)? } else { None };
        if path.symlink_metadata().is_ok() {
            fs::remove_file(&path).with_context(|| format!("could not remove \"{}\"", path.display()))?;
        }
        Ok(answer)
    }

    /// Runs the command, and returns whether it has succeeded.
    fn run(&self, name: &str, path: &Path) -> Result<bool> {
        let text = path.display().to_string();
        let command = shell(self.command.expose(), &[('f', name), ('p', &text), ('r', &self.oldest)]);
        let mut shell = Command::new("sh");
        shell.args(["-c", &command]).current_dir(&self.pgdata).stdin(Stdio::null());
        let result =
            run_in_group(&mut shell, Show::Failure, |group| self.background.borrow_mut().push(group));
        self.forget_finished();
        interrupt::check()?;
        let Err(error) = result else { return Ok(true) };
        match error.downcast_ref::<Failed>().map(Failed::code) {
            Some(Some(code)) if code < BROKEN => Ok(false),
            Some(_) => bail!("restore_command does not work: {error:#}"),
            None => Err(error).context("could not run restore_command"),
        }
    }

    /// Forgets the process groups that have ended. Returns whether all have.
    fn forget_finished(&self) -> bool {
        let mut groups = self.background.borrow_mut();
        groups.retain(|group| test_kill_process_group(*group).is_ok());
        groups.is_empty()
    }
}

impl Drop for Archive {
    /// A process that still prefetches would create the directory again, and its files would stay. It is not killed, because
    /// the ID of a group that has ended meanwhile may belong to other processes.
    fn drop(&mut self) {
        let deadline = Instant::now() + PREFETCH_TIMEOUT;
        while !self.forget_finished() && Instant::now() < deadline && !interrupt::requested() {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_replaced_and_other_signs_stay() {
        let values = [('f', "F"), ('p', "P")];
        assert_eq!(shell("cp a%%b/%f \"%p\" %x 5%", &values), "cp a%b/F \"P\" %x 5%");
    }

    #[test]
    fn a_file_that_is_missing_is_told_from_a_command_that_does_not_work() {
        let dir = tempfile::tempdir().expect("directory");
        fs::write(dir.path().join("one"), "1").expect("written");
        // The command runs in the data directory.
        let archive = |command: &str| Archive::new(command, dir.path(), "").expect("an archive");
        assert!(archive("cp %f %p").has("one").expect("an answer"));
        assert!(!archive("cp %f %p").has("none").expect("an answer"));
        assert_eq!(archive("cp %f %p").read("one").expect("an answer"), Some(b"1".to_vec()));
        for broken in ["no-such-program %f %p", "exit 255", "kill -9 $$"] {
            assert!(archive(broken).read("one").is_err(), "{broken}");
        }
    }

    #[test]
    fn prefetched_files_are_used_and_removed() {
        let dir = tempfile::tempdir().expect("directory");
        // Like WAL-G, the command leaves a process behind that puts the next file beside the requested one.
        let command = "d=$(dirname %p)/prefetch; mv $d/%f %p || echo downloaded >%p; \
                       (sleep 0.2; mkdir -p $d; echo prefetched >$d/$((%f + 1)); touch finished-%f) &";
        let archive = Archive::new(command, dir.path(), "").expect("an archive");
        assert_eq!(archive.read("1").expect("an answer"), Some(b"downloaded\n".to_vec()));
        let deadline = Instant::now() + PREFETCH_TIMEOUT;
        while !dir.path().join("finished-1").exists() {
            assert!(Instant::now() < deadline, "nothing was prefetched");
            thread::sleep(POLL_INTERVAL);
        }
        assert_eq!(archive.read("2").expect("an answer"), Some(b"prefetched\n".to_vec()));
        let directory = archive.directory.path().to_owned();
        drop(archive);
        assert!(dir.path().join("finished-2").exists() && !directory.exists());
    }
}
