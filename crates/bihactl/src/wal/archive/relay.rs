//! The `restore_command` of a server that bihactl recovers. It runs the operator's command, and retries a failure.
//!
//! PostgreSQL takes every exit status up to 125 for the end of the archive, and would open a new timeline that hides the rest of the WAL.

use std::collections::BTreeMap;
use std::env;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use biha_core::Position;
use biha_core::wal::{SegmentSize, timeline_of_file};
use clap::Args;
use serde::{Deserialize, Serialize};

use super::command::RestoreCommand;
use super::search::Search;
use crate::outcome::{AbortRecovery, refused};
use crate::{files, hint};

/// The name of the subcommand.
const SUBCOMMAND: &str = "restore-wal";
const STATE_FILE: &str = "relay.json";

/// The arguments with which the server calls bihactl.
#[derive(Debug, Args)]
pub struct Relay {
    /// The private directory of the bihactl that has started the server.
    directory: PathBuf,
    /// The name of the file.
    name: String,
    /// Where to put the file.
    path: PathBuf,
    /// The oldest file that the recovery needs.
    oldest: String,
}

/// What passes from one request to the next.
#[derive(Serialize, Deserialize)]
pub(super) struct State {
    pub command: String,
    pub witness: Option<String>,
    pub timeout: Duration,
    /// Texts that take the place of archived files, by name.
    pub substitutes: BTreeMap<String, String>,
    pub route: Route,
}

/// The history that a recovery is to follow.
///
/// If the archive lacks a timeline's file, PostgreSQL takes the parent's file instead, even beyond the fork (`XLogFileReadAnyTLI` in
/// xlogrecovery.c). It would then replay the abandoned history, and record that WAL as a part of the newer timeline.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Route {
    /// Where the history leaves each of its ancestors.
    pub forks: Vec<Position>,
    pub segment_bytes: u64,
}

impl Route {
    /// How many bytes of a file precede the fork of its timeline; `None` if the history has the whole file.
    fn usable_bytes(&self, name: &str) -> Option<u64> {
        let size = SegmentSize::new(self.segment_bytes)?;
        let start = size.start(size.number_of(name)?);
        let fork = self.forks.iter().find(|fork| Some(fork.timeline) == timeline_of_file(name))?;
        Some(fork.lsn.0.saturating_sub(start.0)).filter(|usable| *usable < size.bytes())
    }

    /// Gives the ancestors that end within this fetched file their part of it in pg_wal.
    ///
    /// PostgreSQL replays that part from the later timeline's file. If the recovery ends there, it looks for a prepared transaction's record
    /// in the ancestor's file, and fails without it (`XlogReadTwoPhaseData` in twophase.c).
    fn supply_ancestors(&self, name: &str, fetched: &Path) -> Result<()> {
        let Some(size) = SegmentSize::new(self.segment_bytes) else { return Ok(()) };
        let Some(segment) = size.parse(name) else { return Ok(()) };
        let ends_here = |fork: &&Position| {
            fork.timeline < segment.timeline && size.containing(fork.lsn) == segment.number
        };
        for fork in self.forks.iter().filter(ends_here).filter(|fork| size.offset(fork.lsn) > 0) {
            let own = size.file_name(fork.timeline, segment.number);
            let path = Path::new("pg_wal").join(&own);
            // The file lacks the abandoned WAL, so it must never be archived.
            if !path.exists() {
                files::replace(Path::new(&format!("pg_wal/archive_status/{own}.done")), b"", 0o600)?;
            }
            let mut file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
            file.set_len(size.bytes())?;
            io::copy(&mut File::open(fetched)?.take(size.offset(fork.lsn)), &mut file)?;
        }
        Ok(())
    }
}

impl State {
    /// Stores the state, and returns the `restore_command` that uses it.
    pub(super) fn install(&self, directory: &Path) -> Result<String> {
        self.write(directory)?;
        let program = env::current_exe().context("could not find bihactl's own program")?;
        let start = format!("{} {SUBCOMMAND} {}", hint::quoted(&program), hint::quoted(directory));
        Ok(format!("{} %f %p %r", start.replace('%', "%%")))
    }

    pub(super) fn read(directory: &Path) -> Result<State> {
        let stored = files::read(&directory.join(STATE_FILE))?;
        Ok(serde_json::from_slice(&stored.context("the command that began this recovery has ended")?)?)
    }

    /// The file is not flushed, because it does not outlive its server.
    fn write(&self, directory: &Path) -> Result<()> {
        Ok(std::fs::write(directory.join(STATE_FILE), serde_json::to_vec(self)?)?)
    }
}

impl Relay {
    /// Answers one request of the server.
    pub fn run(&self) -> Result<()> {
        match self.fetch() {
            Ok(true) => Ok(()),
            Ok(false) => Err(refused(format!("the archive does not have {}", self.name))),
            Err(error) => Err(AbortRecovery(format!("{error:#}")).into()),
        }
    }

    fn fetch(&self) -> Result<bool> {
        let mut state = State::read(&self.directory)?;
        if let Some(text) = state.substitutes.get(&self.name) {
            std::fs::write(&self.path, text)?;
            return Ok(true);
        }
        let usable = state.route.usable_bytes(&self.name);
        if usable == Some(0) {
            return Ok(false);
        }
        let command =
            RestoreCommand::new(state.command.clone().into(), Path::new("."), &self.oldest, &self.directory);
        let path_of = |_: &str| self.path.clone();
        let search = Search {
            command: &command,
            witness: state.witness.as_deref(),
            timeout: state.timeout,
            path_of: &path_of,
        };
        if search.first_of(std::slice::from_ref(&self.name))?.is_none() {
            return Ok(false);
        }
        if let Some(usable) = usable {
            let mut content = std::fs::read(&self.path)?;
            content.get_mut(usize::try_from(usable)?..).unwrap_or_default().fill(0);
            // The command may have made a link to the archive's own file.
            std::fs::remove_file(&self.path)?;
            std::fs::write(&self.path, content)?;
        }
        state.route.supply_ancestors(&self.name, &self.path)?;
        // The newest file is the best witness, because the command may remove the files before `%r`.
        state.witness = Some(self.name.clone());
        state.write(&self.directory)?;
        Ok(true)
    }
}
