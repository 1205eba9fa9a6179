//! Corrects what others do to files while the server runs. The server notices none of it at once, but could then neither be promoted, nor
//! follow another leader, nor start again.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use biha_health::{Code, Problem, Severity};
use biha_pgdata::directories::{self, OFTEN_EMPTY};
use pgrx::{log, warning};
use rustix::fs::{FallocateFlags, fallocate};

use super::kept_histories::KeptHistories;
use crate::board::{self, health::Reporter};
use crate::files::{self, paths, secrets, state_files};
use crate::settings::log_level::AGENT;

/// How often the files are checked that can be restored only if their content was read before their removal.
const INTERVAL: Duration = Duration::from_secs(1);
/// How often the permissions and the directories are checked, which needs about 50 system calls.
const FULL_INTERVAL: Duration = Duration::from_secs(4);
/// The disk space that lets a node with a full disk record its votes and follow another leader.
const RESERVE: u64 = 1 << 20;

/// The agent's regular check of these files.
#[derive(Default)]
pub struct FileUpkeep {
    checked_at: Option<Instant>,
    fully_checked_at: Option<Instant>,
    /// The members' password file, as it was last read.
    passfile: Option<Vec<u8>>,
    histories: KeptHistories,
}

impl FileUpkeep {
    /// Checks the files if that is due.
    pub fn maintain(&mut self) {
        if self.fully_checked_at.is_none_or(|at| at.elapsed() >= FULL_INTERVAL) {
            self.check();
            log_failure(report_unreadable_records());
            if let Err(error) = refill_reserve() {
                AGENT.detail(|| format!("could not reserve disk space: {error}"));
            }
        } else if self.checked_at.is_none_or(|at| at.elapsed() >= INTERVAL) {
            self.restore_files();
        }
    }

    /// Checks everything now. One failure does not keep the other files from being corrected.
    pub fn check(&mut self) {
        self.fully_checked_at = Some(Instant::now());
        log_failure(state_files::correct_modes());
        self.restore_files();
        directories::all().map(correct_directory).for_each(log_failure);
    }

    fn restore_files(&mut self) {
        self.checked_at = Some(Instant::now());
        log_failure(secrets::move_out_of_backups());
        log_failure(self.restore_passfile());
        log_failure(self.histories.restore());
    }

    fn restore_passfile(&mut self) -> io::Result<()> {
        match (fs::read(paths::PASSFILE), &self.passfile) {
            (Ok(content), _) => self.passfile = Some(content),
            (Err(error), Some(content)) if error.kind() == ErrorKind::NotFound => {
                biha_io::durable_write(paths::PASSFILE.as_ref(), content)?;
                warning!("restored file \"{}\", which had been removed", paths::PASSFILE);
            }
            (Err(error), _) => return Err(files::with_path(paths::PASSFILE.as_ref(), &error)),
        }
        Ok(())
    }
}

fn log_failure(result: io::Result<()>) {
    if let Err(error) = result {
        AGENT.detail(|| format!("could not correct a file: {error}"));
    }
}

/// Each such file is a problem until the operator removes it.
fn report_unreadable_records() -> io::Result<()> {
    let mut problems = Vec::new();
    for file in biha_io::record::kept_files(Path::new("."))? {
        let name = file.display().to_string();
        let detail =
            format!("one of biha's records was damaged, and is kept as \"{name}\" in the data directory");
        let remedy = "Whatever has damaged the file may have damaged the data too. Check the disk, run \"bihactl verify\", and then \
                      remove the file.";
        problems.push(Problem::new(Code::RecordUnreadable, Severity::Warning, detail, remedy).about(name));
    }
    board::health::report(Reporter::Records, problems);
    Ok(())
}

fn correct_directory(name: &str) -> io::Result<()> {
    const OWNER: u32 = 0o700;
    let corrected = match fs::metadata(name).map(|directory| directory.permissions().mode()) {
        Ok(mode) if mode & OWNER == OWNER => Ok(()),
        Ok(mode) => fs::set_permissions(name, Permissions::from_mode(mode | OWNER))
            .map(|()| log!("corrected the permissions of directory \"{name}\"")),
        // The server's umask decides whether the group gets access.
        Err(error)
            if error.kind() == ErrorKind::NotFound
                && directories::with(OFTEN_EMPTY).any(|other| other == name) =>
        {
            let created = DirBuilder::new().mode(0o750).create(name);
            created.map(|()| warning!("created directory \"{name}\" again, which had been removed"))
        }
        Err(error) => Err(error),
    };
    corrected.map_err(|error| files::with_path(Path::new(name), &error))
}

fn refill_reserve() -> io::Result<()> {
    let path = Path::new(paths::DIR).join(biha_io::RESERVE_FILE);
    if fs::metadata(&path).is_ok_and(|file| file.len() >= RESERVE)
        || files::free_bytes(paths::DIR.as_ref())? < 16 * RESERVE
    {
        return Ok(());
    }
    let file = File::options().append(true).create(true).mode(0o600).open(path)?;
    Ok(fallocate(file, FallocateFlags::empty(), 0, RESERVE)?)
}
