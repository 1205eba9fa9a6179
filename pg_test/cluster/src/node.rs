//! One server: how an operator starts, stops and loses it, and what can be seen of it.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use biha_pgdata::paths;
use rustix::process::Signal;

use crate::client::{self, Address, Rows, Session};
use crate::process::{self, Process};
use crate::run::{Runner, run, run_until_stalled};
use crate::wait::{LONG_ENOUGH, poll_servers, wait_for, wait_until};

/// Options that only the real run of pg_rewind has, and not the dry run before it.
pub const REWIND: &str = "--no-sync --progress";
/// pg_rewind says this right before its first change.
pub const CHANGES: &str = "need to copy";

/// How long any answer of a healthy server may take.
const ANSWER: Duration = LONG_ENOUGH;
/// How long it may take to say what it is. One that is cut off is asked in vain, and others are asked after it.
const STATUS: Duration = Duration::from_secs(10);
/// pg_ctl's own timeout in seconds, which never expires: [`run_until_stalled`] ends the wait.
const PG_CTL_SECONDS: &str = "86400";

/// pg_ctl's ways of stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// Waits for clients to leave.
    Smart,
    /// Ends sessions, writes a checkpoint.
    Fast,
    /// Like a crash.
    Immediate,
}

impl StopMode {
    fn name(self) -> &'static str {
        match self {
            StopMode::Smart => "smart",
            StopMode::Fast => "fast",
            StopMode::Immediate => "immediate",
        }
    }
}

/// A row of `biha.status_v`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Number of the node that the row describes.
    pub id: u32,
    /// The leader that this node knows.
    pub leader: Option<u32>,
    /// Its term.
    pub term: u32,
    /// Is the node heard from?
    pub online: bool,
    /// Its state: LEADER_RW, FOLLOWER, …
    pub state: String,
}

/// One server.
#[derive(Clone, Debug)]
pub struct Node {
    /// `biha.id`, from 1.
    pub id: u32,
    /// Where the server listens.
    pub address: Address,
    /// Port of the control channel.
    pub control_port: u16,
    /// The data directory.
    pub data: PathBuf,
    /// The server's log, outside the data directory: pg_rewind removes what the source lacks.
    pub log: PathBuf,
    /// How its programs are run.
    pub runner: Runner,
    /// Where PostgreSQL's programs are.
    pub bindir: PathBuf,
    /// The postmaster that was last seen in the lock file, or 0. A restart in place removes the file and keeps the process.
    pub last_postmaster: Arc<AtomicI32>,
}

impl Node {
    /// One of PostgreSQL's programs, to be run on this node.
    pub fn program(&self, name: &str) -> Command {
        self.runner.command(self.bindir.join(name))
    }

    fn pg_ctl(&self, action: &str, options: &[&str]) -> Result<String> {
        let mut command = self.program("pg_ctl");
        command.arg(action).arg("-D").arg(&self.data).arg("-l").arg(&self.log);
        run_until_stalled(command.args(["-t", PG_CTL_SECONDS]).args(options), LONG_ENOUGH)
    }

    /// `pg_ctl start`, until the server answers.
    pub fn start(&self) -> Result<()> {
        self.start_with(&["-w"])
    }

    /// Starts the server unless it runs. One that restarts in place has no lock file for a moment, but is not down.
    pub fn start_if_down(&self) -> Result<()> {
        let is_down = wait_until(&format!("node {} to run or to be gone", self.id), LONG_ENOUGH, || {
            let is_down = !self.lock_file().is_some_and(process::alive);
            ensure!(!is_down || self.is_gone(), "it has processes, but no lock file");
            Ok(is_down)
        })?;
        if is_down { self.start() } else { Ok(()) }
    }

    /// `pg_ctl start` with a setting (`name=value`) on the server's command line, where no file overrules it.
    pub fn start_with_setting(&self, setting: &str) -> Result<()> {
        self.start_with(&["-w", "-o", &format!("-c {setting}")])
    }

    /// `pg_ctl start` that does not wait for the server.
    pub fn start_unawaited(&self) -> Result<()> {
        self.start_with(&["-W"])
    }

    fn start_with(&self, options: &[&str]) -> Result<()> {
        if let Some(pid) = self.lock_file().filter(|pid| !process::alive(*pid)) {
            process::wait_reaped(pid, ANSWER)?;
        }
        // Without -p, pg_ctl first runs "postgres -V".
        let server = self.bindir.join("postgres").display().to_string();
        let said = self.pg_ctl("start", &[&["-p", &server], options].concat())?;
        // If a server that last stopped as a standby does not start, pg_ctl of PostgreSQL 18 says this and reports
        // success.
        ensure!(!said.contains("because of recovery target settings"), "the server did not start: {said}");
        // This remembers the new process.
        self.postmaster();
        Ok(())
    }

    /// `pg_ctl stop`, until the server is gone.
    pub fn stop(&self, mode: StopMode) -> Result<()> {
        self.pg_ctl("stop", &["-w", "-m", mode.name()])?;
        // pg_ctl returns when the lock file is gone, a moment before the process ends.
        self.last_postmaster.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// `pg_ctl restart`.
    pub fn restart(&self, mode: StopMode) -> Result<()> {
        self.pg_ctl("restart", &["-w", "-m", mode.name()]).map(drop)
    }

    /// `pg_ctl promote`, as an operator does who does not know about biha.
    pub fn promote(&self) -> Result<()> {
        self.pg_ctl("promote", &["-w"]).map(drop)
    }

    /// The postmaster's process, if the server runs or restarts in place.
    pub fn postmaster(&self) -> Option<i32> {
        if let Some(pid) = self.lock_file() {
            self.last_postmaster.store(pid, Ordering::Relaxed);
            return Some(pid).filter(|pid| process::alive(*pid));
        }
        Some(self.last_postmaster.load(Ordering::Relaxed)).filter(|pid| process::works_in(*pid, &self.data))
    }

    /// The process in postmaster.pid, living or not.
    fn lock_file(&self) -> Option<i32> {
        let text = fs::read_to_string(self.data.join("postmaster.pid")).ok()?;
        text.lines().next()?.trim().parse().ok()
    }

    fn running_postmaster(&self) -> Result<i32> {
        self.postmaster().with_context(|| format!("node {} does not run", self.id))
    }

    /// All processes of the server and what it started.
    pub fn processes(&self) -> Vec<Process> {
        process::in_directory(&self.data)
    }

    /// Has every process of the server ended? This may be false for a moment while another server's process exits.
    pub fn is_gone(&self) -> bool {
        process::remaining_in(&self.data).is_empty()
    }

    /// Processes whose title contains `title`, such as `walsender` or `biha controller`.
    pub fn processes_titled(&self, title: &str) -> Vec<Process> {
        self.processes().into_iter().filter(|process| process.title.contains(title)).collect()
    }

    /// Signals the postmaster, as a service manager or `docker stop` does.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        process::signal(self.running_postmaster()?, signal)
    }

    /// kill -9 of the postmaster alone. Its children notice that by themselves.
    pub fn kill_postmaster(&self) -> Result<()> {
        self.signal(Signal::KILL)
    }

    /// kill -9 of the one process with this title.
    pub fn kill_titled(&self, title: &str) -> Result<()> {
        let found = self.processes_titled(title);
        let process = found.first().with_context(|| format!("node {}: no process '{title}'", self.id))?;
        process::signal(process.pid, Signal::KILL)
    }

    /// Lets the server end at once (SIGQUIT), so that it removes its shared memory. What a killed server leaves in
    /// /dev/shm stays there until the machine is restarted.
    pub fn quit(&self) {
        let Some(postmaster) = self.postmaster() else { return };
        process::thaw_all(&self.data).ok();
        process::signal(postmaster, Signal::QUIT).ok();
        // A server that does not end in time is killed by the caller.
        process::wait_reaped(postmaster, Duration::from_secs(2)).ok();
    }

    /// Removes the System V segment that a killed server has left. The seventh line of its lock file has the key and the ID.
    pub fn remove_shared_memory(&self) {
        let lock_file = fs::read_to_string(self.data.join("postmaster.pid")).unwrap_or_default();
        if let Some(id) = lock_file.lines().nth(6).and_then(|line| line.split_whitespace().nth(1)) {
            // The segment is gone if the server was started again, or if the lock file is a copy.
            run(Command::new("ipcrm").args(["-m", id])).ok();
        }
    }

    /// kill -9 of all processes of the node. Unlike after a power loss, what they have written stays in the page
    /// cache.
    pub fn kill_all(&self) -> Result<()> {
        process::kill_all(&self.data)
    }

    /// Stops all processes of the node (SIGSTOP), as when a virtual machine is paused.
    pub fn freeze(&self) -> Result<()> {
        process::freeze_all(&self.data)
    }

    /// Ends a freeze.
    pub fn thaw(&self) -> Result<()> {
        process::thaw_all(&self.data)
    }

    /// Waits until no process is left. After kill -9 of the postmaster the others must end by themselves.
    pub fn wait_gone(&self, timeout: Duration) -> Result<()> {
        wait_until(&format!("end of all processes of node {}", self.id), timeout, || {
            match process::remaining_in(&self.data).as_slice() {
                [] => Ok(()),
                left => Err(format!("{left:?}")),
            }
        })
    }

    /// Waits until the server accepts connections and answers.
    pub fn wait_answers(&self, timeout: Duration) -> Result<()> {
        wait_until(&format!("an answer of node {}", self.id), timeout, || self.query("SELECT 1").map(drop))
    }

    /// Rows of a query in database postgres, as superuser.
    pub fn query(&self, sql: &str) -> Result<Rows> {
        client::query(&self.address, "postgres", sql, ANSWER)
    }

    /// Gives a setting of the server another value, and waits until the postmaster has read it and signaled its children.
    pub fn set(&self, setting: &str, value: &str) -> Result<()> {
        let session = Session::open(&self.address, "postgres", ANSWER)?;
        session.query(&format!("ALTER SYSTEM SET {setting} = '{value}'"))?;
        let before = client::single(session.query("SELECT pg_conf_load_time() WHERE pg_reload_conf()")?)?;
        // A reload of files with an error may leave the time as it is.
        let reloaded = format!(
            "SELECT pg_conf_load_time() <> '{before}' OR EXISTS (SELECT FROM pg_file_settings WHERE error IS NOT NULL)"
        );
        wait_for(&format!("node {} to reload its settings", self.id), ANSWER, || {
            // The session ends if the new value makes the server restart.
            session.query(&reloaded).and_then(client::single).map_or(true, |answer| answer == "t")
        })
    }

    /// Rows of a query in biha_db, as superuser.
    pub fn biha(&self, sql: &str) -> Result<Rows> {
        client::query(&self.address, "biha_db", sql, ANSWER)
    }

    /// A query's single value.
    pub fn value(&self, sql: &str) -> Result<String> {
        client::single(self.query(sql)?)
    }

    /// A single value from biha_db.
    pub fn biha_value(&self, sql: &str) -> Result<String> {
        client::single(self.biha(sql)?)
    }

    /// Waits until a query's single value is `wanted`. `what` says what is awaited.
    pub fn wait_value(&self, what: &str, sql: &str, wanted: &str, timeout: Duration) -> Result<()> {
        poll_servers(what, timeout, || expect_value(self.value(sql)?, wanted))
    }

    /// [`Node::wait_value`] in biha_db.
    pub fn wait_biha_value(&self, what: &str, sql: &str, wanted: &str, timeout: Duration) -> Result<()> {
        poll_servers(what, timeout, || expect_value(self.biha_value(sql)?, wanted))
    }

    /// `biha.status_v` as this node sees it.
    pub fn status(&self) -> Result<Vec<Status>> {
        let sql = "SELECT id, leader_id, term, online, state FROM biha.status_v ORDER BY id";
        let rows = client::query(&self.address, "biha_db", sql, STATUS)?;
        rows.into_iter()
            .map(|row| {
                let field = |n: usize| row[n].as_deref();
                Ok(Status {
                    id: field(0).context("id is null")?.parse()?,
                    leader: field(1).map(str::parse).transpose()?,
                    term: field(2).unwrap_or("0").parse()?,
                    online: field(3) == Some("t"),
                    state: field(4).unwrap_or_default().to_string(),
                })
            })
            .collect()
    }

    /// This node's own row of its status.
    pub fn own_status(&self) -> Result<Status> {
        let own = self.status()?.into_iter().find(|status| status.id == self.id);
        own.with_context(|| format!("node {} is not in its own status", self.id))
    }

    /// Waits until the node says of itself that it is in one of these states.
    pub fn wait_state(&self, states: &[&str], timeout: Duration) -> Result<Status> {
        poll_servers(&format!("node {} in {states:?}", self.id), timeout, || {
            let own = self.own_status()?;
            ensure!(states.contains(&own.state.as_str()), "it is {own:?}");
            Ok(own)
        })
    }

    /// Is the server in recovery, that is, no leader?
    pub fn in_recovery(&self) -> Result<bool> {
        Ok(self.value("SELECT pg_is_in_recovery()")? == "t")
    }

    /// The timeline that the server writes, or receives.
    pub fn timeline(&self) -> Result<u32> {
        let sql = "SELECT CASE WHEN pg_is_in_recovery()
                THEN (SELECT received_tli FROM pg_stat_wal_receiver)
                ELSE ('x' || substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8))::bit(32)::int
            END";
        Ok(self.value(sql)?.parse()?)
    }

    /// The rows of `biha.history()` as text.
    pub fn history(&self) -> Result<Rows> {
        self.biha("SELECT h::text FROM biha.history() h")
    }

    /// Stops the WAL senders (SIGSTOP), so that no other node gets what the leader writes from now on, while
    /// everything else goes on. Gives their process ids.
    pub fn freeze_walsenders(&self) -> Result<Vec<i32>> {
        let senders = self.processes_titled("walsender");
        ensure!(!senders.is_empty(), "node {} has no walsender", self.id);
        for sender in &senders {
            process::signal(sender.pid, Signal::STOP)?;
        }
        Ok(senders.iter().map(|sender| sender.pid).collect())
    }

    /// Moves the secrets to where releases before 0.8.0 keep them.
    pub fn use_former_place_of_secrets(&self) -> Result<()> {
        for secret in paths::ALL_SECRETS.into_iter().filter(|secret| self.data.join(secret).exists()) {
            std::fs::rename(self.data.join(secret), self.data.join(paths::former_place(secret)))?;
        }
        Ok(())
    }

    /// Makes replication asynchronous, unless it is.
    pub fn choose_asynchronous(&self) -> Result<()> {
        if self.biha_value("SELECT max(sync_standbys) FROM biha.config()")? != "0" {
            self.biha("SELECT biha.set_durability('async')")?;
        }
        Ok(())
    }

    /// Lets this leader acknowledge commits that no other node receives. Returns the process IDs of its stopped WAL senders.
    pub fn stop_replicating(&self) -> Result<Vec<i32>> {
        self.choose_asynchronous()?;
        self.freeze_walsenders()
    }

    /// The log's size now. [`Node::log_since`] gives what is written after that.
    pub fn log_mark(&self) -> u64 {
        fs::metadata(&self.log).map_or(0, |metadata| metadata.len())
    }

    /// What was written to the log after `mark`.
    pub fn log_since(&self, mark: u64) -> Result<String> {
        let log = fs::read(&self.log)?;
        let new = log.get(usize::try_from(mark)?..).context("the log is shorter than it was")?;
        Ok(String::from_utf8_lossy(new).into_owned())
    }

    /// Waits for a line with `text` in the log, written after `mark`.
    pub fn wait_log(&self, mark: u64, text: &str, timeout: Duration) -> Result<()> {
        wait_for(&format!("'{text}' in the log of node {}", self.id), timeout, || {
            self.log_since(mark).is_ok_and(|log| log.contains(text))
        })
    }

    /// What a reader of a failed test needs: status, processes, end of the log.
    pub fn dump(&self) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        // Lines about the oracle's clients are left out, because there are very many of them.
        let lines: Vec<&str> = log.lines().filter(|line| !line.contains("] client backend ")).collect();
        let tail = lines[lines.len().saturating_sub(60)..].join("\n    ");
        let limit = Duration::from_secs(2);
        let status = client::query(&self.address, "biha_db", "SELECT s::text FROM biha.status_v s", limit);
        let status = match status {
            Ok(rows) => rows.into_iter().flatten().flatten().collect::<Vec<_>>().join(" "),
            Err(error) => format!("{error:#}"),
        };
        let titles: Vec<String> =
            self.processes().iter().map(|p| format!("{} {} {}", p.pid, p.state, p.title)).collect();
        format!(
            "== node {} ({}:{}, {})\n  status: {status}\n  processes: {}\n  log:\n    {tail}\n",
            self.id,
            self.address.host,
            self.address.port,
            self.data.display(),
            titles.join("; "),
        )
    }

    /// Writes lines to the end of a configuration file of the data directory.
    pub fn append(&self, file: &str, lines: &str) -> Result<()> {
        self.edit(file, |text| format!("{text}{lines}"))
    }

    /// Writes lines to the beginning of a configuration file of the data directory.
    pub fn prepend(&self, file: &str, lines: &str) -> Result<()> {
        self.edit(file, |text| format!("{lines}{text}"))
    }

    /// Changes a configuration file of the data directory.
    pub fn edit(&self, file: &str, edit: impl FnOnce(&str) -> String) -> Result<()> {
        let path = self.data.join(file);
        let text = fs::read_to_string(&path).with_context(|| format!("could not read {}", path.display()))?;
        fs::write(&path, edit(&text)).with_context(|| format!("could not write {}", path.display()))
    }

    /// Fails if the postmaster is another process than `pid`.
    pub fn expect_postmaster(&self, pid: i32) -> Result<()> {
        match self.postmaster() {
            Some(now) if now == pid => Ok(()),
            now => bail!("node {}: the postmaster was {pid}, now {now:?}", self.id),
        }
    }
}

fn expect_value(value: String, wanted: &str) -> Result<()> {
    ensure!(value == wanted, "the value is {value}, and not {wanted}");
    Ok(())
}
