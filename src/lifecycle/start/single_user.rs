//! Work that needs a server out of recovery, although every start of a member is a standby's. PostgreSQL's single-user mode does that work
//! before the server starts.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, Write};
use std::os::unix::ffi::OsStringExt;
use std::process::{Command, Stdio};

use pgrx::PgLogLevel;

use crate::lifecycle::messages::report;
use crate::lifecycle::restart::reexec::Image;
use crate::pg::processes::{exec, postmaster};

/// Environment variable that tells the next image of this process that single-user mode has run.
const HAS_RUN: &str = "BIHA_SINGLE_USER_MODE";

/// Whether this start may use single-user mode. It is used once, so that a failure cannot cause a loop.
pub fn is_available(image: &Image) -> bool {
    let has_run = env::var_os(HAS_RUN).is_some();
    exec::set_variable(HAS_RUN, None);
    !has_run && !image.only_shows_a_setting()
}

/// Runs the statements, one on each line, with the settings of this server and these further ones.
pub fn run(database: &str, statements: &str, settings: &[&str]) -> io::Result<()> {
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
    for setting in settings {
        command.args(["-c", setting]);
    }
    let (input, mut writer) = io::pipe()?;
    writer.write_all(statements.as_bytes())?;
    drop(writer);
    command.arg(database).stdin(input).stdout(Stdio::null());
    let status = exec::spawn(&mut command, exec::Attachment::SameGroup)?.wait()?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("single-user mode ended with {status}")))
    }
}

/// Starts the server again in this process, which cannot continue after [`run`]: it has read the old control file, and the single-user
/// server has removed its lock file.
pub fn start_again(image: &Image) {
    exec::set_variable(HAS_RUN, Some(OsStr::new("1")));
    let error = image.execute();
    report(PgLogLevel::FATAL, format!("could not start again: {error}"), Some("Start the server again."));
}
