//! An older release of biha, for clusters that are upgraded while they run.
//!
//! All nodes of a cluster share one installation of PostgreSQL. A node with the older release has a mount namespace of its
//! own, in which that release's files cover the installed ones. To install the new release there, they are
//! uncovered.

use std::env;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::run::{Runner, run};
use crate::skip::not_run;

/// Where the files of a release are.
#[derive(Clone, Debug)]
pub struct Release {
    directory: PathBuf,
}

impl Release {
    /// This version, as `scripts/build-release` leaves it in a directory of `$BIHA_RELEASES`. Without it the scenario is not run.
    pub fn find(scenario: &str, version: &str) -> Option<Release> {
        let directory = env::var_os("BIHA_RELEASES").map(|releases| Path::new(&releases).join(version));
        let directory = directory.filter(|directory| directory.join("built").is_file());
        if directory.is_none() {
            not_run(scenario, &format!("release {version} (make releases)"));
        }
        directory.map(|directory| Release { directory })
    }

    /// The release's bihactl.
    pub fn bihactl(&self) -> PathBuf {
        self.directory.join("bihactl")
    }

    /// Its files, each with the installed file that it covers.
    pub fn covers(&self) -> Result<Vec<(PathBuf, PathBuf)>> {
        let pairs = vec![
            (self.directory.join("biha.so"), installed("--pkglibdir")?.join("biha.so")),
            (self.directory.join("biha.control"), installed("--sharedir")?.join("extension/biha.control")),
        ];
        for (own, covered) in &pairs {
            ensure!(
                own.is_file() && covered.is_file(),
                "{} or {} is missing",
                own.display(),
                covered.display()
            );
        }
        Ok(pairs)
    }
}

/// Has the server loaded the library that is installed for this release?
pub fn has_loaded_installed(postmaster: i32) -> Result<bool> {
    let library = installed("--pkglibdir")?.join("biha.so");
    let inode = library.metadata().with_context(|| format!("{} is missing", library.display()))?.ino();
    let maps = std::fs::read_to_string(format!("/proc/{postmaster}/maps"))?;
    // Address, rights, offset, device, inode, path.
    let loaded = maps.lines().find(|line| line.contains("/biha.so")).context("the server has no biha.so")?;
    Ok(loaded.split_whitespace().nth(4) == Some(&inode.to_string()))
}

/// A directory of the installed PostgreSQL, by `pg_config`'s option.
fn installed(option: &str) -> Result<PathBuf> {
    let pg_config = env::var_os("PG_CONFIG").unwrap_or_else(|| "pg_config".into());
    Ok(run(Command::new(pg_config).arg(option))?.trim().into())
}

/// Uncovers the installed files for a running server, as a package does that replaces them: what is loaded stays in use.
pub fn uncover(postmaster: i32, runner: &mut Runner) -> Result<()> {
    for (_, covered) in runner.covers.drain(..) {
        uncover_one(postmaster, &covered)
            .with_context(|| format!("could not uncover {}", covered.display()))?;
    }
    Ok(())
}

fn uncover_one(postmaster: i32, covered: &Path) -> Result<()> {
    let target = format!("--target={postmaster}");
    // Without --root a server that runs in a chroot would be left for the system around it.
    run(Command::new("nsenter").arg(target).args(["--mount", "--root", "umount", "--lazy"]).arg(covered))
        .map(drop)
}
