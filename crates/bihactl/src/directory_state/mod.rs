//! What an earlier command has left in a data directory, and a later one must respect.

pub mod upgrade;

use std::path::Path;

use anyhow::{Error, Result};

use self::upgrade::Stage;
use crate::conf::BIHA_CONF_FILE;
use crate::files;
use crate::outcome::{Advice, refused};
use crate::steps::restore_mark::Mark;

/// The first line of postgresql.biha.conf while biha is off.
pub const OFF_MARK: &str = "# Written by \"bihactl off\"; \"bihactl on\" takes it back.\n";
/// PostgreSQL does not start with an include of a missing file, and names it.
pub const KEEP_DOWN: &str = "include 'KEPT DOWN: \"bihactl on\" lets this server start'\n";

/// An exceptional state of a data directory.
///
/// Commands match it without a wildcard, so that a new state does not compile until each of them handles that state.
#[derive(Debug)]
pub enum DirectoryState {
    /// A backup was restored here, and is no server of its own yet. The error says why the mark cannot be read.
    UnfinishedRestore(Result<Box<Mark>>),
    /// A major upgrade keeps the server stopped.
    StoppedByUpgrade,
    /// A major upgrade has begun and has not ended. The server may be running.
    UpgradeInProgress,
    /// `bihactl off` has disabled biha.
    Off {
        /// The server cannot start. Otherwise it runs as plain PostgreSQL.
        is_kept_down: bool,
    },
}

impl DirectoryState {
    /// All states of the directory, in the order of the variants. Several can hold at once: a backup, for example, has
    /// the files of the node from which it was taken.
    pub fn of(pgdata: &Path) -> Vec<DirectoryState> {
        let states = [
            Mark::read(pgdata).transpose().map(|mark| Self::UnfinishedRestore(mark.map(Box::new))),
            pgdata.join(biha_io::UPGRADE_LOCK).exists().then_some(Self::StoppedByUpgrade),
            upgrade::stage(pgdata).is_some_and(Stage::is_open).then_some(Self::UpgradeInProgress),
            text_while_off(pgdata).map(|text| Self::Off { is_kept_down: text.contains(KEEP_DOWN) }),
        ];
        states.into_iter().flatten().collect()
    }
}

/// Whether `bihactl off` has disabled biha, for commands that only report on a directory.
pub fn is_off(pgdata: &Path) -> bool {
    text_while_off(pgdata).is_some()
}

fn text_while_off(pgdata: &Path) -> Option<String> {
    files::read_text(&pgdata.join(BIHA_CONF_FILE)).ok()?.filter(|text| text.starts_with(OFF_MARK))
}

/// The refusal of a command that would make a server of a partly upgraded directory.
pub fn stopped_by_upgrade() -> Error {
    refused("a major upgrade has stopped this node")
        .hint("Repeat \"bihactl upgrade\", or add --rollback or --finish.")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::DirectoryState::{Off, StoppedByUpgrade, UnfinishedRestore, UpgradeInProgress};
    use super::*;

    fn directory(contents: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("directory");
        fs::create_dir(dir.path().join("pg_biha")).expect("created");
        for (name, text) in contents {
            fs::write(dir.path().join(name), text).expect("written");
        }
        dir
    }

    #[test]
    fn a_node_whose_upgrade_has_ended_has_no_state() {
        for stage in ["checked", "rolled_back", "done"] {
            let journal = format!(r#"{{"stage": "{stage}"}}"#);
            let dir = directory(&[(upgrade::JOURNAL_FILE, &journal), (BIHA_CONF_FILE, "biha.id = 1\n")]);
            assert!(DirectoryState::of(dir.path()).is_empty(), "{stage}");
        }
    }

    #[test]
    fn no_state_hides_another() {
        let dir = directory(&[
            (biha_io::UPGRADE_LOCK, ""),
            (upgrade::JOURNAL_FILE, r#"{"stage": "held_back", "tasks": []}"#),
            (BIHA_CONF_FILE, OFF_MARK),
        ]);
        Mark::default().write(dir.path()).expect("written");
        assert!(matches!(
            DirectoryState::of(dir.path())[..],
            [UnfinishedRestore(Ok(_)), StoppedByUpgrade, UpgradeInProgress, Off { is_kept_down: false }]
        ));
    }

    #[test]
    fn a_server_that_is_kept_down_is_recognized() {
        let dir = directory(&[(BIHA_CONF_FILE, &format!("{OFF_MARK}port = 5432\n{KEEP_DOWN}"))]);
        assert!(matches!(DirectoryState::of(dir.path())[..], [Off { is_kept_down: true }]));
        assert!(is_off(dir.path()));
    }
}
