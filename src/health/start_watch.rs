//! Decides when a trial start is needed. The running server is the proof for files that have not changed since its start.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use biha_core::Diagnostic;

use crate::files::paths;
use crate::pg::intercept::config_files;
use crate::pg::processes::{mappings, postmaster};
use crate::pg::settings;

/// Makes a trial start. Returns whether the server would start, or why that is unknown.
pub type Trial = fn() -> Result<bool, Diagnostic>;

/// The postmaster writes this file at its start.
const START_MARK: &str = "postmaster.opts";
const TLS_FILES: [&CStr; 5] =
    [c"ssl_cert_file", c"ssl_key_file", c"ssl_ca_file", c"ssl_crl_file", c"ssl_dh_params_file"];

/// When a file or its permissions were last changed, in seconds and nanoseconds.
type ChangeTime = (i64, i64);

/// What differs from the server's start.
#[derive(Default, PartialEq, Eq)]
struct Changes {
    /// A missing file has no time.
    files: BTreeMap<PathBuf, Option<ChangeTime>>,
    /// The errors in PostgreSQL's views, which also cover the files that pg_hba.conf includes.
    suspects: Option<String>,
    /// The mode of the data directory, unless initdb would set that mode. The directory's time changes with each of its entries.
    directory_mode: Option<u32>,
}

pub struct StartWatch {
    trial: Trial,
    /// A file that has left the configuration stays here, so that its removal from an `include_dir` is a change.
    watched: BTreeSet<PathBuf>,
    /// The changes with which the server is known to start.
    proven: Changes,
}

impl StartWatch {
    pub fn new(trial: Trial) -> StartWatch {
        StartWatch { trial, watched: mappings::programs().collect(), proven: Changes::default() }
    }

    /// A trial that has failed is always repeated, because the remedy may change none of the files, as with a missing library.
    pub fn would_start(&mut self, suspects: Option<&str>) -> Result<bool, Diagnostic> {
        self.watched.extend(configuration_files());
        let changes = Changes {
            files: changed_files(&self.watched),
            suspects: suspects.map(str::to_owned),
            directory_mode: fs::metadata(".")
                .ok()
                .map(|directory| directory.mode() & 0o777)
                .filter(|mode| ![0o700, 0o750].contains(mode)),
        };
        let would_start = changes == self.proven || (self.trial)()?;
        if would_start {
            self.proven = changes;
        }
        Ok(would_start)
    }
}

fn configuration_files() -> BTreeSet<PathBuf> {
    let mut files =
        BTreeSet::from([postmaster::config_file(), postmaster::hba_file(), postmaster::ident_file()]);
    files.extend([paths::AUTO_CONF, paths::NODE_CONF, "PG_VERSION"].map(PathBuf::from));
    files.extend(config_files::parse(&postmaster::config_file(), true).into_iter().map(|line| line.file));
    if settings::get(c"ssl").as_deref() == Some("on") {
        files.extend(
            TLS_FILES
                .into_iter()
                .filter_map(settings::get)
                .filter(|path| !path.is_empty())
                .map(PathBuf::from),
        );
    }
    // biha rewrites this file at each change of role.
    files.retain(|file| !file.ends_with(paths::SERVER_CONF));
    files
}

fn changed_files(files: &BTreeSet<PathBuf>) -> BTreeMap<PathBuf, Option<ChangeTime>> {
    let started_at = change_time(START_MARK.as_ref());
    let times = files.iter().map(|file| (change_time(file), file));
    times
        .filter(|(time, _)| time.is_none() || *time >= started_at)
        .map(|(time, file)| (file.clone(), time))
        .collect()
}

fn change_time(file: &Path) -> Option<ChangeTime> {
    fs::metadata(file).ok().map(|file| (file.ctime(), file.ctime_nsec()))
}
