//! Asks a `restore_command` for files, as PostgreSQL does: one file at a time, and always into the same directory.
//!
//! Backup tools rely on both. The asynchronous mode of pgBackRest has one queue, which each call clears for itself. WAL-G
//! prefetches the next segments into the directory of `%p`.
//!
//! Once the archive has supplied a file, it must demonstrably answer before another file counts as missing. A caller whose first request finds
//! nothing must not conclude anything about the archive.

mod command;
pub mod relay;
mod search;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_core::Position;
use biha_core::wal::SegmentSize;
use biha_io::archive_inquiry::Reply;
use biha_io::quote::shell_word;
use tempfile::TempDir;

use self::command::{RestoreCommand, remove};
use self::search::Search;
use crate::interrupt;

/// For how long a failing command is retried, unless the caller has a timeout.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// For how long the first request is repeated. The time is short, because an archive may lack the file for good.
const FIRST_FILE_TIMEOUT: Duration = Duration::from_secs(5);
const FIRST_FILE_INTERVAL: Duration = Duration::from_millis(500);

/// What a restore_command reaches.
pub struct Archive {
    command: RestoreCommand,
    /// The directory of `%p`.
    directory: TempDir,
    /// The file that the archive has supplied last.
    witness: RefCell<Option<String>>,
    timeout: Duration,
    /// See [`Archive::substitute`].
    substitutes: BTreeMap<String, String>,
    route: relay::Route,
}

/// A temporary directory that only this user can read. An archive's command may use `%p` with or without quotes, so the path must need none.
pub fn private_directory() -> Result<TempDir> {
    let preferred = std::env::temp_dir();
    let parent =
        if preferred.as_os_str() == shell_word(&preferred).as_str() { preferred } else { "/tmp".into() };
    let private = Permissions::from_mode(0o700);
    let directory = tempfile::Builder::new().prefix("bihactl-wal-").permissions(private).tempdir_in(parent);
    directory.context("could not create a temporary directory")
}

impl Archive {
    /// `oldest` is the file where the recovery begins.
    pub fn new(command: &str, pgdata: &Path, oldest: &str) -> Result<Archive> {
        let directory = private_directory()?;
        let command = RestoreCommand::new(command.to_owned().into(), pgdata, oldest, directory.path());
        Ok(Archive {
            command,
            directory,
            witness: RefCell::default(),
            timeout: RETRY_TIMEOUT,
            substitutes: BTreeMap::new(),
            route: relay::Route::default(),
        })
    }

    /// Has a failing command retried for this time.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Archive {
        self.timeout = timeout;
        self
    }

    /// Has a recovery get this text instead of the archived file.
    pub fn substitute(&mut self, name: String, text: String) {
        self.substitutes.insert(name, text);
    }

    /// Has a recovery get no WAL of these timelines after these positions.
    pub fn end_timelines_at(&mut self, forks: Vec<Position>, size: SegmentSize) {
        self.route = relay::Route { forks, segment_bytes: size.bytes() };
    }

    /// The setting with which a server recovers from this archive, as long as this value exists.
    pub fn setting(&self) -> Result<String> {
        if self.is_absent() {
            // PostgreSQL wants some command.
            return Ok("restore_command=false".to_owned());
        }
        let (command, witness) = (self.command.text.expose().to_owned(), self.witness.borrow().clone());
        let relay = relay::State {
            command,
            witness,
            timeout: self.timeout,
            substitutes: self.substitutes.clone(),
            route: self.route.clone(),
        }
        .install(self.directory.path())?;
        Ok(format!("restore_command={relay}"))
    }

    /// To be called after a recovery with [`Archive::setting`], during which the archive may have lost its older files.
    pub fn continue_after_recovery(&self) -> Result<()> {
        if !self.is_absent() {
            self.witness.replace(relay::State::read(self.directory.path())?.witness);
        }
        Ok(())
    }

    /// The content of a file, if the archive has it.
    pub fn read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        Ok(self.read_first(&[name.to_owned()])?.map(|(_, content)| content))
    }

    /// The index and the content of the first of these files that the archive has.
    pub fn read_first(&self, names: &[String]) -> Result<Option<(usize, Vec<u8>)>> {
        self.fetch(names, read_fetched)
    }

    /// Copies a file to this place. False if the archive does not have it.
    pub fn fetch_to(&self, name: &str, place: &Path) -> Result<bool> {
        let copy = |path: &Path| {
            // The directory may be on another file system.
            let copied = fs::rename(path, place).or_else(|_| fs::copy(path, place).map(drop));
            copied.with_context(|| format!("could not write \"{}\"", place.display()))
        };
        Ok(self.fetch(&[name.to_owned()], copy)?.is_some())
    }

    /// The first of these files that the archive has.
    pub fn find<'a>(&self, names: &'a [String]) -> Result<Option<&'a str>> {
        Ok(self.fetch(names, |_| Ok(()))?.map(|(index, ())| names[index].as_str()))
    }

    /// Like [`Archive::find`], for the first request. A failure cannot be distinguished from a missing file yet, so both are retried briefly.
    pub fn find_first_file<'a>(&self, names: &'a [String]) -> Result<Option<&'a str>> {
        let deadline = Instant::now() + self.timeout.min(FIRST_FILE_TIMEOUT);
        loop {
            let found = self.find(names)?;
            if found.is_some() || self.is_absent() || Instant::now() >= deadline {
                return Ok(found);
            }
            interrupt::pause(FIRST_FILE_INTERVAL)?;
        }
    }

    /// Asks only once, for a trial of the command. `None` also stands for a failure.
    pub fn try_read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let path = self.path_of(name);
        if self.is_absent() || self.command.run(name, &path)?.0 != Reply::File {
            return Ok(None);
        }
        let content = read_fetched(&path)?;
        remove(&path)?;
        Ok(Some(content))
    }

    fn is_absent(&self) -> bool {
        self.command.text.expose().is_empty()
    }

    fn path_of(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn fetch<T>(
        &self,
        names: &[String],
        read: impl FnOnce(&Path) -> Result<T>,
    ) -> Result<Option<(usize, T)>> {
        if self.is_absent() {
            return Ok(None);
        }
        let (witness, path_of) = (self.witness.borrow().clone(), |name: &str| self.path_of(name));
        let search = Search {
            command: &self.command,
            witness: witness.as_deref(),
            timeout: self.timeout,
            path_of: &path_of,
        };
        let Some(index) = search.first_of(names)? else { return Ok(None) };
        let path = self.path_of(&names[index]);
        let content = read(&path)?;
        remove(&path)?;
        self.witness.replace(Some(names[index].clone()));
        Ok(Some((index, content)))
    }
}

impl Drop for Archive {
    /// A process that still prefetches would create the directory again, and its files would stay.
    fn drop(&mut self) {
        self.command.await_background();
    }
}

/// A WAL file can have up to 1 GB, which is more than [`crate::files::read`] accepts.
fn read_fetched(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("could not read \"{}\"", path.display()))
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::command::{POLL_INTERVAL, PREFETCH_TIMEOUT};
    use super::*;

    #[test]
    fn a_file_that_is_missing_is_told_from_a_command_that_does_not_work() {
        let dir = tempfile::tempdir().expect("directory");
        fs::write(dir.path().join("one"), "1").expect("written");
        // The command runs in the data directory.
        let archive = |command: &str| Archive::new(command, dir.path(), "").expect("an archive");
        assert_eq!(archive("cp %f %p").read("none").expect("an answer"), None);
        assert_eq!(archive("cp %f %p").read("one").expect("an answer"), Some(b"1".to_vec()));
        for broken in ["no-such-program %f %p", "exit 255", "kill -9 $$"] {
            assert!(archive(broken).with_timeout(Duration::ZERO).read("one").is_err(), "{broken}");
        }
    }

    /// The archive has the history files 2 and 5. It is unreachable for `length` requests, from the request `start` on.
    fn search_during_outage(
        failure: u8,
        start: u32,
        length: u32,
        timeout: Duration,
    ) -> Result<Option<usize>> {
        let dir = tempfile::tempdir()?;
        for name in ["00000002.history", "00000005.history"] {
            fs::write(dir.path().join(name), name)?;
        }
        let end = start + length;
        let command = format!(
            "echo >>log; n=$(wc -l <log); [ $n -le {start} ] || [ $n -gt {end} ] || exit {failure}; cp %f %p"
        );
        let archive = Archive::new(&command, dir.path(), "")?.with_timeout(timeout);
        assert!(archive.read("00000002.history")?.is_some());
        let found = archive.read_first(&[3, 4, 5, 6].map(biha_core::history_file_name))?;
        assert!(found.iter().all(|(_, content)| content == b"00000005.history"));
        Ok(found.map(|(index, _)| index))
    }

    #[test]
    fn an_outage_is_retried_and_hides_no_file() -> Result<()> {
        for start in 1..8 {
            for failure in [1, 103, 255] {
                assert_eq!(
                    search_during_outage(failure, start, 1, RETRY_TIMEOUT)?,
                    Some(2),
                    "request {start}"
                );
            }
            assert_eq!(search_during_outage(1, start, 8, RETRY_TIMEOUT)?, Some(2), "from request {start}");
        }
        for failure in [1, 103] {
            let error = search_during_outage(failure, 1, 1000, Duration::ZERO).expect_err("no answer");
            assert!(
                error.to_string().contains("unknown whether the archive has 00000003.history"),
                "{error}"
            );
        }
        Ok(())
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
