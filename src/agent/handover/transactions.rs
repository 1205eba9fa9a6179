//! The drain of a switchover: lets the transactions that are open on the leader finish.
//!
//! First the agent waits for a moment without old transactions, while clients continue to write. Then new transactions are held
//! ([`crate::session::gate::hold`]) until the open ones have ended. Each transaction gets the drain's timeout, counted from the start of
//! the drain or from its own start, whichever is later. So a transaction that never ends is not waited for during the hold.
//!
//! No session is terminated here. The shutdown does that, after the gate has let the last commits finish, so a switchover that is
//! canceled has aborted nothing.

use std::time::Duration;

use biha_core::protocol_texts::DETAIL_SEPARATOR;
use biha_core::{Diagnostic, Drain, Millis, NodeId, OnDrainTimeout, OrderId, failure};
use pgrx::log;

use super::expect_wanted;
use crate::board;
use crate::board::clients::{self, Session};
use crate::pg::clock;
use crate::pg::processes::wait;
use crate::pg::processes::waits::{self, Wait};
use crate::pg::sessions::activity;

/// So many bytes of a canceled switchover's DETAIL fit into the answer to a command, beside the message.
const MAX_DETAIL_LENGTH: usize = 800;

/// A transaction is old after this many ms, because the hold would probably last as long again.
const OLD_AGE: Millis = 100;
/// The age grows to this fraction of the time waited, because some workloads always have an older transaction.
const OLD_AGE_DIVISOR: Millis = 10;
/// Poll intervals while clients can write, and while they are held.
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How often to check the target and the waits for locks, in ms. Both checks take locks.
const CHECK_INTERVAL: Millis = 10;
/// The hold outlasts its last renewal by at least this many ms, because an overloaded agent may not run for a while.
const MIN_HOLD_TIME: Millis = 4000;

/// The drain of one switchover.
pub struct Transactions {
    order: OrderId,
    target: NodeId,
    timeout: Millis,
    on_timeout: OnDrainTimeout,
    began: Millis,
}

impl Transactions {
    /// Begins the drain; `None` if the operator wants none.
    pub fn drain(order: OrderId, target: NodeId, drain: Drain) -> Option<Transactions> {
        let (timeout, on_timeout) = (Millis::from(drain.timeout), drain.on_timeout);
        (timeout > 0).then(|| Transactions { order, target, timeout, on_timeout, began: clock::boottime() })
    }

    /// Waits for a moment without old transactions, for the timeout at most. Returns how long that took, in ms.
    pub fn await_old(&self) -> Result<Millis, Diagnostic> {
        loop {
            expect_wanted(self.order)?;
            let now = clock::boottime();
            let waited = now - self.began;
            let old_age = OLD_AGE.max(waited / OLD_AGE_DIVISOR).min(self.timeout);
            let is_old = |session: Session| session.open_since().is_some_and(|since| since + old_age <= now);
            if !clients::sessions().any(is_old) {
                return Ok(waited);
            }
            if waited >= self.timeout {
                let is_overdue = |session: &Session| self.deadline(session).is_some_and(|end| end <= now);
                self.cancel_if_chosen(&clients::sessions().filter(is_overdue).collect::<Vec<_>>())?;
                return Ok(waited);
            }
            self.expect_target()?;
            wait::latch(WAIT_POLL_INTERVAL);
        }
    }

    /// Holds new transactions, and waits until the open ones have ended or had their time. The hold continues after the return.
    pub fn hold_new(&self) -> Result<(), Diagnostic> {
        let held_since = clock::boottime();
        let (mut busy, mut checked_at) = (Vec::new(), held_since);
        loop {
            expect_wanted(self.order)?;
            // A session that was idle once during the hold cannot begin a transaction, so it is not checked again.
            if !board::hold().renew(self.order, hold_time()) {
                busy = clients::sessions().collect();
            }
            busy.retain(Session::is_busy);
            let now = clock::boottime();
            let is_overdue = |session: &Session| {
                now >= held_since + self.timeout || self.deadline(session).is_some_and(|end| end <= now)
            };
            let overdue: Vec<Session> = busy.iter().copied().filter(is_overdue).collect();
            self.cancel_if_chosen(&overdue)?;
            if overdue.len() == busy.len() {
                for session in clients::describe(&overdue) {
                    log!("the switchover no longer waits for {session}, and will terminate that session");
                }
                return Ok(());
            }
            if now >= checked_at + CHECK_INTERVAL {
                checked_at = now;
                self.expect_target()?;
                busy.extend(let_blockers_through(&busy));
            }
            wait::latch(HOLD_POLL_INTERVAL);
        }
    }

    /// When the session's open transaction has had its time.
    fn deadline(&self, session: &Session) -> Option<Millis> {
        Some(session.open_since()?.max(self.began) + self.timeout)
    }

    /// Fails if there are such sessions, and the operator prefers them to the switchover.
    fn cancel_if_chosen(&self, overdue: &[Session]) -> Result<(), Diagnostic> {
        if overdue.is_empty() || self.on_timeout == OnDrainTimeout::Terminate {
            return Ok(());
        }
        let names: Vec<String> = clients::describe(overdue).iter().map(ToString::to_string).collect();
        for name in &names {
            log!("the switchover is canceled because of {name}");
        }
        let seconds = self.timeout as f64 / 1000.0;
        let detail = list(&names);
        Err(failure!("open transactions did not finish within {seconds} s{DETAIL_SEPARATOR}{detail}"))
    }

    /// The core checks the target only after the drain, and clients would be held in vain until then.
    fn expect_target(&self) -> Result<(), Diagnostic> {
        let members = board::status().map(|status| status.members).unwrap_or_default();
        match members.iter().any(|member| member.id == self.target && !member.online) {
            true => Err("the target does not answer".into()),
            false => Ok(()),
        }
    }
}

/// For how long a renewal holds transactions, in ms. After the last one the core needs up to 1.5 election timeouts to stop the server or to
/// cancel the switchover.
fn hold_time() -> Millis {
    let election_timeout = board::gate().election_timeout.load(std::sync::atomic::Ordering::SeqCst);
    MIN_HOLD_TIME.max(2 * Millis::from(election_timeout))
}

/// Lets the held sessions proceed for whose locks a busy one waits, and returns them. A held session may have advisory locks, and has
/// locked the tables of its statement while parsing it.
fn let_blockers_through(busy: &[Session]) -> Vec<Session> {
    let waiting = waits::of_all_processes().into_iter().filter(|process| process.wait == Wait::Lock);
    let waiting = waiting.filter(|process| busy.iter().any(|session| session.pid == process.pid));
    let blockers: Vec<i32> = waiting.flat_map(|process| activity::blocking_pids(process.pid)).collect();
    clients::sessions().filter(|session| blockers.contains(&session.pid) && session.let_through()).collect()
}

/// Names as many sessions as fit into a DETAIL.
fn list(names: &[String]) -> String {
    let mut length = 0;
    let fits = |name: &&String| {
        length += name.len() + 2;
        length <= MAX_DETAIL_LENGTH
    };
    let mut listed: Vec<String> = names.iter().take_while(fits).cloned().collect();
    if listed.len() < names.len() {
        listed.push(format!("{} more in the leader's log", names.len() - listed.len()));
    }
    format!("Still open: {}.", listed.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_of_sessions_is_cut_and_says_so() {
        assert_eq!(list(&["a".to_owned(), "b".to_owned()]), "Still open: a, b.");
        let text = list(&vec!["x".repeat(98); 1000]);
        assert!(text.ends_with("x, 992 more in the leader's log.") && text.len() < 900, "{text}");
    }
}
