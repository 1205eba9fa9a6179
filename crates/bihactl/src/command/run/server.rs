//! Runs the server, as its parent and maybe as the first process of a container.

use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use biha_io::routing::SOCKET_VARIABLE;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, WaitStatus, getpid, kill_process, pidfd_open, set_child_subreaper,
    wait,
};
use signal_hook::consts::SIGHUP;

use super::configuration::Configuration;
use super::environment::Environment;
use super::volume;
use crate::connect::{self, own_server};
use crate::directory_state::DirectoryState;
use crate::host::datadir;
use crate::local_server::LocalServer;
use crate::local_server::arguments::Arguments;
use crate::ops::switchover;
use crate::sql::read_view;
use crate::{files, interrupt, ui};

/// Poll interval for changes that no event announces.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the operator's files are checked for changes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of the switchover before a stop. Kubernetes waits 30 s before it kills.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the local server may take to report whether it leads.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// A server that still runs after this time is told again to stop: it may have been restarting in place.
const STOP_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How long the processes of a killed server may keep running before they are killed, too.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(10);
/// Variables that the server does not need, and that should not be readable in its environment.
const SECRETS: [&str; 2] = ["POSTGRES_PASSWORD", "PGPASSWORD"];

/// The server of a data directory.
pub struct Server<'a> {
    local: &'a LocalServer,
    environment: &'a Environment,
    arguments: &'a Arguments,
    program: PathBuf,
    pgdata: PathBuf,
    /// The socket at which the server reports to the forwarding ports.
    routing_socket: Option<String>,
}

/// The server while it runs.
struct Running {
    pid: Pid,
    pidfd: OwnedFd,
}

/// Why the supervision of a server has ended.
enum End {
    Exited(WaitStatus),
    StopRequested,
    /// It has restarted in place with files that no longer load biha.
    WithoutBiha,
}

impl<'a> Server<'a> {
    /// A server with these further options.
    pub fn new(local: &'a LocalServer, environment: &'a Environment, arguments: &'a Arguments) -> Server<'a> {
        let (program, pgdata) = (local.tools.bindir.join("postgres"), local.pgdata.clone());
        Server { local, environment, arguments, program, pgdata, routing_socket: None }
    }

    /// Makes the server report to the forwarding ports at this socket.
    pub fn reporting_at(self, routing_socket: Option<String>) -> Server<'a> {
        Server { routing_socket, ..self }
    }

    /// Runs the server until a stop is requested or the server exits.
    pub fn run(&self) -> Result<()> {
        // The processes of a killed server come to this one, also where it is not the first of a container.
        set_child_subreaper(Some(getpid()))?;
        let reload = Arc::new(AtomicBool::new(false));
        interrupt::leave_out_hangup();
        signal_hook::flag::register(SIGHUP, Arc::clone(&reload))?;
        loop {
            let mut configuration = Configuration::prepare(self.local, self.environment, self.arguments)?;
            let server = self.start(&configuration)?;
            let status = match self.supervise(&server, &mut configuration, &reload) {
                End::Exited(status) => status,
                End::StopRequested => return self.stop(&server),
                End::WithoutBiha => {
                    ui::say(
                        "the server has restarted with configuration files that do not load biha: stopping it",
                    );
                    server.shut_down();
                    interrupt::check()?;
                    continue;
                }
            };
            let was_ready = datadir::is_ready(&self.pgdata)?;
            match (status.terminating_signal(), status.exit_status()) {
                // Whatever kills a server that is still starting would do so again and again.
                (Some(signal), _) if was_ready => {
                    ui::say(&format!("the server was killed by signal {signal}: starting it again"));
                    self.await_rest()?;
                }
                (Some(signal), _) => bail!("the server was killed by signal {signal} while it started"),
                (None, Some(0)) => {
                    ui::say("the server was stopped");
                    return Ok(());
                }
                (None, status) => bail!("the server exited with status {}", status.unwrap_or_default()),
            }
        }
    }

    fn supervise(&self, server: &Running, configuration: &mut Configuration, reload: &AtomicBool) -> End {
        let mut checked_start = self.last_start();
        let (mut refreshed, mut reported) = (Instant::now(), None);
        loop {
            if let Some(status) = reap(Some(server.pid)) {
                return End::Exited(status);
            }
            if interrupt::requested() {
                return End::StopRequested;
            }
            // A restart in place reads the files again. If they have an error, the server exits.
            let start = self.last_start();
            if start.is_some() && start != checked_start {
                checked_start = start;
                if configuration.lacks_biha().is_ok_and(|lacks| lacks) {
                    return End::WithoutBiha;
                }
            }
            let mut reloads = reload.swap(false, Ordering::Relaxed);
            if reloads || refreshed.elapsed() > REFRESH_INTERVAL {
                refreshed = Instant::now();
                let result = configuration.refresh().map_err(|error| format!("{error:#}"));
                reloads |= result == Ok(true);
                let error = result.err();
                if let Some(text) = error.as_ref().filter(|_| error != reported) {
                    ui::warn(text, "The server keeps its previous configuration.");
                }
                reported = error;
            }
            if reloads {
                server.signal(Signal::HUP);
            }
            server.pause();
        }
    }

    /// Identifies the server's last start, also one in place: the inode of postmaster.pid, and the time in its third line.
    fn last_start(&self) -> Option<(u64, String)> {
        let file = self.pgdata.join("postmaster.pid");
        let text = files::read_text(&file).ok()??;
        Some((fs::metadata(file).ok()?.ino(), text.lines().nth(2)?.to_owned()))
    }

    fn start(&self, configuration: &Configuration) -> Result<Running> {
        volume::correct_lock_files(&self.pgdata)?;
        let mut command = Command::new(&self.program);
        command.args(configuration.words()).env("PGDATA", &self.pgdata);
        command.envs(self.routing_socket.iter().map(|name| (SOCKET_VARIABLE, name)));
        for name in SECRETS {
            command.env_remove(name);
        }
        // Ctrl-C is for this process, which performs a switchover first.
        let child = command.process_group(0).spawn();
        let child = child.with_context(|| format!("could not run \"{}\"", self.program.display()))?;
        let pid = Pid::from_child(&child);
        Ok(Running { pid, pidfd: pidfd_open(pid, PidfdFlags::empty())? })
    }

    /// Performs a switchover if this node leads, and stops the server.
    fn stop(&self, server: &Running) -> Result<()> {
        // From here on nothing interrupts the rest.
        interrupt::ignore();
        if self.can_switch_over() {
            let request = switchover::Request { timeout: SWITCHOVER_TIMEOUT, ..Default::default() };
            if let Err(error) = switchover::perform(&own_server(&self.pgdata), &request) {
                ui::say(&format!("could not switch over before stopping: {error:#}"));
            }
        }
        ui::say("stopping the server");
        server.shut_down();
        Ok(())
    }

    /// Does this node lead, and could another one take over soon? A switchover would accept writes while a lagging follower catches up, and
    /// the container may be killed before. A shutdown stops the writes, and sends the rest of the WAL at once.
    fn can_switch_over(&self) -> bool {
        let view = || {
            let mut client = connect::login(&own_server(&self.pgdata))?.connect_within(QUERY_TIMEOUT)?;
            client.set_timeout(QUERY_TIMEOUT)?;
            read_view(&mut client)
        };
        view().is_ok_and(|(view, standby)| {
            !standby
                && view.writable()
                && switchover::target(&view, None)
                    .is_ok_and(|target| target.and_then(switchover::readiness::to_receive).is_none())
        })
    }

    /// Waits until the other processes of a killed server have ended. Its controller tells the other nodes of its end, and no new
    /// server could start before.
    fn await_rest(&self) -> Result<()> {
        let begin = Instant::now();
        loop {
            while reap(None).is_some() {}
            let left = self.processes();
            if left.is_empty() {
                return Ok(());
            }
            if begin.elapsed() > ORPHAN_TIMEOUT {
                for pid in left {
                    // It may have ended meanwhile.
                    let _ = kill_process(pid, Signal::KILL);
                }
            }
            interrupt::pause(POLL_INTERVAL / 5)?;
        }
    }

    /// The server's processes: those of its program that work in its data directory.
    fn processes(&self) -> Vec<Pid> {
        let (Ok(pgdata), Ok(program)) = (fs::canonicalize(&self.pgdata), fs::canonicalize(&self.program))
        else {
            return Vec::new();
        };
        procfs::process::all_processes()
            .into_iter()
            .flatten()
            .flatten()
            .filter(|process| {
                process.cwd().is_ok_and(|cwd| cwd == pgdata) && process.exe().is_ok_and(|exe| exe == program)
            })
            .filter_map(|process| Pid::from_raw(process.pid))
            .collect()
    }
}

impl Running {
    /// Requests a fast shutdown, and waits for its end.
    fn shut_down(&self) {
        loop {
            self.signal(Signal::INT);
            let told = Instant::now();
            while told.elapsed() < STOP_RETRY_INTERVAL {
                if reap(Some(self.pid)).is_some() {
                    return;
                }
                self.pause();
            }
        }
    }

    fn signal(&self, signal: Signal) {
        // It may have ended meanwhile. It has not been reaped, so the PID is still its own.
        let _ = kill_process(self.pid, signal);
    }

    /// Waits for the server's exit, a signal, or the next poll.
    fn pause(&self) {
        let limit = Timespec::try_from(POLL_INTERVAL).ok();
        let _ = poll(&mut [PollFd::from_borrowed_fd(self.pidfd.as_fd(), PollFlags::IN)], limit.as_ref());
    }
}

/// Keeps the container alive while `bihactl upgrade` keeps the server stopped. Returns false if a stop is requested.
pub fn await_upgrade(pgdata: &Path) -> bool {
    if is_stopped_by_upgrade(pgdata) {
        ui::say("waiting for \"bihactl upgrade\"; if that command has ended, repeat it in this container");
    }
    while is_stopped_by_upgrade(pgdata) && interrupt::pause(POLL_INTERVAL / 5).is_ok() {
        // The temporary servers become children of a container's first process.
        while reap(None).is_some() {}
    }
    !interrupt::requested()
}

fn is_stopped_by_upgrade(pgdata: &Path) -> bool {
    DirectoryState::of(pgdata).iter().any(|state| match state {
        DirectoryState::StoppedByUpgrade => true,
        DirectoryState::UnfinishedRestore(_)
        | DirectoryState::UpgradeInProgress
        | DirectoryState::Off { .. } => false,
    })
}

/// Takes note of children that have ended, as the first process of a container has to for all orphans. Gives the status of `wanted`,
/// or of any if that is `None`.
fn reap(wanted: Option<Pid>) -> Option<WaitStatus> {
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if wanted.is_none_or(|wanted| wanted == pid) {
            return Some(status);
        }
    }
    None
}
