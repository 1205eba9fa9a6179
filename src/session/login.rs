//! Connections for the other members of the cluster. A node that needs the leader to be repaired must be able to
//! connect to it, even if applications use up all connections.
//!
//! So the members may use the connections that are reserved for superusers, and two more are kept for them alone: some
//! applications connect as superuser.

use std::ffi::{CStr, c_int};

use biha_core::Diagnostic;
use once_cell::sync::OnceCell;
use pgrx::{PgLogLevel, PgSqlErrorCode, pg_guard, pg_sys};

use crate::board;
use crate::members::role;
use crate::pg::intercept::source_view;
use crate::pg::report::ToPostgres;
use crate::pg::{compat, probe_session};
use crate::session::gate::{hold, logins};
use crate::session::{consumer, consumer_limits, exit, incremental_backup, outcomes, standby_identity};

/// The role with which members and bihactl connect.
const USER: &CStr = c"biha_replication_user";
/// The number of connections that only members get: one for a rewind, and one for bihactl.
const KEPT_CONNECTIONS: c_int = 2;
/// PostgreSQL's `STATUS_OK` (c.h).
const STATUS_OK: c_int = 0;

/// PostgreSQL's `ClientAuthentication_hook_type`.
type Hook = Option<unsafe extern "C-unwind" fn(*mut pg_sys::Port, c_int)>;

unsafe extern "C-unwind" {
    static mut ClientAuthentication_hook: Hook;
}

/// The hook of a library that was loaded earlier, which biha's hook calls in its turn.
static PREVIOUS: OnceCell<Hook> = OnceCell::new();

/// Called for every other client that has been authenticated. It may refuse it.
static ADMIT: OnceCell<fn()> = OnceCell::new();

/// Installs the hook. Called once, in `_PG_init` of a configured node. `admit` is called for each client that is no member,
/// and ends the session if that client is to be refused.
pub fn init(admit: fn()) {
    let _ = ADMIT.set(admit);
    // SAFETY: PostgreSQL loads libraries in a process with one thread, and never unloads them, so the hook stays valid.
    unsafe {
        if PREVIOUS.set(ClientAuthentication_hook).is_ok() {
            ClientAuthentication_hook = Some(authenticated);
        }
    }
}

/// Runs when PostgreSQL has authenticated a client, and before it checks whether there is a connection left for this
/// user (postinit.c:InitPostgres).
#[pg_guard]
unsafe extern "C-unwind" fn authenticated(port: *mut pg_sys::Port, status: c_int) {
    if let Some(Some(previous)) = PREVIOUS.get() {
        // SAFETY: the hook has this type, and gets the arguments that PostgreSQL has passed.
        unsafe { pg_sys::submodules::ffi::pg_guard_ffi_boundary(|| previous(port, status)) };
    }
    // The probe is recognized now, because its connection may be gone when the backend logs its first message.
    probe_session::is_this_process();
    exit::register();
    outcomes::note_authentication(status == STATUS_OK);
    if status != STATUS_OK {
        return;
    }
    // The postmaster learns of this shutdown only after the sessions have ended.
    if board::hold().sealed_at().is_some() {
        Diagnostic::new("the database system is shutting down")
            .report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW);
    }
    // SAFETY: this process has a client.
    let (user, database) = unsafe { compat::client_names() };
    // SAFETY: these are plain variables of this process.
    let (sends_wal, has_database) = unsafe { (pg_sys::am_walsender, pg_sys::am_db_walsender) };
    if sends_wal {
        standby_identity::check(user.as_c_str() == USER && !has_database);
    }
    // SAFETY: PostgreSQL passes this process's connection, which it has just authenticated.
    let name = unsafe { compat::authenticated_name(port) };
    // SAFETY: the pointer is not null, and the text lives as long as the session.
    if !name.is_null() && unsafe { CStr::from_ptr(name) } == USER {
        compat::use_reserved_connections();
        source_view::install();
        return;
    }
    // An election may need another member's connection, and operators must be able to watch it.
    if user.as_c_str() != USER && database.to_bytes() != role::DATABASE.as_bytes() {
        logins::await_leader();
    }
    if let Some(admit) = ADMIT.get() {
        admit();
    }
    if sends_wal {
        consumer_limits::admit(has_database);
    }
    if sends_wal && !has_database {
        consumer::begin();
        incremental_backup::begin();
    } else if sends_wal {
        consumer::begin_decoding();
    }
    // WAL senders do not count: max_wal_senders gives them connections of their own.
    if !sends_wal && !compat::has_free_connections(KEPT_CONNECTIONS) {
        let text = "remaining connection slots are reserved for the members of the biha cluster";
        Diagnostic::new(text).report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_TOO_MANY_CONNECTIONS);
    }
    // A member that needed no password was not recognized above.
    if !sends_wal && user.as_c_str() != USER {
        hold::register(&user, &database);
    }
}
