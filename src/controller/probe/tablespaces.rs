//! Checks that every tablespace exists and accepts writes. A full tablespace does not count, because the other nodes' copies are as full.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use biha_core::Millis;

use super::Shared;

const INTERVAL: Duration = Duration::from_secs(1);
/// A write that does not complete may be only slow, so it replaces a leader after this many times `biha.watchdog_timeout`.
const HANG_FACTOR: Millis = 6;
/// In so many ms the other nodes have reported a fault that they share with the leader.
const REPORT_DELAY: Millis = 3000;

/// The tablespace that is being checked, or whose check has failed.
#[derive(Clone, Debug)]
pub struct Attempt {
    directory: PathBuf,
    error: Option<String>,
    /// For how many ms the controller has seen this attempt without success.
    duration: Millis,
}

#[derive(Clone, Debug)]
pub struct Fault {
    pub detail: String,
    /// The fault has lasted long enough for another node to take over.
    pub is_lasting: bool,
}

impl Attempt {
    /// Counts time that has passed, and judges the attempt.
    pub fn after(&mut self, elapsed: Millis, timeout: Millis) -> Option<Fault> {
        self.duration += elapsed;
        let (fault, factor) = match &self.error {
            Some(error) => (format!("is not usable: {error}"), 1),
            None => ("does not complete writes".to_owned(), HANG_FACTOR),
        };
        (self.duration >= timeout).then(|| Fault {
            detail: format!("tablespace directory \"{}\" {fault}", self.directory.display()),
            is_lasting: self.duration >= factor * timeout + REPORT_DELAY,
        })
    }
}

/// The thread's main function. `version` is the name of this server's directory in each tablespace.
pub fn run(shared: &Shared, version: &str) {
    loop {
        sleep(INTERVAL);
        let mut directories: Vec<PathBuf> = fs::read_dir("pg_tblspc")
            .into_iter()
            .flatten()
            .flatten()
            .filter(has_oid_as_name)
            .map(|entry| entry.path().join(version))
            .collect();
        let failed = shared.tablespace.lock().as_ref().map(|attempt| attempt.directory.clone());
        if !failed.as_ref().is_some_and(|failed| directories.contains(failed)) {
            *shared.tablespace.lock() = None;
        }
        directories.sort_by_key(|directory| Some(directory) != failed.as_ref());
        // The agent writes to the file system of the data directory.
        let mut devices: BTreeSet<u64> = fs::metadata(".").iter().map(MetadataExt::dev).collect();
        for directory in directories {
            shared.tablespace.lock().get_or_insert_with(|| Attempt {
                directory: directory.clone(),
                error: None,
                duration: 0,
            });
            if let Err(error) = check(&directory, &mut devices) {
                shared
                    .tablespace
                    .lock()
                    .iter_mut()
                    .for_each(|attempt| attempt.error = Some(error.to_string()));
                break;
            }
            *shared.tablespace.lock() = None;
        }
    }
}

fn has_oid_as_name(entry: &fs::DirEntry) -> bool {
    entry.file_name().to_str().is_some_and(|name| name.parse::<u32>().is_ok())
}

/// The file has no name, so it hinders neither DROP TABLESPACE nor a backup.
fn check(directory: &Path, devices: &mut BTreeSet<u64>) -> io::Result<()> {
    rustix::fs::access(directory, rustix::fs::Access::WRITE_OK)?;
    for database in fs::read_dir(directory)?.flatten().filter(has_oid_as_name) {
        match rustix::fs::access(database.path(), rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK)
        {
            // The database has just been dropped.
            Err(rustix::io::Errno::NOENT) => {}
            result => result?,
        }
    }
    if !devices.insert(fs::metadata(directory)?.dev()) {
        return Ok(());
    }
    let file = File::options().write(true).custom_flags(libc::O_TMPFILE).open(directory);
    match file.and_then(|mut file| file.write_all(b"probe").and_then(|()| file.sync_data())) {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Ok(()),
        // NFS has no such files, but asks its server for the free space.
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
            crate::files::free_bytes(directory).map(drop)
        }
        result => result,
    }
}
