//! Finds out which password the members' role has on this server, so that the other members can log in with it.
//!
//! A standby has a new password only when it has replayed the change. A referee replays nothing, so its catalog is changed here.

use std::mem;

use biha_io::secrets::Login;
use pgrx::bgworkers::BackgroundWorker;
use pgrx::{Spi, log, spi};
use postgres_protocol::password::scram_sha_256;

use super::role::{DATABASE, ROLE};
use crate::board;
use crate::files::referee;
use crate::pg::recovery;
use crate::pg::sessions::scram::is_verifier_of;
use crate::pg::sessions::{database_worker, role_password};
use crate::pg::task::{Launcher, Task, Urgency};

const VERIFIER: &str = "SELECT (SELECT rolpassword FROM pg_catalog.pg_authid \
     WHERE rolname OPERATOR(pg_catalog.=) 'biha_replication_user')";

/// Starts the worker that checks. The agent has one.
pub struct Checker {
    launcher: Launcher,
    /// What the last worker was started for.
    last: Option<Login>,
    was_standby: bool,
}

impl Checker {
    pub fn new() -> Self {
        Checker { launcher: Launcher::new(Task::Password), last: None, was_standby: false }
    }

    /// A cluster whose password has never changed needs no worker.
    pub fn maintain(&mut self) {
        let Some(login) = board::secrets::login().filter(|login| login.candidates.len() > 1) else { return };
        if self.launcher.is_running() || !recovery::accepts_sessions() {
            return;
        }
        // A new leader opens its gate only after followers have logged in, so it checks the final result of its replay.
        if mem::replace(&mut self.was_standby, recovery::in_progress()) != self.was_standby {
            self.last = None;
        }
        let is_settled = login.is_settled && board::secrets::accepted().is_some();
        if self.last.as_ref() != Some(&login) {
            self.launcher.reset_pause();
        } else if is_settled || self.launcher.is_paused() {
            return;
        }
        self.last = None;
        if self.launcher.start(Urgency::Necessary, "") {
            self.last = Some(login);
            self.launcher.back_off();
        }
    }
}

/// The worker's main function.
pub fn main() {
    let Some(login) = board::secrets::login() else { return };
    database_worker::connect(DATABASE, None, Task::Password.timeout());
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
