//! Finds out whether the archive has a file of pg_wal, by fetching it with `restore_command` and comparing the contents.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use biha_io::secret_text::SecretText;

use super::command::{Fetch, FetchResult};
use super::search::TIMEOUT;
use crate::files::{self, paths};
use crate::pg::recovery;
use crate::wal::{self, history};

/// How many bytes are compared at a time.
const CHUNK: u64 = 1 << 20;

/// What is known of the archive's copy of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchivedCopy {
    Archived,
    Different,
    NotFetched,
    NoRestoreCommand,
}

/// A comparison that is in progress.
pub struct Verification {
    pub name: String,
    /// Receives the archive's copy, and is removed afterwards.
    directory: &'static str,
    /// `None` if no `restore_command` is set.
    fetch: Option<Fetch>,
}

impl Verification {
    pub fn start(name: &str, directory: &'static str) -> io::Result<Self> {
        let start = |command: SecretText| {
            files::create_private_directory(directory.as_ref())?;
            Fetch::start(command.expose(), name, &format!("{directory}/{name}"), TIMEOUT)
        };
        let fetch = recovery::restore_command(paths::SERVER_CONF).map(start).transpose()?;
        Ok(Verification { name: name.to_owned(), directory, fetch })
    }

    /// `None` as long as the command runs.
    pub fn poll(&mut self) -> Option<io::Result<ArchivedCopy>> {
        let Some(fetch) = &mut self.fetch else { return Some(Ok(ArchivedCopy::NoRestoreCommand)) };
        Some(match fetch.poll()? {
            FetchResult::Fetched => compare(wal::DIR.as_ref(), self.directory.as_ref(), &self.name),
            FetchResult::Failed(_) | FetchResult::Killed | FetchResult::TimedOut => {
                Ok(ArchivedCopy::NotFetched)
            }
        })
    }
}

impl Drop for Verification {
    fn drop(&mut self) {
        if self.fetch.take().is_some() {
            // If this fails, the next verification reports it.
            let _ = files::remove_tree(self.directory.as_ref());
        }
    }
}

fn compare(wal: &Path, fetched: &Path, name: &str) -> io::Result<ArchivedCopy> {
    let own = wal.join(name);
    // Two leaders can write different files of these kinds under one name, and either file will do. A placeholder only has
    // to exist, and the WAL of a partial segment is repeated in the first segment of the next timeline. A file that this node
    // has removed cannot be compared.
    let any_will_do = !own.exists()
        || name.ends_with(".partial")
        || name.ends_with(".history") && fs::read(&own)? == history::NOBODY_LED.as_bytes();
    let archived = fetched.join(name);
    let is_archived =
        any_will_do || has_same_content(&own, &archived)? || has_same_history(&own, &archived, name)?;
    Ok(if is_archived { ArchivedCopy::Archived } else { ArchivedCopy::Different })
}

/// A history file that was derived from a descendant's file may have other blank lines and reasons than the original.
fn has_same_history(one: &Path, other: &Path, name: &str) -> io::Result<bool> {
    let Some(timeline) = history::timeline_of_history_file(name) else { return Ok(false) };
    let entries = |path| io::Result::Ok(history::parse(timeline, &String::from_utf8_lossy(&fs::read(path)?)));
    let own = entries(one)?;
    Ok(own.is_some() && own == entries(other)?)
}

fn has_same_content(one: &Path, other: &Path) -> io::Result<bool> {
    let (one, other) = (File::open(one)?, File::open(other)?);
    let next_chunk = |file: &File| {
        let mut bytes = Vec::new();
        file.take(CHUNK).read_to_end(&mut bytes).map(|_| bytes)
    };
    loop {
        let chunk = next_chunk(&one)?;
        if chunk != next_chunk(&other)? {
            return Ok(false);
        }
        if chunk.is_empty() {
            return Ok(true);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn verdict(name: &str, own: &[u8], archived: &[u8]) -> ArchivedCopy {
        let (wal, fetched) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(wal.path().join(name), own).unwrap();
        fs::write(fetched.path().join(name), archived).unwrap();
        compare(wal.path(), fetched.path(), name).unwrap()
    }

    #[test]
    fn a_segment_must_be_equal_to_its_last_byte() {
        let (name, own) = ("000000010000000000000002", vec![7; 2 << 20]);
        assert_eq!(verdict(name, &own, &own), ArchivedCopy::Archived);
        assert_eq!(verdict(name, &own, &own[..1 << 20]), ArchivedCopy::Different);
        assert_eq!(verdict(name, &own, &[&own[1..], &[8]].concat()), ArchivedCopy::Different);
    }

    #[test]
    fn only_a_placeholder_may_have_another_history_than_the_archived_file() {
        let other = b"1\t0/3000000\tno recovery target specified\n";
        assert_eq!(
            verdict("00000002.history", history::NOBODY_LED.as_bytes(), other),
            ArchivedCopy::Archived
        );
        assert_eq!(verdict("00000002.history", b"1\t0/4000000\treason\n", other), ArchivedCopy::Different);
        assert_eq!(verdict("00000002.history", b"\n1\t0/3000000\treason\n", other), ArchivedCopy::Archived);
    }
}
