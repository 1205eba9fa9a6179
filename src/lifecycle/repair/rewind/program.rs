//! Runs pg_rewind as a child of the postmaster: once as a dry run that finds the fork, and once to change the files.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use super::pg15_control_file::{self, DryRunTarget};
use super::progress::RewindProgress;
use crate::files::{paths, pause_point};
use crate::lifecycle::data_directory::{DataDirectory, Stage};
use crate::lifecycle::repair::child_process::{ChildProcess, Tick};
use crate::lifecycle::repair::pg_rewind_output::{self, Ending};
use crate::lifecycle::repair::program_output::ProgramOutput;
use crate::members::conninfo;
use crate::pg::intercept::source_view;
use crate::pg::processes::postmaster;

/// A pg_rewind that does nothing for so long is killed.
const STALLED: Duration = Duration::from_secs(120);
/// The planner takes pg_rewind's list of files for an expensive query, and the source would compile it for a third of a second.
pub const WITHOUT_JIT: &str = "-c jit=off";

/// Finds out where this node's WAL has left the source's, and the last checkpoint before that. That takes the source's timeline history,
/// which is not known here, so pg_rewind does it, with `--dry-run`. It is killed as soon as it has written both answers.
pub fn find_fork(data: &Path, source: &str) -> io::Result<Ending> {
    let output = ProgramOutput::logged_to(paths::REWIND_LOG.as_ref())?;
    let target = DryRunTarget::new(data)?;
    let mut command = pg_rewind("rewind-find-fork", target.path(), source, &output)?;
    command.arg("--dry-run");
    let process = match ChildProcess::start(command) {
        Ok(process) => process,
        Err(error) => return Ok(Ending::not_started("start pg_rewind", &error)),
    };
    watch(process, &output, |signal, _| {
        let is_known = pg_rewind_output::common_checkpoint(&output.text()?).is_some();
        Ok(signal.map(|_| "the server was stopped").or(is_known.then_some("the fork is known")))
    })
}

/// Runs pg_rewind on the files that were moved out. An operator's stop ends it, but only while it has changed nothing.
/// An immediate shutdown ends it at any time.
pub fn run(data: &DataDirectory, source: &str, session_options: &str) -> io::Result<Ending> {
    let work = data.at(Stage::Rewinding);
    if let Err(error) = pg15_control_file::put_into(&work) {
        return Ok(Ending::not_started("prepare the control file", &error));
    }
    let started = ProgramOutput::logged_to(paths::REWIND_LOG.as_ref()).and_then(|output| {
        let mut command = pg_rewind("rewind-run", &work, &conninfo::for_transfer(source), &output)?;
        command.env("PGOPTIONS", session_options);
        // --progress has it say when it is about to make the first change. Without --no-sync it would sync file by file,
        // which takes seconds. All that it has written is synced at once afterwards.
        command.args(["--no-sync", "--progress"]);
        Ok((ChildProcess::start(command)?, output))
    });
    let (process, output) = match started {
        Ok(started) => started,
        Err(error) => return Ok(Ending::not_started("start pg_rewind", &error)),
    };
    let mut progress = RewindProgress::new(source);
    watch(process, &output, |signal, stop| {
        progress.update(&output);
        Ok(if signal == Some(libc::SIGQUIT) {
            Some("the server was stopped in immediate mode")
        } else if stop && !Ending::changes_begun(&output.text()?) {
            Some("the server was stopped")
        } else {
            None
        })
    })
}

/// Waits for pg_rewind's end. At each tick `reason_to_kill` gets the operator's stop signal that has just come, if any,
/// and whether there has been one at all. If it returns a reason, pg_rewind is killed, as it is if it does nothing for
/// too long.
fn watch(
    mut process: ChildProcess,
    output: &ProgramOutput,
    mut reason_to_kill: impl FnMut(Option<i32>, bool) -> io::Result<Option<&'static str>>,
) -> io::Result<Ending> {
    let mut stop = false;
    loop {
        output.update_log();
        let (signal, idle) = match process.tick()? {
            Tick::Ended(status) => return ending(output, status, stop, None),
            Tick::Running { stop, idle } => (stop, idle),
        };
        stop |= signal.is_some();
        let mut given_up = reason_to_kill(signal, stop)?.map(str::to_string);
        if given_up.is_none() && idle > STALLED {
            given_up = Some(format!("pg_rewind made no progress for {} s", STALLED.as_secs()));
        }
        if given_up.is_some() {
            let status = process.kill()?;
            return ending(output, status, stop, given_up);
        }
    }
}

fn ending(
    output: &ProgramOutput,
    status: ExitStatus,
    stop: bool,
    given_up: Option<String>,
) -> io::Result<Ending> {
    output.update_log();
    let killed = matches!(status.signal(), Some(libc::SIGKILL | libc::SIGTERM));
    let (log, success) = (output.text()?, status.success());
    Ok(Ending { log, success, status: status.to_string(), killed, stop, given_up })
}

/// pg_rewind of the directory `target` against the server at `source`. By the application name the source shows it only
/// the database's own files. `point` names the pause point before the program.
fn pg_rewind(point: &str, target: &Path, source: &str, output: &ProgramOutput) -> io::Result<Command> {
    let mut command =
        pause_point::before_program(point, &postmaster::executable().with_file_name("pg_rewind"));
    command.arg("--target-pgdata").arg(target);
    command.arg("--source-server").arg(conninfo::named(source, source_view::APPLICATION_NAME));
    command.arg("--no-ensure-shutdown");
    command.env("PGOPTIONS", WITHOUT_JIT);
    output.capture(in_english(&mut command))?;
    Ok(command)
}

/// biha reads the program's messages.
fn in_english(command: &mut Command) -> &mut Command {
    command.env("LC_ALL", "C").stdin(Stdio::null())
}
