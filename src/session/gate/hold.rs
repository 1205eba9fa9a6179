//! Publishes whether this session is in a transaction, and holds a new one while a switchover drains the leader.
//!
//! A transaction is held before its first statement is executed, and only if it is the first one of the client's message. So a client
//! whose session ends in the hold can send the whole message again. The later transactions of a procedure call, or of a query string with
//! several statements, are not held.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use once_cell::sync::OnceCell;
use pgrx::pg_guard;

use super::report;
use crate::board;
use crate::board::clients::{self, SessionEntry, TransactionState};
use crate::members::role;
use crate::pg::processes::{interrupts, wait};
use crate::pg::{process, xact};

/// This session, if a switchover waits for it.
struct Own {
    slot: &'static SessionEntry,
    /// It is connected to biha's database, in which operators must be able to watch and cancel the switchover.
    is_administrative: bool,
}

static OWN: OnceCell<Own> = OnceCell::new();
/// The [`xact::statement_timestamp`] of the message in which the last transaction ended.
static ENDED_IN: AtomicI64 = AtomicI64::new(0);

/// A statement that may be the first one of a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Statement {
    Begin,
    /// INSERT, UPDATE, DELETE or MERGE.
    Write,
    Other,
}

/// Makes this session one that a switchover waits for. Called when its client has been authenticated. Processes without a client, WAL
/// senders and the members' sessions are neither held nor waited for.
pub fn register(user: &std::ffi::CStr, database: &std::ffi::CStr) {
    if let Some(slot) = clients::claim(user, database) {
        let _ = OWN.set(Own { slot, is_administrative: database.to_bytes() == role::DATABASE.as_bytes() });
    }
}

/// Called before each statement is executed, except for those that continue or end a transaction block. It waits if the statement
/// begins a transaction during a hold.
///
/// An interrupt raises an ERROR, which may jump over the caller: it needs no pgrx error boundary.
#[inline]
#[unsafe(link_section = ".text.hot")]
pub fn before_statement(statement: Statement) {
    let Some(own) = OWN.get().filter(|own| own.slot.is(TransactionState::None)) else { return };
    let is_first_of_message = xact::statement_timestamp() != ENDED_IN.load(Relaxed);
    if is_first_of_message {
        own.slot.note_begin();
    } else if statement == Statement::Begin {
        // As after COMMIT AND CHAIN, the transaction counts from its next statement. Otherwise such a client could never be held.
        return;
    }
    // The agent begins the hold before it reads the state. So it sees this transaction, or this transaction sees the hold.
    own.slot.set(TransactionState::Open);
    let is_exempt = own.is_administrative && statement == Statement::Other;
    let hold = board::hold();
    if is_first_of_message && (!is_exempt && hold.is_on() || hold.sealed_at().is_some()) {
        await_release();
    }
}

#[pg_guard]
extern "C-unwind" fn await_release() {
    let Some(Own { slot, .. }) = OWN.get() else { return };
    let hold = board::hold();
    let refuse_if_sealed = || {
        if hold.sealed_at().is_some() {
            report::refuse_held_if_leaving();
        }
    };
    // The next switchover may have begun its hold while this transaction still counted as held.
    while hold.is_on() {
        slot.set(TransactionState::Held);
        while slot.is(TransactionState::Held) && hold.is_on() {
            refuse_if_sealed();
            wait::latch(Duration::from_millis(hold.remaining()));
            if interrupts::termination_pending() {
                report::refuse_held_if_leaving();
            }
            pgrx::check_for_interrupts();
        }
        let was_let_through = !slot.open_if_held();
        if was_let_through {
            break;
        }
    }
    refuse_if_sealed();
    // The latch was reset here. Whoever set it may have meant PostgreSQL's own code, which checks it later.
    process::set_latch(process::my_latch());
}

/// Called when a transaction has been committed, prepared or aborted.
#[inline]
pub fn after_transaction() {
    if let Some(own) = OWN.get().filter(|own| !own.slot.is(TransactionState::None)) {
        ENDED_IN.store(xact::statement_timestamp(), Relaxed);
        own.slot.set(TransactionState::None);
    }
}

/// Whether this is a session of a member, or a session in biha's database.
pub(super) fn is_administrative() -> bool {
    OWN.get().map_or_else(process::has_client, |own| own.is_administrative)
}

/// Keeps switchovers from waiting for the current transaction.
pub fn exempt_transaction() {
    if let Some(own) = OWN.get() {
        own.slot.set(TransactionState::Exempt);
    }
}
