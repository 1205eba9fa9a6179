//! For background workers that connect to a database and soon end.

use std::ffi::CString;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use pgrx::bgworkers::{BackgroundWorker, SignalWakeFlags};
use pgrx::pg_sys;

use crate::pg::processes::worker;
use crate::pg::{compat, settings};

/// Connects this worker to a database, as a user or as the superuser of initdb. Whatever it does then is cancelled after
/// `limit`.
pub fn connect(database: &str, user: Option<&str>, limit: Duration) {
    prepare(user.is_none(), limit);
    BackgroundWorker::connect_worker_to_spi(Some(database), user);
    if user.is_none() {
        use_own_settings();
    }
}

/// Overrides the settings of the database and the role that would hinder biha's own work.
pub fn use_own_settings() {
    apply_settings(|_| true);
    if settings::get(c"pg_stat_statements.track").is_some() {
        settings::set_for_session(c"pg_stat_statements.track", c"none");
    }
}

fn apply_settings(is_wanted: fn(&str) -> bool) {
    for (name, value) in
        biha_core::session_settings(pg_sys::PG_MAJORVERSION_NUM).filter(|(name, _)| is_wanted(name))
    {
        let [name, value] = [name, value].map(|text| CString::new(text).expect("the settings have no NUL"));
        settings::set_for_session(&name, &value);
    }
}

/// As [`connect`], as the superuser of initdb, and also to a database that lets nobody in, such as template0. It ends with the
/// server, whatever it does. With the number 0 it connects to no database, and reads no catalog.
pub fn connect_by_number(database: u32, limit: Duration) {
    prepare(false, limit);
    // SAFETY: this is a worker that may connect, and has not yet. An ERROR ends it.
    unsafe {
        pg_sys::BackgroundWorkerInitializeConnectionByOid(
            database.into(),
            pg_sys::InvalidOid,
            pg_sys::BGWORKER_BYPASS_ALLOWCONN,
        );
    }
}

/// Installs the signal handlers of a worker that is about to connect.
pub(in crate::pg) fn prepare_session(is_short: bool) {
    // The connection is itself a transaction, and the worker has its own limit.
    apply_settings(|name| name == "transaction_timeout");
    if is_short {
        // biha's own short queries need not be interrupted when the server stops.
        BackgroundWorker::attach_signal_handlers(SignalWakeFlags::SIGTERM);
    } else {
        compat::end_session_on_sigterm();
        // SAFETY: the handlers are installed. PostgreSQL has signals blocked until now.
        unsafe { pg_sys::BackgroundWorkerUnblockSignals() };
    }
}

fn prepare(is_short: bool, limit: Duration) {
    prepare_session(is_short);
    // SAFETY: this is a plain variable of this process.
    let own_pid = unsafe { pg_sys::MyProcPid };
    let cancel = move || {
        std::thread::sleep(limit);
        // SAFETY: the thread ends with its process, so the process still has this number. PostgreSQL's handler of SIGINT
        // cancels the query.
        unsafe { libc::kill(own_pid, libc::SIGINT) };
    };
    if let Err(error) = worker::spawn_without_signals("biha limit", Box::new(cancel)) {
        pgrx::error!("could not start a thread: {error}");
    }
}

/// Runs a transaction with the privileges of a role. As in a SECURITY DEFINER function, no statement can return to the session's role.
/// Deferred triggers run at the commit, so the role stays in effect until then.
pub fn transaction_as<T>(role: pg_sys::Oid, body: impl FnOnce() -> T + UnwindSafe + RefUnwindSafe) -> T {
    let (mut user, mut context) = (pg_sys::InvalidOid, 0);
    // SAFETY: these functions only read and write two variables of this process. An aborted transaction restores both.
    unsafe {
        pg_sys::GetUserIdAndSecContext(&raw mut user, &raw mut context);
        let result = BackgroundWorker::transaction(move || {
            pg_sys::SetUserIdAndSecContext(role, context | pg_sys::SECURITY_LOCAL_USERID_CHANGE as i32);
            body()
        });
        pg_sys::SetUserIdAndSecContext(user, context);
        result
    }
}
