//! Named places at which a test can stop a process, so that it need not hit a short window by chance.
//!
//! A test arms a point by creating the file `pg_biha/pause.NAME`. The first process that reaches the point removes that
//! file, writes its ID to `pg_biha/paused.NAME`, and stops itself with SIGSTOP. Files are used because a postmaster has no
//! shared memory during a repair.
//!
//! Only builds with debug assertions have the points. In other builds the compiler removes them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{self, Command};

use crate::files::paths;
use crate::pg::processes::signal;

/// Shell script that stops before it executes its arguments. `$0` is the file for the process ID.
const STOP_BEFORE_EXEC: &str = r#"echo $$ >"$0" && kill -s STOP $$; exec "$@""#;

/// Stops this process if the point is armed.
pub fn reach(name: &str) {
    if disarm(name).is_some_and(|file| fs::write(file, process::id().to_string()).is_ok()) {
        signal::raise(libc::SIGSTOP);
    }
}

/// Returns a command that runs `program`. If the point is armed, the child process stops before it executes the program,
/// while this process continues.
pub fn before_program(name: &str, program: &Path) -> Command {
    let Some(file) = disarm(name) else { return Command::new(program) };
    let mut command = Command::new("/bin/sh");
    command.args(["-c", STOP_BEFORE_EXEC]).arg(file).arg(program);
    command
}

/// Disarms the point. If it was armed, returns the file for the ID of the stopped process.
fn disarm(name: &str) -> Option<PathBuf> {
    if !cfg!(debug_assertions) {
        return None;
    }
    let directory = Path::new(paths::DIR);
    fs::remove_file(directory.join(format!("pause.{name}"))).ok()?;
    Some(directory.join(format!("paused.{name}")))
}
