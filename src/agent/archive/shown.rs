//! Settings that show how the archive is doing, for `bihactl`.

use std::path::{self, Path};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, io, process};

use biha_io::archive_command::{expand, private_environment, stage};
use biha_io::secret_text::SecretText;
use pgrx::GucFlags;

use crate::board;
use crate::files;
use crate::pg::processes::exec::OwnedChild;
use crate::pg::processes::wait;
use crate::pg::shown_setting::Shown;
use crate::pg::wal::archiver;
use crate::pg::{recovery, settings, xlog};
use crate::settings::programs;
use crate::wal::{self, archive_status, history};

/// How long `archive_command` may run when it is tried.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// PostgreSQL's directory for temporary files.
const TEMPORARY_FILES: &str = "base/pgsql_tmp";

/// Defines the settings. To be called in `_PG_init`.
pub fn register() {
    programs::define_marker(c"biha.archive_refusa");
    Behind::define(
        c"biha.archive_behind",
        c"Shows how many whole WAL files the leader has not archived.",
        c"Empty if nothing is archived, or if that is not known.",
        GucFlags::empty(),
    );
    State::define(
        c"biha.backup_state",
        c"Shows the period for which the archive is unbroken, and the last restore rehearsal, as JSON.",
        c"The times are microseconds since 1970.",
        GucFlags::NO_SHOW_ALL,
    );
    // SHOW ALL must not start a program.
    Refusal::define(
        c"biha.archive_refusal",
        c"Runs archive_command for an already archived file, and shows the failure.",
        c"Empty if it succeeds, or if this server has archived nothing.",
        GucFlags::NO_SHOW_ALL | GucFlags::SUPERUSER_ONLY,
    );
}

struct Behind;

impl Shown for Behind {
    fn value() -> String {
        let bytes = if board::exists() { archive_status::behind() } else { None };
        bytes.map_or(String::new(), |bytes| (bytes / xlog::segment_size().bytes()).to_string())
    }
}

struct State;

impl Shown for State {
    fn value() -> String {
        board::exists()
            .then(board::backups::state)
            .and_then(|state| serde_json::to_string(&state).ok())
            .unwrap_or_default()
    }
}

struct Refusal;

impl Shown for Refusal {
    fn value() -> String {
        let is_requested = programs::is_requested("biha.archive_refusal", "biha.check_archive_command()");
        is_requested.then(refusal).flatten().unwrap_or_default()
    }
}

/// How `archive_command` fails for a file that it has archived.
fn refusal() -> Option<String> {
    if !archive_status::leader_archives() || recovery::in_progress() {
        return None;
    }
    let is_here =
        |name: &String| Path::new(wal::DIR).join(name).exists() && !archive_status::is_waiting(name);
    let last = Some(archiver::work().last_archived).filter(|name| !name.is_empty());
    let own_history = || xlog::timeline_in_production().map(history::file_name);
    let file = last.filter(is_here).or_else(|| own_history().filter(is_here))?;
    let setting = settings::get(c"archive_command").filter(|command| !command.is_empty())?;
    // Base backups skip such a directory, and a start of the server removes it.
    let directory = Path::new(TEMPORARY_FILES).join(format!("pgsql_tmp{}.archive", process::id()));
    let failure = archive_again(&SecretText::from(setting), &file, &directory);
    // If this fails, the next start removes the directory.
    let _ = files::remove_tree(&directory);
    failure.unwrap_or_else(|error| Some(format!("archive_command could not be started: {error}")))
}

/// Archives a copy of the file from a separate directory, because a mark in pg_wal would also wake the archiver.
fn archive_again(setting: &SecretText, file: &str, directory: &Path) -> io::Result<Option<String>> {
    let copy = stage(directory, file)?;
    fs::copy(Path::new(wal::DIR).join(file), &copy)?;
    let command = SecretText::from(expand(setting.expose(), &[('p', &copy.to_string_lossy()), ('f', file)]));
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", command.expose()]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    shell.envs(private_environment(&path::absolute(directory)?));
    let mut child = OwnedChild::start(&mut shell)?;
    if !wait::until(COMMAND_TIMEOUT, || !child.is_running()) {
        let seconds = COMMAND_TIMEOUT.as_secs();
        return Ok(Some(format!("archive_command has not ended after {seconds} s for \"{file}\"")));
    }
    let status = child.0.wait()?;
    Ok((!status.success())
        .then(|| format!("archive_command fails for \"{file}\", which it has archived: {status}")))
}
