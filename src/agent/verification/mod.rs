//! The agent's verifications. Each runs in a thread, which needs no worker slot and delays no order.

mod periodic;
mod repair;

use std::sync::{Arc, Weak};

use biha_core::{DoubtChange, Findings, NodeState, Term};
use biha_health::incidents::Change;

pub use self::periodic::Periodic;
pub use self::repair::{RepairVerifier, check_crashed_wal};
use crate::board::{self, Status};
use crate::pg::processes::worker::ThreadJob;
use crate::verify::{Caller, Error};

/// A running verification, which is canceled when this value is dropped.
struct Job<T> {
    term: Term,
    /// `None` if the thread could not be started.
    thread: Option<ThreadJob<Result<(T, Findings), Error>>>,
    _owner: Arc<()>,
}

/// The thread's view of its [`Job`].
struct Owner(Weak<()>);

impl Caller for Owner {
    fn check_canceled(&self) -> Result<(), Error> {
        self.0.upgrade().map(drop).ok_or(Error::Canceled)
    }
}

impl<T: Send + 'static> Job<T> {
    fn start(
        status: &Status,
        work: impl FnOnce(&dyn Caller) -> Result<(T, Findings), Error> + Send + 'static,
    ) -> Self {
        let owner = Arc::new(());
        let caller = Owner(Arc::downgrade(&owner));
        let thread = ThreadJob::start("biha verify", move || work(&caller));
        if let Err(error) = &thread {
            pgrx::warning!("could not start the thread of a verification: {error}");
        }
        Job { term: status.term, thread: thread.ok(), _owner: owner }
    }

    /// `None` while the job runs. The findings of a finished job are submitted to the record of doubts.
    fn poll(&mut self, status: &Status) -> Option<Result<T, Error>> {
        if status.term != self.term {
            return Some(Err(Error::LeaderChanged));
        }
        if self.thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return None;
        }
        let result = self.thread.as_mut().and_then(ThreadJob::take_result).unwrap_or(Err(Error::Canceled));
        Some(result.map(|(result, findings)| {
            submit(findings);
            result
        }))
    }
}

fn submit(findings: Findings) {
    let matters = !findings.suspects.is_empty() || !findings.equal.is_empty();
    if matters && !board::incidents::submit(Change::Doubts(DoubtChange::Compared(findings))) {
        pgrx::warning!("could not record the result of a verification: biha's controller does not respond");
    }
}

fn own_state(status: &Status) -> Option<NodeState> {
    status.members.iter().find(|member| member.id == status.node).map(|own| own.state)
}
