//! The server of a data directory on this machine: its files and programs, clusters as Debian's packages keep them, and who starts
//! and stops it.

pub mod arguments;
pub mod control;
pub mod debian;
pub mod progress;
pub mod service;
mod setting_values;
pub mod temporary;
mod user_objects;

pub use user_objects::is_unused_debian_cluster;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use biha_pgdata::ControlData;

use self::debian::DebianCluster;
use crate::conf::{self, Source};
use crate::host::datadir::{Content, DataDir};
use crate::host::tools::{Show, Tools, run};

/// Where a server has its files, and PostgreSQL its programs for it. It may be running or not, or still have to be made.
#[derive(Clone, Debug)]
pub struct LocalServer {
    pub tools: Tools,
    pub pgdata: PathBuf,
    /// postgresql.conf, which may be elsewhere than in the data directory.
    pub config_file: PathBuf,
}

impl LocalServer {
    /// Finds what belongs to a data directory. `config_file` and `bindir` are the operator's options.
    pub fn probe(dir: &DataDir, config_file: Option<&Path>, bindir: Option<&Path>) -> Result<LocalServer> {
        let version = match dir.content {
            Content::Cluster(version) => Some(version),
            _ => None,
        };
        let config_file = match config_file {
            Some(given) => std::path::absolute(given).unwrap_or_else(|_| given.to_owned()),
            None => debian::config_file(&dir.path),
        };
        let last_used = || {
            let last = last_bindir(dir).filter(|_| bindir.is_none())?;
            Tools::find(Some(&last), version).ok().filter(|tools| Some(tools.version) == version)
        };
        // A restart must not move a running server to another installation of the same version.
        let tools = match dir.running.as_ref().and_then(|_| last_used()) {
            Some(tools) => tools,
            None => Tools::find(bindir, version).or_else(|error| last_used().ok_or(error))?,
        };
        Ok(LocalServer { tools, pgdata: dir.path.clone(), config_file })
    }

    /// Reads the control file with pg_controldata.
    pub fn control_data(&self) -> Result<ControlData> {
        self.tools.control_data(&self.pgdata)
    }

    /// Its cluster, if it is one of Debian's.
    pub fn debian(&self) -> Option<DebianCluster> {
        DebianCluster::with(&self.pgdata, &self.config_file)
    }

    /// Options that make `postgres` find the server's configuration.
    pub fn options(&self) -> Vec<String> {
        match self.has_external_config() {
            true => vec!["-c".to_owned(), format!("config_file={}", self.config_file.display())],
            false => Vec::new(),
        }
    }

    /// Is postgresql.conf elsewhere than in the data directory?
    pub fn has_external_config(&self) -> bool {
        self.config_file.parent() != Some(&self.pgdata)
    }

    /// How postgresql.conf names a file of the data directory.
    pub fn include_path(&self, file: &str) -> String {
        if self.has_external_config() {
            self.pgdata.join(file).display().to_string()
        } else {
            file.to_owned()
        }
    }

    /// The lines of its configuration files, in the order in which PostgreSQL reads them.
    pub fn sources(&self) -> Vec<Source> {
        conf::sources(&self.config_file, &self.pgdata)
    }

    /// Fails if PostgreSQL on this machine does not accept the value. Otherwise returns the value of the setting `shown`.
    pub fn try_value(&self, name: &str, value: &[u8], shown: &str) -> Result<String> {
        let mut command = self.tools.command("postgres");
        command.arg("-D").arg(&self.pgdata).args(self.options());
        command.arg("-c").arg(OsStr::from_bytes(&[name.as_bytes(), b"=", value].concat()));
        run(command.args(["-C", shown]), Show::Failure)
    }
}

/// Where the programs are with which this server was last started. Another user's file is not trusted with that.
fn last_bindir(dir: &DataDir) -> Option<PathBuf> {
    let command = std::fs::read_to_string(dir.path.join("postmaster.opts")).ok().filter(|_| dir.own)?;
    // Only the arguments are in quotes (`CreateOptsFile` in postmaster.c).
    Some(Path::new(command.trim_end().split(" \"").next()?).parent()?.to_owned())
}
