//! Programs that others use with biha: a load balancer, Prometheus' checker, a browser.

use std::env;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use rustix::process::Signal;

use crate::need::{Need, require};
use crate::process;
use crate::run::private_directory;

/// Declares that the scenario needs this program, and returns its path.
pub fn program(name: &str) -> PathBuf {
    require(Need::Program(name.into()));
    find(name).unwrap_or_else(|| name.into())
}

/// Looks for a program on the path.
pub fn find(name: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|place| place.join(name)).find(|program| program.is_file())
}

/// Declares that the scenario belongs to an external suite, and returns the directory into which `scripts/test/tools` installs it.
pub fn external(name: &str) -> PathBuf {
    require(Need::External(name.into()));
    Path::new(&env::var_os("BIHA_TOOLS").unwrap_or_default()).join(name)
}

/// The part of PostgreSQL's source that [`Need::RegressionSuites`] provides.
pub fn regression_suites() -> PathBuf {
    private_directory().join("suites")
}

/// The same for [`Need::LaterRegressionSuites`].
pub fn later_regression_suites() -> PathBuf {
    private_directory().join("later-suites")
}

/// A program that runs until it is dropped.
#[derive(Debug)]
pub struct Running(pub Child);

impl Running {
    /// Starts it; what it says is added to a file.
    pub fn start(command: &mut Command, log: &Path) -> Result<Running> {
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(Running(command.spawn().with_context(|| format!("could not start {command:?}"))?))
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        process::signal(i32::try_from(self.0.id())?, signal)
    }

    /// Ends it as a service manager does, so that it can clean up.
    pub fn end(&mut self) -> Result<()> {
        self.signal(Signal::TERM)?;
        self.0.wait().map(drop).context("could not wait for its end")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended by itself.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}
