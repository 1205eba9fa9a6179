//! The `restore_command` of a server that bihactl recovers. It runs the operator's command, and retries a failure.
//!
//! PostgreSQL takes every exit status up to 125 for the end of the archive, and would open a new timeline that hides the rest of the WAL.

use std::collections::BTreeMap;
use std::env;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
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
        // The newest file is the best witness, because the command may remove the files before `%r`.
        state.witness = Some(self.name.clone());
        state.write(&self.directory)?;
        Ok(true)
    }
}
