//! Runs one statement in a disposable data directory, with PostgreSQL in single-user mode. That mode needs no socket and starts no worker.

use std::io::{Seek, Write};
use std::path::Path;

use anyhow::Result;

use crate::host::tools::{Show, Tools, run};

/// Returns the output. An error of the statement is a [`Failed`](crate::host::tools::Failed). Each setting has the form `name=value`. The
/// statement must be a single line, because a line break ends it.
pub fn execute(
    tools: &Tools,
    pgdata: &Path,
    database: &str,
    settings: &[String],
    statement: &str,
) -> Result<String> {
    let mut script = tempfile::tempfile()?;
    writeln!(script, "{statement}")?;
    script.rewind()?;
    let mut postgres = tools.command("postgres");
    postgres.args(["--single", "-F", "-c", "exit_on_error=on", "-D"]).arg(pgdata);
    for setting in settings {
        postgres.args(["-c", setting]);
    }
    run(postgres.arg(database).stdin(script), Show::Failure)
}
