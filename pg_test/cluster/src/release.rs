//! An older release of biha, for clusters that are upgraded while they run.
//!
//! Each node of such a cluster has its own copy of PostgreSQL, whose library and control file are links to the files of one release.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::need::{Need, require};
use crate::node::Node;
use crate::run::{pg_bindir, private_directory, run};

/// The files that differ between releases, each with its directory in a copy of `scripts/test/private-postgresql`.
const FILES: [(&str, &str); 2] = [("libraries", "biha.so"), ("extensions", "biha.control")];

/// Where the files of a release are.
#[derive(Clone, Debug)]
pub struct Release {
    directory: PathBuf,
}

impl Release {
    /// Declares that the scenario needs this version.
    pub fn require(version: &str) -> Release {
        require(Need::Release(version.into()));
        Release { directory: Release::directory(version) }
    }

    /// Copies a build to where the servers' user can read it.
    pub fn copy_of(build: &Path, name: &str) -> Result<Release> {
        let directory = Release::directory(name);
        fs::create_dir_all(&directory)?;
        for file in FILES.map(|(_, file)| file).into_iter().chain(["bihactl"]) {
            fs::copy(build.join(file), directory.join(file))
                .with_context(|| format!("could not copy {file} from {}", build.display()))?;
        }
        Ok(Release { directory })
    }

    /// Where the runner puts the build of this version.
    pub fn directory(version: &str) -> PathBuf {
        private_directory().join("releases").join(version)
    }

    /// The release's bihactl.
    pub fn bihactl(&self) -> PathBuf {
        self.directory.join("bihactl")
    }

    /// Makes a copy of PostgreSQL with this release, and returns the directory of its programs.
    pub fn copy_postgresql(&self, copy: &Path) -> Result<PathBuf> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/test/private-postgresql");
        let pg_config = pg_bindir()?.join("pg_config");
        run(Command::new(script).arg(copy).arg(self.directory.join("biha.so")).env("PG_CONFIG", pg_config))?;
        self.install(copy)?;
        // The release creates its objects with its own script, which this checkout no longer has.
        for script in fs::read_dir(self.directory.join("sql")).into_iter().flatten() {
            let script = script?;
            fs::copy(script.path(), copy.join("extensions").join(script.file_name()))?;
        }
        Ok(copy.join("bin").canonicalize()?)
    }

    /// Installs this release in a node's copy of PostgreSQL.
    pub fn install(&self, copy: &Path) -> Result<()> {
        FILES.iter().try_for_each(|(directory, name)| replace(&copy.join(directory), name, &self.directory))
    }
}

/// Installs the release under test in a node's copy of PostgreSQL. As with a package, a running server keeps the old library.
pub fn install_current(copy: &Path) -> Result<()> {
    FILES.iter().try_for_each(|(directory, name)| replace(&copy.join(directory), name, &current(directory)))
}

fn current(directory: &str) -> PathBuf {
    private_directory().join("current").join(directory)
}

/// Replaces a file of `directory` in one step, by a link to the file of that name in `source`.
fn replace(directory: &Path, name: &str, source: &Path) -> Result<()> {
    let new = directory.join(format!("{name}.new"));
    symlink(source.join(name), &new)?;
    fs::rename(&new, directory.join(name)).with_context(|| format!("could not install {name}"))
}

/// Has the node's server loaded the library of the release under test?
pub fn has_loaded_current(node: &Node) -> Result<bool> {
    let library = current("libraries").join("biha.so");
    let inode = library.metadata().with_context(|| format!("{} is missing", library.display()))?.ino();
    let postmaster = node.postmaster().context("the server does not run")?;
    let maps = fs::read_to_string(format!("/proc/{postmaster}/maps"))?;
    // Address, rights, offset, device, inode, path.
    let loaded = maps.lines().find(|line| line.contains("/biha.so")).context("the server has no biha.so")?;
    Ok(loaded.split_whitespace().nth(4) == Some(&inode.to_string()))
}
