//! Steps that start and stop the server.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, bail};
use biha_core::confinement::{NewTablespaces, VARIABLE};
use biha_core::{Mode, NodeId};
use tempfile::TempDir;

use super::confinement::{self, Links};
use super::progress::{ProgressMonitor, await_end, await_ready};
use super::{CommandLine, Work};
use crate::conf::{Parameters, without_biha};
use crate::datadir::{self, PRIVATE_PREFIX};
use crate::hint::{self, bihactl};
use crate::local_server::debian::DebianCluster;
use crate::local_server::{LocalServer, service};
use crate::message_texts::server::FATAL;
use crate::outcome::refused;
use crate::sql::{
    Client, Created, Login, Objects, create_objects, drop_objects, find_leader, hba_mistakes, os_user,
    read_cluster, superuser_session,
};
use crate::tools::{Failed, run_through};
use crate::undo::Undo;
use crate::{files, interrupt, pid_file, ui};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a server that restarts in place may be without its postmaster.pid.
const PID_FILE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long pg_ctl waits for the start of a freshly cloned server.
const CLONE_START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server that shuts down may make no progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the shutdown of a server whose files are going to be put back. Its last checkpoint may have much to write.
const STOP_TIMEOUT: Duration = Duration::from_secs(600);

/// A server that only this process reaches: its socket is in a directory of mode 0700, and it listens on no
/// address. biha is inactive, and [`confinement`] keeps the server away from other servers.
pub struct PrivateServer {
    directory: TempDir,
    server: LocalServer,
    /// The path of its pg_hba.conf below the link [`RULES_ROOT`].
    hba_file: PathBuf,
}

/// The link in the private directory that normally leads to [`OWN_RULES`].
const RULES_ROOT: &str = "root";
const OWN_RULES: &str = "rules";

/// Settings of a server that recovers without readers. Its log must say why it ends, in English.
const RECOVERY: [&str; 3] = ["hot_standby=off", "lc_messages=C", "log_min_messages=warning"];

/// How a recovery has ended.
pub enum Recovery {
    /// The server accepts writes.
    Done(PrivateServer),
    /// It has stopped before. Its log.
    Broken(String),
}

impl PrivateServer {
    pub fn start(server: &LocalServer, timeout: Duration) -> Result<PrivateServer> {
        let private = PrivateServer::new(server)?;
        private.launch(timeout, None, &[])?;
        private.when_ready(timeout)
    }

    /// Starts it so that [`PrivateServer::hba_mistakes`] can check this file.
    fn start_checking(server: &LocalServer, timeout: Duration, hba_file: &Path) -> Result<PrivateServer> {
        let hba_file = fs::canonicalize(hba_file.parent().unwrap_or(hba_file))?
            .join(hba_file.file_name().unwrap_or_default());
        let private =
            PrivateServer { hba_file: hba_file.strip_prefix("/")?.to_owned(), ..PrivateServer::new(server)? };
        private.launch(timeout, None, &[])?;
        private.when_ready(timeout)
    }

    /// The mistakes in the real pg_hba.conf. The server parses the file in its place, because the file can name others by relative paths.
    pub(super) fn hba_mistakes(&self, session: &mut Client) -> Result<Vec<(i32, String)>> {
        self.link_rules("/")?;
        let mistakes = hba_mistakes(session);
        self.link_rules(OWN_RULES)?;
        let prefix = self.directory.path().join(RULES_ROOT).display().to_string();
        Ok(mistakes?.into_iter().map(|(line, text)| (line, text.replace(&prefix, ""))).collect())
    }

    fn link_rules(&self, target: &str) -> Result<()> {
        let [staged, link] = ["link", RULES_ROOT].map(|name| self.directory.path().join(name));
        Ok(symlink(target, &staged).and_then(|()| fs::rename(staged, link))?)
    }

    /// Starts it with the operator's options and libraries, and with sockets in further directories, which only this user can use.
    /// The caller keeps biha inactive.
    pub fn start_with(
        server: &LocalServer,
        timeout: Duration,
        options: &[String],
        sockets: &[String],
    ) -> Result<PrivateServer> {
        let private = PrivateServer::new(server)?;
        private.launch_with(timeout, options, sockets, &[], None)?;
        private.when_ready(timeout)
    }

    /// Starts the recovery of a copy with these settings, and waits until the server accepts readers.
    pub fn start_recovery(
        server: &LocalServer,
        timeout: Duration,
        settings: &[String],
    ) -> Result<PrivateServer> {
        let private = PrivateServer::for_copy(server)?;
        private.launch(timeout, Some(NewTablespaces::Relocated), settings)?;
        private.when_ready(timeout)
    }

    fn when_ready(self, timeout: Duration) -> Result<PrivateServer> {
        await_ready(&self.server.pgdata, timeout)
            .with_context(|| format!("the server did not start; its log says:\n{}", tail(&self.log())))?;
        Ok(self)
    }

    /// Starts a server that has recovery.signal with these settings, and waits for the end of its recovery, however long that
    /// takes.
    pub fn recover(
        server: &LocalServer,
        timeout: Duration,
        tablespaces: NewTablespaces,
        settings: &[String],
    ) -> Result<Recovery> {
        let private = PrivateServer::for_copy(server)?;
        let mut undo = Undo::default();
        let to_stop = server.clone();
        undo.push_needed("stop the server", move || ensure_stopped(&to_stop, STOP_TIMEOUT));
        let (workers, none) = confinement::NO_WORKERS;
        let settings =
            [RECOVERY.map(str::to_owned).as_slice(), &[format!("{workers}={none}")], settings].concat();
        let started = private.launch(timeout, Some(tablespaces), &settings);
        let mut progress = ProgressMonitor::new(&server.pgdata, timeout);
        while !datadir::takes_writes(&server.pgdata)? {
            if datadir::running(&server.pgdata)?.is_none() {
                undo.disarm();
                interrupt::check()?;
                let log = files::read_text(&private.log())?.unwrap_or_default();
                if log.contains(FATAL) {
                    return Ok(Recovery::Broken(log));
                }
                started?;
                bail!("the server has ended; its log says:\n{log}");
            }
            // It may wait for the archive as long as it likes, as only the operator knows how long a file takes.
            progress.poll()?;
        }
        undo.disarm();
        Ok(Recovery::Done(private))
    }

    fn new(server: &LocalServer) -> Result<PrivateServer> {
        let directory = tempfile::Builder::new().prefix(PRIVATE_PREFIX).tempdir()?;
        Ok(PrivateServer { directory, server: server.clone(), hba_file: "hba".into() })
    }

    /// The callers check their copies earlier, but a command may be resumed after any change.
    fn for_copy(server: &LocalServer) -> Result<PrivateServer> {
        confinement::require_library(server)?;
        confinement::require_own_directory(server)?;
        Links::of_copy(&server.pgdata)?.refuse_shared(None)?;
        PrivateServer::new(server)
    }

    fn log(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// The last lines of its log.
    pub fn log_tail(&self) -> String {
        tail(&self.log())
    }

    /// `recovery` is given for a copy, and says where its replay creates tablespaces.
    fn launch(&self, timeout: Duration, recovery: Option<NewTablespaces>, more: &[String]) -> Result<()> {
        let configured = self.server.setting("shared_preload_libraries")?;
        let mut libraries = without_biha(&configured);
        if recovery.is_some() {
            // Another library may insist on being loaded first.
            libraries += if libraries.is_empty() { "biha" } else { ", biha" };
        }
        let options = ["-c".to_owned(), format!("shared_preload_libraries={libraries}")];
        self.launch_with(timeout, &options, &[], more, recovery)
    }

    /// `options` yield to the settings that make the server private, and these to `more`.
    fn launch_with(
        &self,
        timeout: Duration,
        options: &[String],
        sockets: &[String],
        more: &[String],
        recovery: Option<NewTablespaces>,
    ) -> Result<()> {
        let PrivateServer { directory, server, hba_file } = self;
        fs::create_dir_all(directory.path().join(OWN_RULES).join(hba_file.parent().unwrap_or(hba_file)))?;
        self.link_rules(OWN_RULES)?;
        let hba = directory.path().join(RULES_ROOT).join(hba_file);
        fs::write(&hba, "local all all trust\n")?;
        let sockets = [&[directory.path().display().to_string()], sockets].concat();
        let overrides = [
            "listen_addresses=".to_owned(),
            format!("unix_socket_directories={}", sockets.join(",")),
            "unix_socket_permissions=0700".to_owned(),
            format!("hba_file={}", hba.display()),
        ];
        let mut options = [&server.options(), options].concat();
        let confining = confinement::SETTINGS.into_iter().chain(recovery.map(|_| confinement::NO_ARCHIVING));
        let confining = confining.map(|(name, value)| format!("{name}={value}"));
        let settings = overrides.into_iter().chain(confining).chain(more.iter().cloned());
        options.extend(settings.flat_map(|setting| ["-c".to_owned(), setting]));
        pg_ctl_start(server, &self.log(), timeout, &options, recovery)
    }

    /// How to connect to it as `user`.
    pub fn login(&self, user: &str) -> Result<Login> {
        let server = datadir::running(&self.server.pgdata)?.context("the server has stopped")?;
        let hosts = vec![(self.directory.path().display().to_string(), server.port)];
        Ok(Login { hosts, ..Login::of_user(user.to_owned()) })
    }

    pub fn stop(self) -> Result<()> {
        stop(&self.server, "fast")
    }
}

/// Stops a server and waits for its exit, as long as it makes progress.
pub fn stop(server: &LocalServer, mode: &str) -> Result<()> {
    let pgdata = &server.pgdata;
    let before = datadir::running(pgdata)?;
    pid_file::check_before_signal(pgdata)?;
    let mut command = server.tools.command("pg_ctl");
    let result = run_through(command.args(["stop", "-w", "-m", mode, "-D"]).arg(pgdata)).map(drop);
    match before.filter(|_| is_slow(&result)) {
        Some(server) => await_end(pgdata, server.pid, IDLE_TIMEOUT),
        None => result,
    }
}

fn is_alive(pgdata: &Path, pid: u32) -> Result<bool> {
    Ok(datadir::running(pgdata)?.is_some_and(|server| server.pid == pid))
}

/// Makes sure that no server runs in the directory. It also waits for one that is ending already.
fn ensure_stopped(server: &LocalServer, timeout: Duration) -> Result<()> {
    let pgdata = &server.pgdata;
    if datadir::running(pgdata)?.is_none() {
        return Ok(());
    }
    pid_file::check_before_signal(pgdata)?;
    let limit = timeout.as_secs().to_string();
    ui::say(&format!("stopping the server; waiting up to {limit} s for it to exit"));
    let mut command = server.tools.command("pg_ctl");
    match run_through(command.args(["stop", "-w", "-m", "fast", "-t", &limit, "-D"]).arg(pgdata)) {
        Err(error) if datadir::running(pgdata)?.is_some() => {
            bail!("{error:#}")
        }
        // pg_ctl fails if the server has already exited, which is no error here.
        _ => Ok(()),
    }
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

fn pg_ctl_start(
    server: &LocalServer,
    log: &Path,
    timeout: Duration,
    options: &[String],
    recovery: Option<NewTablespaces>,
) -> Result<()> {
    let pgdata = &server.pgdata;
    let mut command = server.pg_ctl_starting("start", log, timeout)?;
    command.envs(recovery.map(|tablespaces| (VARIABLE, tablespaces.name())));
    command.args(["-o", &hint::join(options)]);
    let result = check_start_result(run_through(&mut command).map(drop), pgdata);
    result.with_context(|| format!("the server did not start; its log says:\n{}", tail(log)))
}

/// Has a program failed only because it waited no longer?
fn is_slow(result: &Result<()>) -> bool {
    let failed = result.as_ref().err().and_then(|error| error.downcast_ref::<Failed>());
    failed.is_some_and(Failed::has_stopped_waiting)
}

/// Judges the result of a program that has started a server. A timeout of that program is no error if the server is still recovering.
fn check_start_result(result: Result<()>, pgdata: &Path) -> Result<()> {
    let lives = is_slow(&result) && datadir::running(pgdata)?.is_some();
    if lives { Ok(()) } else { result.and_then(|()| expect_running(pgdata)) }
}

/// After a program that starts servers: pg_ctl of PostgreSQL 18 reports success when a server that last stopped as a standby
/// does not start.
fn expect_running(pgdata: &Path) -> Result<()> {
    let start = Instant::now();
    // A restart in place has no postmaster.pid for a moment.
    while datadir::running(pgdata)?.is_none() {
        if start.elapsed() > PID_FILE_TIMEOUT {
            bail!("no server runs in {}", pgdata.display());
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
    Ok(())
}

fn tail(log: &Path) -> String {
    const MAX_BYTES: u64 = 64 << 10;
    let bytes = crate::files::read_end(log, MAX_BYTES).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(12)..].join("\n")
}

/// Warns about the tables that lose their rows once the server is a member.
pub fn warn_of_unlogged_tables(login: &Login) -> Result<()> {
    for (database, count) in crate::sql::unlogged_tables(login)? {
        ui::warn(
            &format!("database \"{database}\" has {count} unlogged tables"),
            "biha starts every server as a standby: unlogged tables are empty after each restart.",
        );
    }
    Ok(())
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
        let server = match self.hba_file.as_ref().filter(|file| file.exists()) {
            Some(file) => PrivateServer::start_checking(&self.server, self.timeout, file)?,
            None => PrivateServer::start(&self.server, self.timeout)?,
        };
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
        warn_of_unlogged_tables(&login)?;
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
                *private.borrow_mut() = Some(PrivateServer::start(&server, timeout)?);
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
        let last = loop {
            let last = match self.own_state() {
                Ok(state) if state == wanted => return Ok(()),
                Ok(state) => state,
                Err(_) if sessions.are_all_that_is_missing(|| self.streams_as(wanted)) => {
                    ui::say(&format!("node {} {ONLY_SESSIONS_ARE_MISSING}", self.node.id));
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
            "node {} is not {wanted} but {last}, and has shown no progress for {} s\nHINT:  The server \
             runs; look at its log and at: {}",
            self.node.id,
            self.timeout.as_secs(),
            bihactl("status").on(&self.server.pgdata)
        )))
    }

    /// Does the leader say that the node is in this state, and has replayed what it was sent?
    fn streams_as(&self, wanted: &str) -> Result<bool> {
        let leader = self.leader.as_ref().context("no leader is known")?;
        let (_, view) = find_leader(&leader.login)?.context("there is no leader now")?;
        let node = view.member(self.node.id).context("no member")?;
        let has_replayed = node.least_replay_lag().is_some_and(|bytes| bytes < LITTLE_WAL);
        Ok(node.state.as_deref() == Some(wanted) && has_replayed)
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

/// Starts the server as it is started here: Debian's clusters with their own environment and options.
pub fn start_server(server: &LocalServer, log: &Path, timeout: Duration, more: &[String]) -> Result<()> {
    match cluster(server, log) {
        Some(cluster) => {
            check_start_result(service::start(&cluster, &server.pgdata, timeout), &server.pgdata)
                .with_context(|| format!("the server did not start; its log says:\n{}", tail(log)))
        }
        None => {
            let options = [server.options(), more.to_vec()].concat();
            pg_ctl_start(server, log, timeout, &options, None)
        }
    }
}

/// The server's cluster, if it is one of Debian's; pg_ctlcluster knows no other log than the cluster's own.
fn cluster(server: &LocalServer, log: &Path) -> Option<DebianCluster> {
    server.debian().filter(|cluster| cluster.log() == log)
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
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::pid_file::tests::Occupant;
    use crate::tools::Tools;

    /// A server in this directory, with this script in the place of pg_ctl.
    fn server(dir: &Path, script: &str) -> LocalServer {
        let program = dir.join("pg_ctl");
        fs::write(&program, format!("#!/bin/sh\n{script}\n")).expect("written");
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("mode");
        LocalServer {
            tools: Tools { bindir: dir.to_owned(), version: 15 },
            pgdata: dir.to_owned(),
            config_file: dir.join("postgresql.conf"),
        }
    }

    #[test]
    fn a_server_that_does_not_end_is_told_of_with_what_to_do() {
        let dir = tempfile::tempdir().expect("directory");
        let wait = Duration::from_secs(7);
        ensure_stopped(&server(dir.path(), "exit 1"), wait).expect("none runs");
        let _server = Occupant::start(dir.path(), "postgres");
        let runs_on = server(dir.path(), "echo \"$*\"; echo not yet >&2; exit 1");
        let error = format!("{:#}", ensure_stopped(&runs_on, wait).expect_err("it runs on"));
        assert!(error.contains("stop -w -m fast -t 7 -D"), "{error}");
        assert!(error.contains("not yet"), "{error}");
        ensure_stopped(&server(dir.path(), "rm \"$8\"/postmaster.pid; exit 1"), wait)
            .expect("it ended by itself");
    }

    #[test]
    fn a_start_that_left_no_server_has_failed() {
        let dir = tempfile::tempdir().expect("directory");
        let log = dir.path().join("log");
        let start =
            |script: &str| pg_ctl_start(&server(dir.path(), script), &log, Duration::from_secs(7), &[], None);
        let error = format!("{:#}", start("echo 'FATAL:  no room' >\"$8\"; exit 0").expect_err("none runs"));
        assert!(error.contains("did not start") && error.contains("FATAL:  no room"), "{error}");
        let _server = Occupant::start(dir.path(), "postgres");
        start("exit 0").expect("it runs");
        start("exit 1").expect_err("it is not known why");
        let slow = "echo 'pg_ctl: server did not start in time' >&2; exit 1";
        start(slow).expect("it goes on recovering");
    }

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
