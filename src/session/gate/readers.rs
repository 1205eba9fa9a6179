//! Decides whether an application may read on this node. Superusers, members of `pg_monitor` and sessions in `biha_db` always may.
//!
//! | Node | Login | Statement |
//! |---|---|---|
//! | leader with the lease | admitted | runs |
//! | leader without the lease | admitted as on a standby, unless its rows are in doubt | waits for the lease, except in such a session |
//! | follower | admitted, unless its rows are in doubt or `biha.flw_ro` is off | ends the session in those cases |
//!
//! A client is refused at its login, so that its driver can try the next host. The server does not learn which kind of server a client
//! wants. So a leader without the lease reports `in_hot_standby`, and a client that has asked for the primary leaves.

use std::ffi::CStr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use biha_core::Millis;
use pgrx::pg_guard;

use super::{POLL_INTERVAL, report};
use crate::board;
use crate::pg::client::{self, Client};
use crate::pg::intercept::standby_report;
use crate::pg::processes::wait;
use crate::pg::sessions::function_hook;
use crate::pg::{clock, process, recovery};
use crate::settings::guc;

/// The database with biha's functions and views. Nothing of an application is in it.
const OWN_DATABASE: &CStr = c"biha_db";

/// This session was told that the server is a standby, although recovery has ended.
static ACCEPTS_OLDER_ROWS: AtomicBool = AtomicBool::new(false);

/// Called once, in the postmaster of a configured node.
pub fn install_function_hook() {
    function_hook::install(|function| match function {
        // A client can read a large object without a statement.
        function_hook::Function::ReadLargeObject => before_statement(),
        // Some drivers recognize the primary by this function, and not by `in_hot_standby`.
        function_hook::Function::IsInRecovery if !recovery::in_progress() => require_lease(),
        function_hook::Function::IsInRecovery => {}
    });
}

/// Ends this session if its client may not log in now.
pub fn admit_client() {
    // The stream of WAL has its own rule. Only the SQL statements on such a connection are checked here.
    if client::is_wal_sender() {
        return;
    }
    if recovery::in_progress() {
        admit_on_follower();
    } else if !board::gate().leads() && is_application() {
        if board::gate().has_doubtful_rows.load(SeqCst) {
            report::refuse_reader();
        }
        ACCEPTS_OLDER_ROWS.store(true, Relaxed);
        standby_report::begin();
    }
}

/// The check before a statement that reads. Its snapshot is older than this check, so the rows were current when it was taken.
#[inline]
#[unsafe(link_section = ".text.hot")]
pub fn before_statement() {
    #[pg_guard]
    extern "C-unwind" fn check_slowly() {
        if recovery::in_progress() {
            admit_on_follower();
        } else if board::gate().leads() {
            // As after a promotion, the session may write from now on, and therefore expects current rows.
            if ACCEPTS_OLDER_ROWS.load(Relaxed) && standby_report::end() {
                ACCEPTS_OLDER_ROWS.store(false, Relaxed);
            }
        } else if !ACCEPTS_OLDER_ROWS.load(Relaxed) || board::gate().has_doubtful_rows.load(SeqCst) {
            require_lease();
        }
    }
    // Recovery is tested first, because pgrx checks the thread whenever a setting is read.
    let is_usual = if recovery::in_progress() {
        !follower_refuses()
    } else {
        board::gate().leads() && !ACCEPTS_OLDER_ROWS.load(Relaxed)
    };
    if !is_usual {
        check_slowly();
    }
}

#[inline]
fn follower_refuses() -> bool {
    !guc::FLW_RO.get() && !client::is_wal_sender() || board::gate().has_doubtful_rows.load(Relaxed)
}

/// Ends this session if this node follows, and its client may not read here now.
pub fn admit_on_follower() {
    // Where the gate is open, the promotion has just ended.
    if recovery::in_progress() && follower_refuses() && !board::gate().seems_open() && is_application() {
        report::refuse_reader();
    }
}

/// Raises an ERROR in an application's session unless this node leads, or leads again within an election timeout.
fn require_lease() {
    let gate = board::gate();
    if gate.leads() || !is_application() {
        return;
    }
    // A switchover either ends this session or is canceled.
    let may_return = || {
        gate.lease_renewable.load(SeqCst) || board::status().is_some_and(|status| status.handover_has_begun)
    };
    let end = clock::boottime() + Millis::from(gate.election_timeout.load(Relaxed));
    while !gate.leads() {
        if clock::boottime() >= end || !may_return() {
            report::refuse_read();
        }
        wait::latch(Duration::from_millis(POLL_INTERVAL));
        pgrx::check_for_interrupts();
    }
    // The latch was reset here. Whoever set it may have meant PostgreSQL's own code, which checks it later.
    process::set_latch(process::my_latch());
}

fn is_application() -> bool {
    Client::of_this_process().is_some_and(|client| {
        !(client.database.as_c_str() == OWN_DATABASE || client.is_superuser() || client.may_monitor())
    })
}
