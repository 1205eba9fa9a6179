//! Programs that others use with biha: a load balancer, Prometheus' checker, a browser.

use std::env;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use rustix::process::Signal;

use crate::process;
use crate::skip::not_run;

/// Where Debian puts what is not on an ordinary user's path.
const SYSTEM: &str = "/usr/sbin";

/// Finds a program. A scenario that lacks its program is not run, and says so; in CI it fails.
pub fn find(scenario: &str, name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let places = env::split_paths(&path).chain([SYSTEM.into()]);
    let found = places.map(|place| place.join(name)).find(|program| program.is_file());
    if found.is_none() {
        not_run(scenario, &format!("{name} (make deps-tests)"));
    }
    found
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
