//! Sends a [`Request`] to another member's server, and waits for the answer.

use std::time::{Duration, Instant};

use biha_core::{ClusterConfig, Mode, NodeId};

use super::conninfo;
use super::psql::{Psql, PsqlError};
use super::request::{Request, Statements};
use crate::pg::processes::wait;
use crate::settings::guc;

const THREAD_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Who waits for an answer. An exiting postmaster runs the same requests through `lifecycle/repair/source/server.rs`, because it must
/// also obey the operator's signals and keep a log.
pub enum Waiter<'a> {
    /// A process that waits on its latch, and stops waiting when this function returns true.
    Worker(&'a mut dyn FnMut() -> bool),
    /// A session. A cancel or a shutdown raises an ERROR.
    Session,
    /// Any thread.
    Thread,
}

impl Waiter<'_> {
    /// Returns when the condition holds or the timeout has passed. An error means that the answer is no longer wanted.
    fn wait(self, timeout: Duration, mut is_done: impl FnMut() -> bool) -> Result<(), PsqlError> {
        match self {
            Waiter::Worker(gives_up) => {
                if wait::until(timeout, || is_done() || gives_up()) && !is_done() {
                    return Err(PsqlError::Abandoned);
                }
            }
            Waiter::Session => {
                wait::until(timeout, || {
                    pgrx::check_for_interrupts();
                    is_done()
                });
            }
            Waiter::Thread => {
                let began = Instant::now();
                while !is_done() && began.elapsed() < timeout {
                    std::thread::sleep(THREAD_POLL_INTERVAL);
                }
            }
        }
        Ok(())
    }
}

/// Another member's server, as biha_replication_user reaches it in the database biha_db.
pub struct Member {
    conninfo: String,
}

impl Member {
    /// `name` is the connection's `application_name`. Only the main thread may call this.
    pub fn with_id(id: NodeId, name: &str) -> Result<Member, PsqlError> {
        Ok(Member::at(&address(id)?, name))
    }

    /// As [`Member::with_id`], but with the connection that a cluster makes if it requires encryption.
    pub fn encrypted(id: NodeId, name: &str) -> Result<Member, PsqlError> {
        Ok(Member::at(&conninfo::encrypted(&address(id)?), name))
    }

    pub fn at(conninfo: &str, name: &str) -> Member {
        Member { conninfo: conninfo::named(conninfo, name) }
    }

    /// Sends a request, for a caller that polls for the end.
    pub fn start(&self, request: &impl Request) -> Result<Psql, PsqlError> {
        Psql::start(&self.conninfo, &request.commands())
    }

    pub fn call<R: Request>(
        &self,
        request: &R,
        timeout: Duration,
        waiter: Waiter<'_>,
    ) -> Result<R::Answer, PsqlError> {
        let mut psql = self.start(request)?;
        waiter.wait(timeout, || !psql.is_running())?;
        request.answer(&psql.result(timeout)?).ok_or(PsqlError::Malformed)
    }
}

fn address(id: NodeId) -> Result<String, PsqlError> {
    conninfo::for_repair(id).map_err(|error| PsqlError::NotRun(error.into()))
}

/// Starts statements on a member.
pub fn start(id: NodeId, name: &str, statements: &[&str]) -> Result<Psql, PsqlError> {
    Member::with_id(id, name)?.start(&Statements(statements))
}

/// Runs statements on every other member that has the cluster's WAL, as [`run_on`] does.
pub fn run_on_all(
    config: &ClusterConfig,
    timeout: Duration,
    start: impl Fn(NodeId, Mode) -> Result<Psql, PsqlError>,
) -> Vec<(NodeId, Result<String, PsqlError>)> {
    let mode = |id: &NodeId| config.members.get(id).map_or(Mode::Referee, |member| member.mode);
    let others = config.members.keys().filter(|id| **id != guc::node_id() && mode(id) != Mode::Referee);
    run_on(others.copied(), timeout, |id| start(id, mode(&id)))
}

/// Runs [`Statements`] on these members at the same time, and waits as a [`Waiter::Session`].
pub fn run_on(
    members: impl IntoIterator<Item = NodeId>,
    timeout: Duration,
    start: impl Fn(NodeId) -> Result<Psql, PsqlError>,
) -> Vec<(NodeId, Result<String, PsqlError>)> {
    let mut attempts: Vec<_> = members.into_iter().map(|id| (id, start(id))).collect();
    let have_ended = || !attempts.iter_mut().any(|(_, attempt)| attempt.as_mut().is_ok_and(Psql::is_running));
    let waited = Waiter::Session.wait(timeout, have_ended);
    let text = |psql: Psql| {
        waited.clone()?;
        Statements(&[]).answer(&psql.result(timeout)?).ok_or(PsqlError::Malformed)
    };
    attempts.into_iter().map(|(id, attempt)| (id, attempt.and_then(text))).collect()
}
