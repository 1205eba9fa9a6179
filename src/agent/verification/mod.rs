//! The agent's verifications. Each runs in a thread, which needs no worker slot and delays no order.

mod periodic;
mod repair;

use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::sync::{Arc, Weak};

use biha_core::{DoubtChange, Findings, NodeState, Term};
use biha_health::incidents::Change;

pub use self::periodic::Periodic;
pub use self::repair::{RepairVerifier, check_crashed_wal};
use crate::board::{self, Status};
use crate::pg::worker;
use crate::verify::{Caller, Error};

/// A running verification, which is canceled when this value is dropped.
struct Job<T> {
    term: Term,
    result: Receiver<Result<(T, Findings), Error>>,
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
        let ((sender, result), owner) = (mpsc::channel(), Arc::new(()));
        let caller = Owner(Arc::downgrade(&owner));
        // The result of a canceled job has no receiver.
        if let Err(error) =
            worker::spawn_without_signals("biha verify", Box::new(move || drop(sender.send(work(&caller)))))
        {
            pgrx::warning!("could not start the thread of a verification: {error}");
        }
        Job { term: status.term, result, _owner: owner }
    }

    /// `None` while the job runs. The findings of a finished job are submitted to the record of doubts.
    fn poll(&self, status: &Status) -> Option<Result<T, Error>> {
        match self.result.try_recv() {
            _ if status.term != self.term => Some(Err(Error::LeaderChanged)),
            Ok(result) => Some(result.map(|(result, findings)| {
                let matters = !findings.suspects.is_empty() || !findings.equal.is_empty();
                if matters && !board::incidents::submit(Change::Doubts(DoubtChange::Compared(findings))) {
                    pgrx::warning!(
                        "could not record the result of a verification: biha's controller does not respond"
                    );
                }
                result
            })),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => Some(Err(Error::Canceled)),
        }
    }
}

fn own_state(status: &Status) -> Option<NodeState> {
    status.members.iter().find(|member| member.id == status.node).map(|own| own.state)
}
