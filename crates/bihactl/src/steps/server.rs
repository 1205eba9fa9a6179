//! Steps that start and stop the server.

use std::cell::{LazyCell, RefCell};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, bail};
use biha_core::{Mode, NodeId};

use super::{CommandLine, Work};
use crate::conf::Parameters;
use crate::hint::{self, bihactl};
use crate::host::datadir;
use crate::host::pid_file;
use crate::host::tools::run_through;
use crate::local_server::control::{
    STOP_TIMEOUT, check_start_result, cluster, ensure_stopped, expect_running, is_slow, start_server, tail,
};
use crate::local_server::progress::{ProgressMonitor, await_end};
use crate::local_server::service;
use crate::local_server::temporary::{PrivateServer, Purpose};
use crate::outcome::{Advice, refused};
use crate::sql::{
    Created, Login, Objects, create_objects, drop_objects, find_leader, os_user, read_cluster,
    superuser_session,
};
use crate::{files, interrupt, ui};

/// How long pg_ctl waits for the start of a freshly cloned server.
const CLONE_START_TIMEOUT: Duration = Duration::from_secs(10);

fn is_alive(pgdata: &Path, pid: u32) -> Result<bool> {
    Ok(datadir::running(pgdata)?.is_some_and(|server| server.pid == pid))
}

/// The files that a server makes in its data directory when it starts as a member. Because of them it would be a
/// standby with neither a primary nor biha, or keep WAL for members that it does not know.
fn member_files(pgdata: &Path) -> BTreeSet<PathBuf> {
    let slots = fs::read_dir(pgdata.join("pg_replslot")).into_iter().flatten().flatten();
    let slots =
        slots.filter(|entry| entry.file_name().to_string_lossy().starts_with(NodeId::SERVER_NAME_PREFIX));
    let signal = Some(pgdata.join("standby.signal")).filter(|path| path.exists());
    slots.map(|entry| entry.path()).chain(signal).collect()
}

impl Work {
    pub(super) fn start_private(&mut self) -> Result<()> {
        // This is remembered before the start, because a start that takes too long may still leave a server.
        let (server, private) = (self.server.clone(), self.private.clone());
        self.undo.push_needed("stop the server", move || {
            let ended = ensure_stopped(&server, STOP_TIMEOUT);
            private.borrow_mut().take();
            ended
        });
        let purpose = match self.hba_file.as_deref() {
            Some(file) if file.exists() => Purpose::CheckRules(file),
            _ => Purpose::Maintenance,
        };
        let server = PrivateServer::start(&self.server, self.timeout, purpose)?;
        *self.private.borrow_mut() = Some(server);
        Ok(())
    }

    pub(super) fn stop_private(&mut self) -> Result<()> {
        let server = self.private.borrow_mut().take();
        server.map_or(Ok(()), PrivateServer::stop)
    }

    /// The superuser's login to a database of the server that is being converted.
    pub fn superuser_login(&self, database: &str) -> Result<Login> {
        Ok(Login { dbname: database.to_owned(), ..superuser_login(&self.private, &self.superuser)? })
    }

    /// Adds a version of the cluster parameters on a server that does not run biha yet.
    pub fn store_parameters(&mut self, parameters: &Parameters) -> Result<()> {
        let mut session = superuser_session(&self.superuser_login("biha_db")?)?;
        session.batch_execute(biha_core::HIDE_PARAMETERS)?;
        let insert = "INSERT INTO biha.parameter_versions (version, parameters) \
                  SELECT coalesce(max(version), 0) + 1, $1::text::jsonb FROM biha.parameter_versions RETURNING version";
        let version: i32 = session.query_one(insert, &[&parameters.json().to_string()])?.get(0);
        let (private, superuser) = (self.private.clone(), self.superuser.clone());
        self.undo.push(format!("delete version {version} of the cluster parameters"), move || {
            let login = Login { dbname: "biha_db".to_owned(), ..superuser_login(&private, &superuser)? };
            superuser_session(&login)?
                .execute("DELETE FROM biha.parameter_versions WHERE version = $1", &[&version])?;
            Ok(())
        });
        Ok(())
    }

    pub(super) fn create_objects(&mut self) -> Result<()> {
        let login = superuser_login(&self.private, &self.superuser)?;
        let mut created = Created::default();
        let result =
            create_objects(&Objects { login: &login, password: &self.secrets.password }, &mut created);
        if created != Created::default() {
            let (private, superuser) = (self.private.clone(), self.superuser.clone());
            self.undo.push(
                "remove the new roles and database (they do no harm, and a second run uses them)",
                // If the private server was started again in between, it has another socket.
                move || drop_objects(&superuser_login(&private, &superuser)?, created),
            );
        }
        result.context("could not create the roles, database and extension")
    }

    /// Remembers how the server runs now. If a later step fails it runs like that again, once its files are back.
    /// That also holds for a private server: objects that were made in it are removed there, and if it was started as
    /// a standby in between, it has to run and end as a primary for its control file to say that it is one.
    pub(super) fn remember_server(&mut self) {
        let (server, log, timeout) = (self.server.clone(), self.log.clone(), self.timeout);
        let given = self.command_line.given.clone();
        let (private, was_private) = (self.private.clone(), self.private.borrow().is_some());
        self.undo.push("start the server again", move || {
            if !was_private && datadir::running(&server.pgdata)?.is_none() {
                start_server(&server, &log, timeout, &given)?;
            }
            if was_private && private.borrow().is_none() {
                ensure_stopped(&server, STOP_TIMEOUT)?;
                *private.borrow_mut() = Some(PrivateServer::start(&server, timeout, Purpose::Maintenance)?);
            }
            Ok(())
        });
    }

    /// Remembers to stop a server that is going to run as a member, and to remove what it makes as one, before its
    /// files are put back.
    fn remember_to_stop(&mut self) {
        let server = self.server.clone();
        let pgdata = server.pgdata.clone();
        let before = member_files(&pgdata);
        self.undo.push("remove what the server made as a member", move || {
            for path in member_files(&pgdata).difference(&before) {
                if path.is_dir() { files::empty(path, true)? } else { fs::remove_file(path)? }
            }
            Ok(files::sync_directory(&pgdata)?)
        });
        self.undo.push_needed("stop the server", move || ensure_stopped(&server, STOP_TIMEOUT));
    }

    pub(super) fn start(&mut self) -> Result<()> {
        if self.is_copy() {
            self.commit()?;
            // The wait for the node's role continues after this timeout, and reports the server's progress.
            let limit = self.timeout.min(CLONE_START_TIMEOUT);
            let started = start_server(&self.server, &self.log, limit, &[]);
            return started.or_else(|error| self.keep_copy(error));
        }
        self.unmark()?;
        self.remember_to_stop();
        start_server(&self.server, &self.log, self.timeout, &[])
    }

    /// Was a member copied for this node? That may have taken hours.
    pub(super) fn is_copy(&self) -> bool {
        self.leader.is_some() && self.node.mode == Mode::Regular && !self.keep_copies
    }

    /// After an error that has nothing to do with the data: a complete copy stays, and the node can be started once the
    /// cause is fixed.
    pub(super) fn keep_copy(&mut self, error: Error) -> Result<()> {
        if !self.is_copy() || interrupt::requested() {
            return Err(error);
        }
        self.standby_signal()?;
        self.commit()?;
        ui::note(&format!(
            "the copy is complete and stays, and node {} is a member. Fix the following, then start \
             its server; nothing has to be copied again. To abandon the node, on a member's host: {}",
            self.node.id,
            bihactl("remove --id").arg(self.node.id).elsewhere()
        ));
        Err(error)
    }

    pub(super) fn restart(&mut self) -> Result<()> {
        self.remember_to_stop();
        let before = datadir::running(&self.server.pgdata)?.map(|server| server.pid);
        let mut result = self.restart_once();
        if let Some(pid) = before.filter(|_| is_slow(&result))
            && is_alive(&self.server.pgdata, pid)?
        {
            // Its last checkpoint takes long.
            await_end(&self.server.pgdata, pid, self.timeout)?;
            result = self.restart_once();
        }
        check_start_result(result, &self.server.pgdata)
            .with_context(|| format!("the server did not restart; its log says:\n{}", tail(&self.log)))
    }

    /// Also starts a server that has ended, with the options that it had.
    fn restart_once(&self) -> Result<()> {
        pid_file::check_before_signal(&self.server.pgdata)?;
        if let Some(cluster) = cluster(&self.server, &self.log) {
            return service::restart(&cluster, self.timeout);
        }
        let mut command = self.server.pg_ctl_starting("restart", &self.log, self.timeout)?;
        command.args(["-m", "fast"]);
        let CommandLine { given, kept } = &self.command_line;
        if given != kept {
            command.args(["-o", &hint::join(self.server.options().iter().chain(kept))]);
        }
        run_through(&mut command).map(drop)
    }

    pub(super) fn wait_for(&mut self, wanted: &str) -> Result<()> {
        let mut progress = ProgressMonitor::new(&self.server.pgdata, self.timeout);
        let mut sessions = NoSessions::default();
        // A delayed standby has not replayed the creation of the members' role yet, so only the leader can report its state.
        let is_delayed = LazyCell::new(|| {
            self.leader.is_some()
                && self.server.setting("recovery_min_apply_delay").is_ok_and(|delay| delay != "0")
        });
        let last = loop {
            let last = match self.own_state() {
                Ok(state) if state == wanted => return Ok(()),
                Ok(state) => state,
                Err(_) if sessions.are_all_that_is_missing(|| self.streams_as(wanted, *is_delayed)) => {
                    let reason = if *is_delayed { REPLAY_IS_DELAYED } else { ONLY_SESSIONS_ARE_MISSING };
                    ui::say(&format!("node {} {reason}", self.node.id));
                    return Ok(());
                }
                Err(e) => format!("not reachable: {e:#}"),
            };
            if expect_running(&self.server.pgdata).is_err() {
                interrupt::check()?;
                bail!("the server has stopped; its log says:\n{}", tail(&self.log));
            }
            if !progress.poll()? {
                break last;
            }
        };
        Err(refused(format!(
            "node {} is not {wanted} but {last}, and has shown no progress for {} s",
            self.node.id,
            self.timeout.as_secs()
        ))
        .hint(format!(
            "The server \
             runs; look at its log and at: {}",
            bihactl("status").on(&self.server.pgdata)
        )))
    }

    /// Does the leader say that the node is in this state, and has replayed as much as can be expected?
    fn streams_as(&self, wanted: &str, is_delayed: bool) -> Result<bool> {
        let leader = self.leader.as_ref().context("no leader is known")?;
        let (_, view) = find_leader(&leader.login)?.context("there is no leader now")?;
        let node = view.member(self.node.id).context("no member")?;
        let has_replayed = node.least_replay_lag().is_some_and(|bytes| bytes < LITTLE_WAL);
        Ok(node.state.as_deref() == Some(wanted) && if is_delayed { !node.joining } else { has_replayed })
    }

    fn own_state(&self) -> Result<String> {
        let server = datadir::running(&self.server.pgdata)?.context("the server does not run")?;
        // Each attempt to connect would leave two lines in its log.
        if !datadir::is_ready(&self.server.pgdata)? {
            bail!("it does not accept connections yet");
        }
        let login = Login::of_member(vec![server.address()], self.secrets.password.clone());
        let view = read_cluster(&mut login.connect()?, &login)?;
        let Some(node) = view.member(self.node.id) else { return Ok("no member".to_owned()) };
        let state = node.state.as_deref().unwrap_or("without a state");
        // The next node can be added only when this one is a voter.
        Ok(if node.joining { format!("{state}, still joining") } else { state.to_owned() })
    }
}

/// What is said of a node that streams and accepts no connections (procarray.c:ProcArrayApplyRecoveryInfo).
const ONLY_SESSIONS_ARE_MISSING: &str = "streams from the leader, but does not accept connections yet: on the leader a transaction with more \
than 64 subtransactions is open. PostgreSQL accepts connections on a new standby once all transactions \
that were open at that time have ended";
const REPLAY_IS_DELAYED: &str = "streams from the leader. bihactl cannot query that node until its recovery_min_apply_delay has passed, \
because the node has not replayed the creation of biha's roles and database";
/// With less WAL to replay, in bytes, that is not what a node waits for.
const LITTLE_WAL: i64 = 16 << 20;

/// Finds out whether a node that accepts no connections lacks nothing else.
#[derive(Default)]
struct NoSessions {
    asked_at: Option<Instant>,
    streams_since: Option<Instant>,
}

impl NoSessions {
    /// A node that has begun to stream may accept connections a moment later.
    const GRACE_PERIOD: Duration = Duration::from_secs(5);

    fn are_all_that_is_missing(&mut self, streams: impl Fn() -> Result<bool>) -> bool {
        if self.asked_at.is_some_and(|at| at.elapsed() < Duration::from_secs(1)) {
            return false;
        }
        self.asked_at = Some(Instant::now());
        // If the leader cannot be asked, the node itself will tell.
        let since = streams().is_ok_and(|streams| streams).then(Instant::now);
        self.streams_since = since.map(|now| self.streams_since.unwrap_or(now));
        self.streams_since.is_some_and(|since| since.elapsed() > Self::GRACE_PERIOD)
    }
}

/// Login of the superuser at the private server, or at the operator's if there is no private one.
fn superuser_login(private: &RefCell<Option<PrivateServer>>, superuser: &Login) -> Result<Login> {
    match &*private.borrow() {
        Some(server) => server.login(&superuser.user),
        None if superuser.hosts.is_empty() => bail!("the server has stopped"),
        None => Ok(superuser.clone()),
    }
}

/// A superuser's login over the local socket of a running server.
pub fn local_login(server: &datadir::Running, user: Option<&str>) -> Login {
    Login { hosts: vec![server.address()], ..Login::of_user(user.map_or_else(os_user, str::to_owned)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_member_makes_is_told_from_what_was_there() {
        let dir = tempfile::tempdir().expect("directory");
        assert!(member_files(dir.path()).is_empty());
        for slot in ["biha_node_2", "mine"] {
            fs::create_dir_all(dir.path().join("pg_replslot").join(slot)).expect("made");
        }
        fs::write(dir.path().join("standby.signal"), "").expect("written");
        let marks = ["pg_replslot/biha_node_2", "standby.signal"].map(|name| dir.path().join(name));
        assert_eq!(member_files(dir.path()), marks.into());
    }
}
