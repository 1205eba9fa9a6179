//! Runs psql on another member's server. biha's processes ask each other's servers in this way: most of them have no
//! database connection, and none may wait for libpq.
//!
//! [`command`] is the only place that builds psql's command line. There are two ways to wait for it: workers and sessions use [`Psql`],
//! which waits on their latch; an exiting postmaster has no latch, and uses `lifecycle/repair/source_server.rs`.

use std::fmt::{self, Display, Formatter};
use std::io::{ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use biha_core::{ClusterConfig, Mode, NodeId};

use crate::members::conninfo;
use crate::pg::exec::OwnedChild;
use crate::pg::{postmaster, wait};
use crate::settings::guc;

/// Why psql has given no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PsqlError {
    /// psql could not be run on this node.
    NotRun(String),
    /// psql has not ended within this time.
    TimedOut(Duration),
    /// The caller has stopped waiting.
    Abandoned,
    /// The connection or a statement has failed, with this message of libpq or of the other server.
    Failed(String),
}

impl Display for PsqlError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            PsqlError::NotRun(text) | PsqlError::Failed(text) => f.write_str(text),
            PsqlError::TimedOut(timeout) => write!(f, "no answer within {} s", timeout.as_secs()),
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

/// A running psql.
pub struct Psql(OwnedChild);

impl Psql {
    /// Has psql carry out these commands, each in a transaction of its own, as user biha_replication_user in database
    /// biha_db. `name` is the connection's `application_name`. The output is discarded.
    pub fn start(member: NodeId, name: &str, commands: &[&str]) -> Result<Psql, PsqlError> {
        Self::start_with_output(member, name, commands, Stdio::null())
    }

    /// As [`Psql::start`], but [`Psql::answer`] returns the output. Until then it must fit into a pipe: 64 kB.
    pub fn ask(member: NodeId, name: &str, commands: &[&str]) -> Result<Psql, PsqlError> {
        Self::start_with_output(member, name, commands, Stdio::piped())
    }

    fn start_with_output(
        member: NodeId,
        name: &str,
        commands: &[&str],
        output: Stdio,
    ) -> Result<Psql, PsqlError> {
        let conninfo = conninfo::for_repair(member).map_err(PsqlError::NotRun)?;
        Self::spawn(&conninfo, name, commands, output)
    }

    /// As [`Psql::start`], but with the connection that a cluster makes if it requires encryption.
    pub fn start_encrypted(member: NodeId, name: &str, commands: &[&str]) -> Result<Psql, PsqlError> {
        let conninfo = conninfo::for_repair(member).map_err(PsqlError::NotRun)?;
        Self::spawn(&conninfo::encrypted(&conninfo), name, commands, Stdio::null())
    }

    fn spawn(conninfo: &str, name: &str, commands: &[&str], output: Stdio) -> Result<Psql, PsqlError> {
        let mut psql = command(&conninfo::named(conninfo, name), commands);
        psql.stdout(output).stderr(Stdio::piped());
        OwnedChild::start(&mut psql)
            .map(Psql)
            .map_err(|error| PsqlError::NotRun(format!("could not start psql: {error}")))
    }

    /// Does it still run?
    pub fn is_running(&mut self) -> bool {
        self.0.is_running()
    }

    /// Waits for the end of psql until `timeout` has passed, or until the answer is not needed any more. Fails with
    /// psql's error message.
    pub fn wait(mut self, timeout: Duration, is_superseded: impl Fn() -> bool) -> Result<(), PsqlError> {
        wait::until(timeout, || !self.is_running() || is_superseded());
        if self.is_running() && is_superseded() {
            return Err(PsqlError::Abandoned);
        }
        self.result(timeout)
    }

    /// The result of a psql that had until `timeout` to end.
    pub fn result(self, timeout: Duration) -> Result<(), PsqlError> {
        self.answer(timeout).map(drop)
    }

    /// The output of a psql that had until `timeout` to end.
    pub fn answer(mut self, timeout: Duration) -> Result<String, PsqlError> {
        if self.is_running() {
            return Err(PsqlError::TimedOut(timeout));
        }
        let could_not = |error| PsqlError::NotRun(format!("could not wait for psql: {error}"));
        let status = self.0.0.wait().map_err(could_not)?;
        if status.success() {
            let mut output = String::new();
            if let Some(mut answer) = self.0.0.stdout.take() {
                answer.read_to_string(&mut output).map_err(could_not)?;
            }
            return Ok(output);
        }
        let mut messages = Vec::new();
        if let Some(mut errors) = self.0.0.stderr.take() {
            errors.read_to_end(&mut messages).map_err(could_not)?;
        }
        Err(PsqlError::Failed(reason(&String::from_utf8_lossy(&messages))))
    }
}

/// Runs the commands as [`Psql::start`] does, and waits for an output of any length until `gives_up` returns true.
pub fn long_answer(
    member: NodeId,
    name: &str,
    commands: &[&str],
    mut gives_up: impl FnMut() -> bool,
) -> Result<String, PsqlError> {
    let could_not = |error| PsqlError::NotRun(format!("could not read from psql: {error}"));
    let (mut reader, writer) = UnixStream::pair().map_err(could_not)?;
    reader.set_nonblocking(true).map_err(could_not)?;
    let mut psql = Psql::start_with_output(member, name, commands, OwnedFd::from(writer).into())?;
    let mut output = Vec::new();
    loop {
        let has_ended = !psql.is_running();
        match reader.read_to_end(&mut output) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(could_not(error)),
            _ if has_ended => break,
            _ if gives_up() => return Err(PsqlError::Abandoned),
            _ => wait::latch(Duration::from_millis(1)),
        }
    }
    psql.result(Duration::ZERO).map(|()| String::from_utf8_lossy(&output).into_owned())
}

/// Runs psql on every other member that has the cluster's WAL, as [`run_on`] does.
pub fn run_on_all(
    config: &ClusterConfig,
    timeout: Duration,
    start: impl Fn(NodeId, Mode) -> Result<Psql, PsqlError>,
) -> Vec<(NodeId, Option<PsqlError>)> {
    let mode = |id: &NodeId| config.members.get(id).map_or(Mode::Referee, |member| member.mode);
    let others = config.members.keys().filter(|id| **id != guc::node_id() && mode(id) != Mode::Referee);
    run_on(&others.copied().collect::<Vec<_>>(), timeout, |id| start(id, mode(&id)))
}

/// Runs psql on these members, on all at the same time and for as long as `timeout` says. Returns for each why that failed, or
/// `None` if it did not.
pub fn run_on(
    members: &[NodeId],
    timeout: Duration,
    start: impl Fn(NodeId) -> Result<Psql, PsqlError>,
) -> Vec<(NodeId, Option<PsqlError>)> {
    let mut attempts: Vec<_> = members.iter().map(|id| (*id, start(*id))).collect();
    wait::until(timeout, || {
        !attempts.iter_mut().any(|(_, attempt)| attempt.as_mut().is_ok_and(Psql::is_running))
    });
    attempts
        .into_iter()
        .map(|(id, attempt)| (id, attempt.and_then(|psql| psql.result(timeout)).err()))
        .collect()
}

/// The last error message. libpq may have tried several addresses, and each with and without encryption.
pub fn reason(messages: &str) -> String {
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
}
