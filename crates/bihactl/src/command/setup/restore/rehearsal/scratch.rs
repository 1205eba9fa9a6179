//! The directory of a rehearsal. A timer repeats the command unattended, so each run also removes what a killed run has left.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::host::datadir::{self, DataDir};
use crate::local_server::LocalServer;
use crate::local_server::control;
use crate::outcome::{Advice, failed};
use crate::{files, ui};

/// Nothing outside of this subdirectory is removed.
const NAME: &str = "bihactl-rehearsal";

pub struct Scratch {
    directory: PathBuf,
    bindir: Option<PathBuf>,
    _lock: File,
}

impl Scratch {
    pub fn create(parent: &Path, bindir: Option<&Path>) -> Result<Scratch> {
        let parent = std::path::absolute(parent)?;
        let existing = parent.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
        if !(existing.ancestors().all(|path| !path.join("PG_VERSION").exists())) {
            return Err(failed(format!("\"{}\" belongs to a data directory", parent.display()))
                .hint("-D names a directory for the temporary copy, and --cluster names the cluster."));
        }
        let create = |path: &Path| {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(path)
                .with_context(|| format!("could not create \"{}\"", path.display()))
        };
        let lock = create(&parent).and_then(|()| Ok(File::open(&parent)?))?;
        lock.try_lock().with_context(|| {
            format!("could not lock \"{}\", where another rehearsal may be running", parent.display())
        })?;
        let scratch =
            Scratch { directory: parent.join(NAME), bindir: bindir.map(Path::to_owned), _lock: lock };
        scratch.remove()?;
        create(&scratch.directory).map(|()| scratch)
    }

    /// The backup's command can put tablespaces beside this directory.
    pub fn pgdata(&self) -> PathBuf {
        self.directory.join("data")
    }

    fn remove(&self) -> Result<()> {
        ensure!(!self.directory.is_symlink(), "\"{}\" is a symbolic link", self.directory.display());
        if datadir::running(&self.pgdata())?.is_some_and(|server| server.is_private()) {
            control::stop(
                &LocalServer::probe(&DataDir::probe(&self.pgdata())?, None, self.bindir.as_deref())?,
                "immediate",
            )?;
        }
        if self.directory.exists() { files::empty(&self.directory, true) } else { Ok(()) }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            ui::warn(&format!("could not remove the temporary copy: {error:#}"), "");
        }
    }
}
