//! The coordinator's session on a node: a psql that stays connected, and answers each request with one line.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use biha_core::{Mode, NodeId};

use super::{Caller, Error};
use crate::board::Status;
use crate::members::{conninfo, psql};
use crate::pg::exec::OwnedChild;

/// A request reads up to 128 MB, possibly from a slow and busy disk.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const UNDEFINED_FUNCTION: &str = "42883";

/// Carries encoded requests to a node, and their answers back. Sending is separate, so that all nodes can work at the same time.
pub trait Channel {
    fn send(&mut self, request: &str, caller: &dyn Caller) -> Result<(), Error>;
    fn receive(&mut self, caller: &dyn Caller) -> Result<String, Error>;
}

/// How to reach the nodes that have data.
#[derive(Clone, Debug)]
pub struct Addresses {
    pub leader: NodeId,
    /// The connection string of each node, or why the node cannot be reached.
    pub nodes: BTreeMap<NodeId, Result<String, String>>,
}

impl Addresses {
    /// `None` if no leader is heard.
    pub fn of(status: &Status) -> Option<Addresses> {
        let has_data = |id| status.config.members.get(id).is_some_and(|member| member.mode == Mode::Regular);
        let nodes = status.members.iter().filter(|member| has_data(&member.id)).map(|member| {
            let address =
                if member.online { conninfo::for_repair(member.id) } else { Err("it is offline".into()) };
            (member.id, address)
        });
        Some(Addresses {
            leader: status.leader.filter(|_| status.is_leader_online())?,
            nodes: nodes.collect(),
        })
    }

    pub(super) fn channel(&self, node: NodeId) -> Box<dyn Channel> {
        let address = self.nodes.get(&node).cloned().unwrap_or_else(|| Err("it is not a member".into()));
        Box::new(Connection { node, address, session: None })
    }
}

/// Connects at the first request, and again after an error.
struct Connection {
    node: NodeId,
    address: Result<String, String>,
    session: Option<Session>,
}

struct Session {
    psql: OwnedChild,
    /// The standard input and output of psql.
    socket: UnixStream,
}

impl Session {
    fn start(address: &str) -> io::Result<Session> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        socket.set_write_timeout(Some(POLL_INTERVAL))?;
        let mut psql = psql::command(&conninfo::named(address, "biha_verify"), &[]);
        let options =
            biha_core::session_options(pgrx::pg_sys::PG_MAJORVERSION_NUM) + " -c client_min_messages=error";
        psql.args(["-v", "ON_ERROR_STOP=0", "-v", "VERBOSITY=terse"]).env("PGOPTIONS", options);
        psql.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs)).stderr(Stdio::piped());
        Ok(Session { psql: OwnedChild::start(&mut psql)?, socket })
    }

    /// Ends psql, and returns its last error message.
    fn end(mut self) -> String {
        let errors = self.psql.0.stderr.take();
        drop(self);
        let mut messages = Vec::new();
        match errors.map(|mut pipe| pipe.read_to_end(&mut messages)) {
            Some(Err(error)) => error.to_string(),
            _ => psql::reason(&String::from_utf8_lossy(&messages)),
        }
    }
}

impl Connection {
    /// Repeats `step` until it returns true.
    fn transfer(
        &mut self,
        caller: &dyn Caller,
        mut step: impl FnMut(&mut UnixStream) -> io::Result<bool>,
    ) -> Result<(), Error> {
        let failed = |why| Error::NoAnswer(self.node, why);
        let mut session = match self.session.take() {
            Some(session) => session,
            None => Session::start(&self.address.clone().map_err(failed)?)
                .map_err(|error| failed(format!("could not start psql: {error}")))?,
        };
        let began = Instant::now();
        while began.elapsed() < ANSWER_TIMEOUT {
            caller.check_canceled()?;
            match step(&mut session.socket) {
                Ok(true) => {
                    self.session = Some(session);
                    return Ok(());
                }
                Err(error) if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    return Err(failed(session.end()));
                }
                _ => {}
            }
        }
        let why = psql::PsqlError::TimedOut(ANSWER_TIMEOUT).to_string();
        // Another attempt would take as long.
        self.address = Err(why.clone());
        Err(failed(why))
    }
}

impl Channel for Connection {
    fn send(&mut self, request: &str, caller: &dyn Caller) -> Result<(), Error> {
        // After an error only the second line prints anything.
        let script = format!("SELECT biha.verify_step('{request}');\n\\echo :SQLSTATE .\n");
        let mut rest = script.as_bytes();
        self.transfer(caller, |socket| {
            rest = &rest[socket.write(rest)?..];
            Ok(rest.is_empty())
        })
    }

    fn receive(&mut self, caller: &dyn Caller) -> Result<String, Error> {
        let (mut output, mut buffer) = (Vec::new(), vec![0; 1 << 16]);
        self.transfer(caller, |socket| match socket.read(&mut buffer)? {
            0 => Err(ErrorKind::UnexpectedEof.into()),
            length => {
                output.extend_from_slice(&buffer[..length]);
                Ok(output.ends_with(b" .\n"))
            }
        })?;
        let output = String::from_utf8_lossy(&output);
        if let Some(answer) = output.strip_suffix("\n00000 .\n") {
            return Ok(answer.to_owned());
        }
        let why = self.session.take().map(Session::end).unwrap_or_default();
        Err(if output.starts_with(UNDEFINED_FUNCTION) {
            Error::Unsupported(self.node)
        } else {
            Error::NoAnswer(self.node, why)
        })
    }
}
