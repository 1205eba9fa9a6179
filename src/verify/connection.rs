//! The coordinator's session on a node: a psql that stays connected, and answers each request with one line.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, Mode, NodeId, Stamp, Standing};

use super::{Caller, Error};
use crate::board::Status;
use crate::members::conninfo;
use crate::members::psql::{Psql, PsqlError};

/// A request reads up to 128 MB, possibly from a slow and busy disk.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// What follows each answer.
const END: &[u8] = b"\n.\n";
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
    /// See [`biha_core::Findings::began`].
    pub began: Stamp,
    /// The nodes whose data is known to be wrong.
    pub wrong: Vec<NodeId>,
    /// The connection string of each node, or why the node cannot be reached.
    pub nodes: BTreeMap<NodeId, Result<String, Diagnostic>>,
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
            began: status.doubts_stamp,
            wrong: status
                .standings
                .keys()
                .copied()
                .filter(|id| status.standing(*id) == Standing::Differs)
                .collect(),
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
    address: Result<String, Diagnostic>,
    session: Option<Session>,
}

struct Session {
    psql: Psql,
    /// The standard input and output of psql.
    socket: UnixStream,
}

impl Session {
    fn start(address: &str) -> io::Result<Session> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        socket.set_write_timeout(Some(POLL_INTERVAL))?;
        let psql = Psql::start_session(address, "biha_verify", theirs)
            .map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Session { psql, socket })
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
            None => Session::start(&self.address.clone().map_err(|error| failed(error.into()))?)
                .map_err(|error| failed(error.to_string()))?,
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
                    return Err(match session.psql.into_error() {
                        error if error.has_sqlstate(UNDEFINED_FUNCTION) => Error::Unsupported(self.node),
                        error => failed(error.to_string()),
                    });
                }
                _ => {}
            }
        }
        let why = PsqlError::TimedOut(ANSWER_TIMEOUT).to_string();
        // Another attempt would take as long.
        self.address = Err(why.clone().into());
        Err(failed(why))
    }
}

impl Channel for Connection {
    fn send(&mut self, request: &str, caller: &dyn Caller) -> Result<(), Error> {
        let script = format!("SELECT biha.verify_step('{request}');\n\\echo .\n");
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
                Ok(output.ends_with(END))
            }
        })?;
        Ok(String::from_utf8_lossy(&output[..output.len() - END.len()]).into_owned())
    }
}
