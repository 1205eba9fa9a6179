//! Puts a lower max_connections, or a lower value of the other [`minimum_settings`], in force.
//!
//! When a server's recovery ends, it writes to its WAL which values standbys need from then on. A member always
//! recovers as a standby, and that must run with the old values. So they would never go down. Only
//! PostgreSQL's single-user mode does not start as a standby. So biha runs the last leader's data directory once in
//! single-user mode before the server starts, if it was stopped cleanly while no other member could lead. The other
//! members learn the lower values from its WAL.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::process::{Command, Stdio};

use pgrx::PgLogLevel;

use super::{BACKUP_LABEL, RECOVERY_SIGNAL, STANDBY_SIGNAL, minimum_settings};
use crate::lifecycle::messages::report;
use crate::lifecycle::restart::reexec::Image;
use crate::pg::control::{self, State};
use crate::pg::{exec, postmaster, settings};

/// Environment variable that tells the next image of this process that this was tried.
const TRIED: &str = "BIHA_LOWERED_SETTINGS";
/// Directory of prepared transactions. They need the settings with which they were prepared.
const PREPARED: &str = "pg_twophase";

/// Puts lowered settings in force if that is possible now. Then the server starts once more in the same process. To be
/// called in `_PG_init`, before anything of the server exists.
pub fn apply_if_possible(image: &Image) {
    let tried = env::var_os(TRIED).is_some();
    exec::set_variable(TRIED, None);
    if tried || image.only_shows_a_setting() || !is_possible() {
        return;
    }
    let lowered = minimum_settings::lowered();
    // Single-user mode would record the level "minimal" in the control file, with which no standby starts.
    if lowered.is_empty() || settings::get(c"wal_level").as_deref() == Some("minimal") {
        return;
    }
    report(PgLogLevel::LOG, format!("applying lowered settings: {}", lowered.join(", ")), None);
    if let Err(error) = run_single_user_mode() {
        report(PgLogLevel::WARNING, format!("could not apply lowered settings: {error}"), None);
    }
    // This process cannot continue: it has read the old control file, and the single-user server has removed its lock
    // file.
    exec::set_variable(TRIED, Some(OsStr::new("1")));
    let error = image.execute();
    report(PgLogLevel::FATAL, format!("could not start again: {error}"), Some("Start the server again."));
}

/// Was this server the last leader, and stopped cleanly when no other member could lead?
fn is_possible() -> bool {
    let absent = |name: &str| !Path::new(name).exists();
    control::read().is_some_and(|file| file.state == State::ShutDown)
        && [STANDBY_SIGNAL, RECOVERY_SIGNAL, BACKUP_LABEL].into_iter().all(absent)
        && fs::read_dir(PREPARED).is_ok_and(|mut entries| entries.next().is_none())
}

/// Starts the server in single-user mode, with the settings of this one. It ends at once, as it gets no input.
fn run_single_user_mode() -> io::Result<()> {
    let line = fs::read("/proc/self/cmdline")?;
    let line = line.strip_suffix(b"\0").unwrap_or(&line);
    let arguments =
        line.split(|byte| *byte == 0).skip(1).map(|argument| OsString::from_vec(argument.to_vec()));
    let mut command = Command::new(postmaster::executable());
    command.arg("--single").args(arguments);
    // The last -D and the last config_file count. They replace relative ones, which would be looked for in the data
    // directory.
    let mut file = OsString::from("config_file=");
    file.push(postmaster::config_file());
    command.arg("-D").arg(postmaster::data_directory()).arg("-c").arg(file);
    command.arg("template1").stdin(File::open("/dev/null")?).stdout(Stdio::null());
    let status = exec::spawn(&mut command, exec::Attachment::SameGroup)?.wait()?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("single-user mode ended with {status}")))
    }
}
