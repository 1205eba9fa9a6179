//! Finds out which password the members' role has on this server, so that the other members can log in with it.
//!
//! A standby has a new password only when it has replayed the change. A referee replays nothing, so its catalog is changed here.

use std::mem;
use std::time::{Duration, Instant};

use biha_io::secrets::Login;
use pgrx::bgworkers::{BackgroundWorker, DynamicBackgroundWorker};
use pgrx::{Spi, log, pg_guard, pg_sys, spi};
use postgres_protocol::password::scram_sha_256;

use super::role::{DATABASE, ROLE};
use crate::board;
use crate::files::referee;
use crate::pg::scram::is_verifier_of;
use crate::pg::worker::is_active;
use crate::pg::{database_worker, recovery, role_password};

/// Bounds of the pause between two checks while a change is expected.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(4);
const WORKER_TIMEOUT: Duration = Duration::from_secs(10);

const VERIFIER: &str = "SELECT (SELECT rolpassword FROM pg_catalog.pg_authid \
     WHERE rolname OPERATOR(pg_catalog.=) 'biha_replication_user')";

/// Starts the worker that checks. The agent has one.
#[derive(Default)]
pub struct Checker {
    /// What the last worker was started for, and when.
    last: Option<(Login, Instant)>,
    backoff: Duration,
    was_standby: bool,
    worker: Option<DynamicBackgroundWorker>,
}

impl Checker {
    /// A cluster whose password has never changed needs no worker.
    pub fn maintain(&mut self) {
        let Some(login) = board::secrets::login().filter(|login| login.candidates.len() > 1) else { return };
        let is_running = self.worker.as_ref().is_some_and(is_active);
        if is_running || !recovery::accepts_sessions() {
            return;
        }
        // A new leader opens its gate only after followers have logged in, so it checks the final result of its replay.
        if mem::replace(&mut self.was_standby, recovery::in_progress()) != self.was_standby {
            self.last = None;
        }
        let is_settled = login.is_settled && board::secrets::accepted().is_some();
        self.backoff = match &self.last {
            Some((last, at)) if *last == login && (is_settled || at.elapsed() < self.backoff) => return,
            Some((last, _)) if *last == login => (2 * self.backoff).min(MAX_BACKOFF),
            _ => MIN_BACKOFF,
        };
        self.worker = database_worker::start("biha password", "biha_password_main");
        self.last = self.worker.is_some().then(|| (login, Instant::now()));
    }
}

/// The worker's main function.
#[pg_guard]
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn biha_password_main(_argument: pg_sys::Datum) {
    let Some(login) = board::secrets::login() else { return };
    database_worker::connect(DATABASE, None, WORKER_TIMEOUT);
    match BackgroundWorker::transaction(|| find(&login)) {
        Ok(Some(password)) => board::secrets::set_accepted(password),
        Ok(None) => {}
        Err(error) => log!("could not check the password of role \"{ROLE}\": {error}"),
    }
}

fn find(login: &Login) -> spi::Result<Option<&str>> {
    // `Spi::get_one` would need a transaction ID.
    let stored = Spi::connect(|client| client.select(VERIFIER, None, &[])?.first().get_one::<String>())?;
    let Some(stored) = stored else { return Ok(None) };
    if referee::is_referee() && !is_verifier_of(&stored, &login.wanted) {
        if role_password::overwrite(ROLE, &stored, &scram_sha_256(login.wanted.as_bytes())) {
            log!("changed the password of role \"{ROLE}\" on this referee");
            return Ok(Some(&login.wanted));
        }
        log!(
            "could not change the password of role \"{ROLE}\" on this referee: remove the referee and add it again"
        );
    }
    Ok(login.candidates.iter().map(String::as_str).find(|password| is_verifier_of(&stored, password)))
}
