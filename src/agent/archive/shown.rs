//! Settings that show how the archive is doing, for `bihactl`.

use std::ffi::{CString, c_char};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting, pg_guard, pg_sys};

use super::command::expand;
use crate::board;
use crate::pg::exec::OwnedChild;
use crate::pg::{archiver, recovery, settings, wait, xlog};
use crate::settings::programs;
use crate::wal::{self, archive_status, history};

/// How long `archive_command` may run when it is tried.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

static BEHIND: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
static REFUSAL: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);

/// Defines the settings. To be called in `_PG_init`.
pub fn register() {
    programs::define_marker(c"biha.archive_refusa");
    // SAFETY: the functions have the signature of a show hook, and return a NUL-terminated text.
    unsafe {
        GucRegistry::define_string_guc_with_hooks(
            c"biha.archive_behind",
            c"Shows how many whole WAL files the leader has not archived.",
            c"Empty if nothing is archived, or if that is not known.",
            &BEHIND,
            GucContext::Internal,
            GucFlags::DISALLOW_IN_FILE,
            None,
            None,
            Some(show_behind),
        );
        GucRegistry::define_string_guc_with_hooks(
            c"biha.archive_refusal",
            c"Runs archive_command for an already archived file, and shows the failure.",
            c"Empty if it succeeds, or if this server has archived nothing.",
            &REFUSAL,
            GucContext::Internal,
            // SHOW ALL must not start a program.
            GucFlags::NO_SHOW_ALL | GucFlags::SUPERUSER_ONLY | GucFlags::DISALLOW_IN_FILE,
            None,
            None,
            Some(show_refusal),
        );
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn show_behind() -> *const c_char {
    let bytes = if board::exists() { archive_status::behind() } else { None };
    shown(&bytes.map_or(String::new(), |bytes| (bytes / xlog::segment_size().bytes()).to_string()))
}

#[pg_guard]
unsafe extern "C-unwind" fn show_refusal() -> *const c_char {
    let is_requested = programs::is_requested("biha.archive_refusal", "biha.check_archive_command()");
    shown(&is_requested.then(refusal).flatten().unwrap_or_default())
}

fn shown(text: &str) -> *const c_char {
    // SAFETY: the text is as long as stated. The copy lies in the current memory context, which lives longer than the
    // caller needs it.
    unsafe { pg_sys::pnstrdup(text.as_ptr().cast(), text.len()) }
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
    let command = settings::get(c"archive_command").filter(|command| !command.is_empty())?;
    let command = expand(&command, &[('p', &format!("{}/{file}", wal::DIR)), ('f', &file)]);
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &command]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = match OwnedChild::start(&mut shell) {
        Ok(child) => child,
        Err(error) => return Some(format!("archive_command could not be started: {error}")),
    };
    if !wait::until(COMMAND_TIMEOUT, || !child.is_running()) {
        return Some(format!(
            "archive_command has not ended after {} s for \"{file}\"",
            COMMAND_TIMEOUT.as_secs()
        ));
    }
    match child.0.wait() {
        Ok(status) if status.success() => None,
        Ok(status) => Some(format!("archive_command fails for \"{file}\", which it has archived: {status}")),
        Err(error) => Some(error.to_string()),
    }
}
