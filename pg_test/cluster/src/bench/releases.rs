//! Measures this build and an earlier release in turns, because a machine's speed varies more between runs than between releases.
//!
//! Each turn is a child process whose environment names one installation, so that the measurements themselves know only one release.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};

use super::figure::{Figure, merge};
use crate::release::Release;
use crate::run::{find_bihactl, pg_bindir, private_directory};

/// The most turns of each release. Each turn creates its own clusters.
const MAX_TURNS: usize = 4;

/// A PostgreSQL with one release of biha, and what was measured with it.
pub struct Contender {
    bindir: PathBuf,
    bihactl: PathBuf,
    /// The figures of all turns so far.
    pub figures: Vec<Figure>,
}

impl Contender {
    /// The build under test.
    pub fn current() -> Result<Contender> {
        Ok(Contender { bindir: pg_bindir()?, bihactl: find_bihactl()?, figures: Vec::new() })
    }

    /// Installs a result of `scripts/test/build-release`.
    pub fn previous(build: &Path) -> Result<Contender> {
        let release = Release::copy_of(build, "previous")?;
        let bindir = release.copy_postgresql(&private_directory().join("previous"))?;
        Ok(Contender { bindir, bihactl: release.bihactl(), figures: Vec::new() })
    }

    fn take_turn(&mut self, arguments: &[String], times: usize) -> Result<()> {
        let mut command = Command::new(env::current_exe()?);
        command.args(arguments).args(["-n", &times.to_string()]).stderr(Stdio::inherit());
        let ended = command.env("BIHA_PG_BINDIR", &self.bindir).env("BIHACTL", &self.bihactl).output()?;
        ensure!(ended.status.success(), "the measurement with {} has failed", self.bindir.display());
        merge(&mut self.figures, serde_json::from_slice(&ended.stdout)?);
        Ok(())
    }
}

/// Runs this program with `arguments` until each contender has `times` measurements. The order is reversed after each round, which cancels
/// a steady drift of the machine.
pub fn alternate(contenders: &mut [Contender], arguments: &[String], times: usize) -> Result<()> {
    let rounds = if contenders.len() == 1 { 1 } else { times.min(MAX_TURNS) };
    let mut order: Vec<&mut Contender> = contenders.iter_mut().collect();
    for round in 0..rounds {
        order
            .iter_mut()
            .try_for_each(|contender| contender.take_turn(arguments, (times + round) / rounds))?;
        order.reverse();
    }
    Ok(())
}
