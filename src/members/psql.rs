//! Runs psql on another member's server. biha's processes ask each other's servers in this way: most of them have no
//! database connection, and none may wait for libpq.
//!
//! [`command`] is the only place that builds psql's command line. [`call`](super::call) waits for its answers.

use std::fmt::{self, Display, Formatter};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};

use crate::members::conninfo;
use crate::pg::processes::exec::OwnedChild;
use crate::pg::processes::postmaster;

/// Why psql has given no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PsqlError {
    /// psql could not be run on this node.
    NotRun(String),
    /// psql has not ended within this time.
    TimedOut(Duration),
    /// The caller has stopped waiting.
    Abandoned,
    /// The connection has failed.
    Failed(String),
    /// The output does not have the form of the answer.
    Malformed,
    /// The other server has raised an error.
    Statement { sqlstate: String, message: String },
}

impl PsqlError {
    pub fn has_sqlstate(&self, wanted: &str) -> bool {
        matches!(self, PsqlError::Statement { sqlstate, .. } if sqlstate == wanted)
    }

    /// Interprets the standard error of a psql that has failed.
    fn of(messages: &str) -> PsqlError {
        messages
            .lines()
            .rev()
            .find_map(statement_error)
            .unwrap_or_else(|| PsqlError::Failed(reason(messages)))
    }
}

impl Display for PsqlError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            PsqlError::NotRun(text)
            | PsqlError::Failed(text)
            | PsqlError::Statement { message: text, .. } => f.write_str(text),
            PsqlError::TimedOut(timeout) => write!(f, "no answer within {} s", timeout.as_secs()),
            PsqlError::Malformed => f.write_str("its answer is malformed"),
            PsqlError::Abandoned => f.write_str("the answer is no longer needed"),
        }
    }
}

/// A psql that runs these commands, each in a transaction of its own, until one fails. It prints only their rows.
pub fn command(conninfo: &str, commands: &[&str]) -> Command {
    let mut psql = postmaster::program("psql");
    psql.args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-d", conninfo]);
    for command in commands {
        psql.args(["-c", command]);
    }
    psql
}

/// A running psql. Its output is collected in anonymous files, which unlike pipes need no reader while psql runs.
pub struct Psql {
    child: OwnedChild,
    output: File,
    errors: File,
}

impl Psql {
    /// Starts a psql that runs these commands.
    pub(super) fn start(conninfo: &str, commands: &[String]) -> Result<Psql, PsqlError> {
        Self::spawn(command(conninfo, &Vec::from_iter(commands.iter().map(String::as_str))), None)
    }

    /// Starts a psql that reads its statements from `socket`, answers there, and exits at the first error. Any thread may call this.
    pub fn start_session(conninfo: &str, name: &str, socket: UnixStream) -> Result<Psql, PsqlError> {
        let mut psql = command(&conninfo::named(conninfo, name), &[]);
        let options = biha_core::session_options(pgrx::pg_sys::PG_MAJORVERSION_NUM);
        psql.env("PGOPTIONS", options + " -c client_min_messages=error");
        Self::spawn(psql, Some(socket.into()))
    }

    fn spawn(mut psql: Command, socket: Option<OwnedFd>) -> Result<Psql, PsqlError> {
        let file = || memfd_create(c"psql", MemfdFlags::CLOEXEC).map(File::from);
        let start = || {
            let (output, errors) = (file()?, file()?);
            psql.args(["-v", "VERBOSITY=verbose"]).stderr(errors.try_clone()?);
            match socket {
                Some(socket) => psql.stdin(socket.try_clone()?).stdout(socket),
                None => psql.stdout(output.try_clone()?),
            };
            io::Result::Ok(Psql { child: OwnedChild::start(&mut psql)?, output, errors })
        };
        start().map_err(|error| PsqlError::NotRun(format!("could not start psql: {error}")))
    }

    pub fn is_running(&mut self) -> bool {
        self.child.is_running()
    }

    /// The output of a psql that had until `timeout` to end.
    pub fn result(mut self, timeout: Duration) -> Result<Vec<u8>, PsqlError> {
        match self.child.0.try_wait().map_err(unreadable)? {
            None => Err(PsqlError::TimedOut(timeout)),
            Some(status) if status.success() => contents(&self.output).map_err(unreadable),
            Some(_) => Err(self.into_error()),
        }
    }

    /// Ends psql, and returns its last error.
    pub fn into_error(self) -> PsqlError {
        contents(&self.errors)
            .map_or_else(unreadable, |messages| PsqlError::of(&String::from_utf8_lossy(&messages)))
    }
}

fn contents(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, 0).map(|()| bytes)
}

fn unreadable(error: io::Error) -> PsqlError {
    PsqlError::NotRun(format!("could not read from psql: {error}"))
}

/// libpq's verbose format is `SEVERITY:  SQLSTATE: message` in every language (`pqBuildErrorMessage3` in fe-protocol3.c).
fn statement_error(line: &str) -> Option<PsqlError> {
    let (severity, rest) = line.split_once(":  ")?;
    let (sqlstate, message) = rest.split_once(": ")?;
    let is_code = sqlstate.len() == 5
        && sqlstate.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase());
    // The classes before 03 are notices and warnings.
    (is_code && sqlstate > "03").then(|| PsqlError::Statement {
        sqlstate: sqlstate.to_owned(),
        message: format!("{severity}:  {message}"),
    })
}

/// The last error message. libpq may have tried several addresses, and each with and without encryption.
fn reason(messages: &str) -> String {
    // A line that begins with a tab goes with the one before, and only asks a question.
    let mut said = messages.lines().filter(|line| !line.starts_with('\t')).map(str::trim);
    let last = said.rfind(|line| !line.is_empty()).unwrap_or("psql failed");
    // Each login has its own prefix.
    last.trim_start_matches("psql: error: ").trim_start_matches(r"\connect: ").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_message_says_why() {
        let at = "connection to server at \"192.0.2.1\", port 5432 failed: FATAL:  no pg_hba.conf entry";
        assert_eq!(reason(&format!("psql: error: {at}, SSL encryption\n{at}, no encryption\n\n")), {
            format!("{at}, no encryption")
        });
        assert_eq!(reason(&format!("psql: error: {at}\n")), at);
        assert_eq!(reason(&format!("\\connect: {at}\n")), at);
        let refused = "connection to server at \"db1\", port 5432 failed: Connection refused";
        assert_eq!(
            reason(&format!("psql: error: {refused}\n\tIs the server running on that host?\n")),
            refused
        );
        assert_eq!(reason(""), "psql failed");
    }

    #[test]
    fn the_sqlstate_is_found_in_any_language() {
        let error = PsqlError::of(
            "WARNUNG:  01000: a\nFEHLER:  42704: b: c\nHINT:  d\nLOCATION:  find_option, guc.c:1\n",
        );
        assert!(error.has_sqlstate("42704"));
        assert_eq!(error.to_string(), "FEHLER:  b: c");
        assert_eq!(
            PsqlError::of("WARNING:  01000: a\npsql: error: lost\n"),
            PsqlError::Failed("lost".to_owned())
        );
    }
}
