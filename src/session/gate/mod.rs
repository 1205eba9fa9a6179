//! The commit gate, which every session passes: a write is confirmed to a client only if this node provably leads.
//!
//! The proof is the leader's *lease*. The controller stores its expiry time in shared memory whenever a quorum has answered a
//! heartbeat, and no other node can be elected before that time, provided that any two quorums overlap. Each session compares that time
//! with the clock, so a frozen or killed controller cannot leave the gate open. [`GateState`] has the three results of the
//! comparison.
//!
//! A transaction that has written is checked twice.
//! 1. Before its commit record is written ([`before_commit`]). If the gate is shut, or an expired lease is not renewed within an
//!    election timeout, the transaction is rolled back with an ERROR. Otherwise the transaction has *passed* the gate, and remembers
//!    the *incarnation*, which identifies the controller process that holds the lease.
//! 2. Before the client gets its answer ([`confirm`]). The same incarnation must still hold the lease, and the commit must be within
//!    `max_loss`. It must also be on the required standbys and sites, unless the session may lower `synchronous_commit` and has done
//!    so. The commit is already durable and cannot be rolled back. If this check fails, the session therefore ends without an answer,
//!    and the client must treat the outcome as unknown.
//!
//! The second check is the very last thing that a transaction does. Between the event COMMIT and the answer to the client PostgreSQL
//! still deletes files (of dropped tables, temporary tables and notifications), and the lease may end meanwhile.
//!
//! Each check has two implementations with the same rules. The *fast path* handles a commit that has nothing to wait for, and leaves
//! any other commit to the slow path. The *slow path* may wait and report, and therefore runs inside pgrx's error boundary, which is
//! too costly for every commit.
//!
//! | PostgreSQL's event | Fast path | Slow path |
//! |---|---|---|
//! | PRE_COMMIT, PRE_PREPARE | [`try_before_commit`] | [`before_commit`] |
//! | the very end of a commit, PREPARE | [`try_confirm`] | [`confirm`] |
//!
//! Statements that cannot be rolled back are checked before they begin ([`statement`]). During a switchover new transactions wait
//! before their first statement ([`hold`]). An application's reads need the lease too ([`readers`]).
//!
//! The functions that every transaction calls are together in the section `.text.hot`, because a page of code costs more in cache and
//! TLB misses than their instructions do.
//!
//! **Architecture invariant:** while the gate is open no commit blocks, waits for a lock or makes a system call here. The exceptions
//! are commits that wait for other nodes, renew the allowance of [`max_loss`] or are slowed ([`throttle`]), and the moment before the
//! gate is shut in good order ([`drain`]).

pub mod drain;
mod extension_workers;
pub mod hold;
mod late_writes;
pub mod logins;
pub mod max_loss;
mod poll;
mod readers;
mod report;
mod settle;
mod sites;
mod statement;
mod subscription;
mod synchronous;
mod throttle;

use std::ffi::c_void;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::time::Duration;

use biha_core::{Lsn, Millis};
use pgrx::pg_guard;
use pgrx::pg_sys::XactEvent::{
    XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE, XACT_EVENT_PREPARE,
};

use crate::board;
use crate::pg::processes::{postmaster, wait};
use crate::pg::{clock, process, xact};
use crate::session::outcomes;
use crate::settings::shadows;

pub use readers::{admit_client, install_function_hook};
pub use settle::{await_open, settle};
pub use statement::{
    admit_utility_statement, confirm_utility_statement, hold_utility_statement, install_executor_hook,
    is_transaction_control,
};

/// Pause, in ms, between two polls of the gate while the lease has expired or commits are held back.
const POLL_INTERVAL: Millis = 5;

/// The incarnation under which this session's transaction has passed the gate; 0 if there is nothing to confirm.
static PASSED_INCARNATION: AtomicU64 = AtomicU64::new(0);

/// Whether this session's transaction has passed the first check, and is not confirmed or aborted yet.
#[inline]
fn has_passed() -> bool {
    PASSED_INCARNATION.load(Relaxed) != 0
}

/// Registers the gate's callback for transactions. Called in `_PG_init`, and only on a
/// configured node. `is_stopping` tells whether the server is being shut down.
pub fn init(is_stopping: fn() -> bool) {
    extension_workers::init(is_stopping);
    late_writes::init();
    xact::register(on_xact_event);
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum GateState {
    /// Writes may be confirmed, by the controller of this incarnation.
    Open(u64),
    /// The lease has expired, but the node still leads its term and may renew it at any moment.
    Expired,
    /// Writes may not be confirmed.
    Shut,
}

/// The gate's state. It counts as open only if the lease is valid for another `reserve` ms.
#[inline]
#[unsafe(link_section = ".text.hot")]
fn gate_state(reserve: Millis) -> GateState {
    let gate = board::gate();
    let incarnation = gate.incarnation.load(SeqCst);
    let leased = gate.has_lease(reserve);
    let renewable = gate.lease_renewable.load(SeqCst);
    let is_alive = || gate.controller_alive.is_held() && !postmaster::has_died();
    state_from(incarnation, leased, renewable, is_alive)
}

/// `is_alive` tells whether the controller and the postmaster live. It is called last, so that it also notices a
/// controller that was killed after the other values were read.
#[inline]
fn state_from(incarnation: u64, leased: bool, renewable: bool, is_alive: impl FnOnce() -> bool) -> GateState {
    if incarnation == 0 || !(leased || renewable) || !is_alive() {
        GateState::Shut
    } else if leased {
        GateState::Open(incarnation)
    } else {
        GateState::Expired
    }
}

/// Waits until the gate is open: for the renewal of an expired lease, or while commits are held back, up to one
/// election timeout. Returns the incarnation, or `None` if the gate is shut. An interrupt raises an ERROR.
fn wait_until_open(reserve: Millis) -> Option<u64> {
    let end = clock::boottime() + Millis::from(board::gate().election_timeout.load(Relaxed));
    let mut waited = false;
    let seen = loop {
        match gate_state(reserve) {
            GateState::Open(incarnation) if !drain::holds_back() => break Some(incarnation),
            GateState::Open(_) | GateState::Expired if clock::boottime() < end => {
                waited = true;
                wait::latch(Duration::from_millis(POLL_INTERVAL));
                pgrx::check_for_interrupts();
            }
            _ => break None,
        }
    };
    if waited {
        // The latch was reset here. Whoever set it may have meant PostgreSQL's own code, which checks it later.
        process::set_latch(process::my_latch());
    }
    seen
}

/// The callback that PostgreSQL calls at each event of a transaction.
///
/// It has no pgrx error boundary, which would cost more than all that is done here: nearly every transaction ends in
/// [`try_fast_path`]. An ERROR may jump over this function, because nothing in it can panic or has a destructor.
#[unsafe(link_section = ".text.hot")]
unsafe extern "C-unwind" fn on_xact_event(event: xact::Event, argument: *mut c_void) {
    match event {
        XACT_EVENT_PRE_COMMIT => {
            late_writes::note_first_check();
            throttle_if_written();
        }
        XACT_EVENT_PRE_PREPARE => {
            throttle_if_written();
            xact::note_prepare();
        }
        XACT_EVENT_COMMIT => {
            if !has_passed() && late_writes::have_occurred() {
                pass_late();
            }
            note_transaction_end(event);
        }
        XACT_EVENT_PREPARE | XACT_EVENT_ABORT => note_transaction_end(event),
        _ => {}
    }
    if !try_fast_path(event) {
        // SAFETY: the arguments are passed on as they came.
        unsafe { run_slow_path(event, argument) }
    }
    if event == XACT_EVENT_PRE_COMMIT && has_passed() {
        xact::at_very_end(on_very_end);
    }
}

/// Slows a writer down while the followers' replay lags too much.
#[inline]
#[unsafe(link_section = ".text.hot")]
fn throttle_if_written() {
    if xact::wrote() {
        throttle::pace();
    }
}

/// Tells the other parts of a session that its transaction has ended. None of them decides about the commit.
#[inline]
#[unsafe(link_section = ".text.hot")]
fn note_transaction_end(event: xact::Event) {
    let is_abort = event == XACT_EVENT_ABORT;
    hold::after_transaction();
    if is_abort {
        outcomes::note_abort();
    }
    outcomes::note_transaction_end(!is_abort, has_passed());
    subscription::intercept_feedback();
    throttle::update_debt();
    shadows::exempt_extension_worker();
}

/// Runs when a transaction that has passed the gate has nothing left to do, also if it was aborted after all. It has no
/// pgrx error boundary, for the same reason as [`on_xact_event`].
#[unsafe(link_section = ".text.hot")]
unsafe extern "C-unwind" fn on_very_end(argument: *mut c_void) {
    synchronous::note_commit_end();
    if !try_confirm(|| synchronous::is_replicated(xact::commit_end())) {
        // SAFETY: the argument is not used.
        unsafe { confirm_slowly(argument) }
    }
}

/// Handles an event if there is nothing to wait for, to refuse or to restore. Returns false if the event needs
/// [`run_slow_path`].
fn try_fast_path(event: xact::Event) -> bool {
    match event {
        // A commit that has written nothing needs no check. PREPARE TRANSACTION does, because it writes a record
        // even then.
        XACT_EVENT_PRE_COMMIT if !xact::wrote() => true,
        XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE => match gate_state(0) {
            GateState::Open(incarnation) if !sites::is_wanted() && max_loss::admits_at_once() => {
                try_before_commit(incarnation)
            }
            _ => false,
        },
        // Only `confirm` finds out where a prepared transaction's WAL ends.
        XACT_EVENT_PREPARE => !max_loss::is_wanted() && try_confirm(|| false),
        XACT_EVENT_ABORT if !synchronous::is_guarded() => {
            forget_pass();
            true
        }
        XACT_EVENT_ABORT => false,
        _ => true,
    }
}

/// The fast path of [`before_commit`], at an open gate. Returns false if commits are held back, if the session has lowered
/// `synchronous_commit` in a synchronous cluster, or if the process is another extension's worker. An interrupt raises an ERROR.
#[inline]
fn try_before_commit(incarnation: u64) -> bool {
    let is_synchronous = synchronous::is_enforced();
    let is_lowered = is_synchronous && !xact::commits_synchronously();
    if is_lowered || process::is_extension_worker() {
        return false;
    }
    if !pass(incarnation) {
        return false;
    }
    synchronous::note_session_setting();
    if is_synchronous {
        synchronous::begin_at_once();
    }
    true
}

/// The fast path of [`confirm`]. Returns false if the commit must wait for anything. `is_replicated` tells whether enough standbys are known to have
/// the transaction.
#[inline]
fn try_confirm(is_replicated: impl FnOnce() -> bool) -> bool {
    let passed = PASSED_INCARNATION.load(Relaxed);
    if passed == 0 {
        return true;
    }
    let confirmed = max_loss::acknowledges_at_once(xact::commit_end())
        && (!synchronous::commit_needs_standbys() || is_replicated())
        && !sites::is_needed()
        && gate_state(0) == GateState::Open(passed);
    if confirmed {
        end_transaction();
    }
    confirmed
}

#[pg_guard]
unsafe extern "C-unwind" fn run_slow_path(event: xact::Event, _argument: *mut c_void) {
    match event {
        XACT_EVENT_PRE_COMMIT => before_commit("COMMIT"),
        XACT_EVENT_PRE_PREPARE => before_commit("PREPARE TRANSACTION"),
        XACT_EVENT_PREPARE => confirm(xact::prepare_end),
        XACT_EVENT_ABORT => end_transaction(),
        _ => {}
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn confirm_slowly(_argument: *mut c_void) {
    confirm(xact::commit_end);
}

/// Notes that this transaction passes the gate; false if commits are held back, and then it does not pass.
fn pass(incarnation: u64) -> bool {
    let passed = drain::begin_commit();
    if passed {
        PASSED_INCARNATION.store(incarnation, Relaxed);
    }
    passed
}

/// Subjects a commit to the second check although it has skipped the first, because another extension's callback wrote after
/// [`on_xact_event`] had found no writes. No ERROR is raised here.
#[cold]
fn pass_late() {
    /// No controller has this incarnation, so the commit is never confirmed.
    const NO_CONTROLLER: u64 = u64::MAX;
    let incarnation = board::gate().incarnation.load(SeqCst);
    drain::count_commit();
    PASSED_INCARNATION.store(if incarnation == 0 { NO_CONTROLLER } else { incarnation }, Relaxed);
    synchronous::note_session_setting();
    xact::at_very_end(on_very_end);
}

/// Waits until this transaction may pass the gate; false if the gate is shut. An interrupt raises an ERROR.
fn wait_to_pass(reserve: Millis) -> bool {
    loop {
        sites::await_connected();
        max_loss::await_admission();
        while let Some(incarnation) = wait_until_open(reserve) {
            if pass(incarnation) {
                return true;
            }
        }
        if !extension_workers::await_open(reserve) {
            return false;
        }
    }
}

/// The transaction is confirmed, aborted or left unacknowledged, so it no longer counts as one that is being committed.
fn forget_pass() {
    if has_passed() {
        PASSED_INCARNATION.store(0, Relaxed);
        drain::end_commit();
    }
}

/// Like [`forget_pass`], and the session takes signals again.
#[unsafe(link_section = ".text.hot")]
fn end_transaction() {
    synchronous::end();
    forget_pass();
}

/// The first check, of a transaction that has written and can still fail. `command` is named in the ERROR that refuses
/// it.
fn before_commit(command: &str) {
    subscription::before_commit();
    if !wait_to_pass(0) {
        report::refuse_commit(command);
    }
    synchronous::begin();
}

/// The second check, of a commit that is durable. It is confirmed only if the leadership under which it has passed the
/// gate is still valid, and if enough standbys and sites have it where that is required. Otherwise the session ends and the
/// client learns nothing. No ERROR is raised here, and no interrupt is served: PostgreSQL could not roll back any more.
///
/// `commit_end` tells where the commit's WAL ends.
fn confirm(commit_end: impl FnOnce() -> Lsn) {
    let passed = PASSED_INCARNATION.load(Relaxed);
    if passed != 0 {
        let end = commit_end();
        while let Err(reason) = await_confirmation(passed, end) {
            // Another extension's worker has no client, and waits for the gate instead of exiting.
            if extension_workers::await_reopening(passed) {
                continue;
            }
            reason.warn();
            xact::end_session_unacknowledged();
            break;
        }
    }
    end_transaction();
}

/// Why a durable commit is not confirmed.
#[derive(Clone, Copy)]
enum Unconfirmed {
    BeyondMaxLoss,
    NotAtOtherSites,
    NoLeaseOrStandbys,
}

impl Unconfirmed {
    fn warn(self) {
        match self {
            Unconfirmed::BeyondMaxLoss => report::warn_beyond_max_loss(),
            Unconfirmed::NotAtOtherSites => report::warn_not_at_other_sites(),
            Unconfirmed::NoLeaseOrStandbys => report::warn_unacknowledged(),
        }
    }
}

/// Waits for each condition of [`confirm`]. The lease comes last, because it may expire during the other waits.
fn await_confirmation(passed: u64, end: Lsn) -> Result<(), Unconfirmed> {
    if !max_loss::await_acknowledgement(passed, end) {
        return Err(Unconfirmed::BeyondMaxLoss);
    }
    if sites::is_needed() && !poll::after_commit(passed, || sites::have(end)) {
        return Err(Unconfirmed::NotAtOtherSites);
    }
    let is_replicated = || !synchronous::commit_needs_standbys() || synchronous::is_replicated(end);
    if !poll::after_commit(passed, || is_replicated() && gate_state(0) == GateState::Open(passed)) {
        return Err(Unconfirmed::NoLeaseOrStandbys);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_only_while_a_living_controller_holds_the_lease() {
        for (incarnation, open, leading, alive, expected) in [
            (7, true, true, true, GateState::Open(7)),
            (7, true, false, true, GateState::Open(7)),
            (7, false, true, true, GateState::Expired),
            (7, false, false, true, GateState::Shut),
            (7, true, true, false, GateState::Shut),
            (7, false, true, false, GateState::Shut),
            (0, true, true, true, GateState::Shut),
        ] {
            let case = (incarnation, open, leading, alive);
            assert_eq!(state_from(incarnation, open, leading, || alive), expected, "{case:?}");
        }
    }
}
