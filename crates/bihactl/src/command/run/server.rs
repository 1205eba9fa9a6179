//! Runs the server, as its parent and maybe as the first process of a container.

use std::fs;
use std::os::fd::{AsFd, OwnedFd};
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

use super::volume;
use crate::command::connect::{self, Connect};
use crate::command::operate::switchover;
use crate::local_server::LocalServer;
use crate::sql::read_view;
use crate::{datadir, interrupt, ui};

/// Poll interval for changes that no event announces.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of the switchover before a stop, in seconds. Kubernetes waits 30 s before it kills.
const SWITCHOVER_TIMEOUT_SECONDS: u64 = 20;
/// How long the local server may take to report whether it leads.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// A server that still runs after this time is told again to stop: it may have been restarting in place.
const STOP_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How long the processes of a killed server may keep running before they are killed, too.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(10);
/// Variables that the server does not need, and that should not be readable in its environment.
const SECRETS: [&str; 2] = ["POSTGRES_PASSWORD", "PGPASSWORD"];

/// The server of a data directory.
pub struct Server {
    program: PathBuf,
    arguments: Vec<String>,
    pgdata: PathBuf,
    /// The socket at which the server reports to the forwarding ports.
    routing_socket: Option<String>,
}

/// The server while it runs.
struct Running {
    pid: Pid,
    pidfd: OwnedFd,
}

impl Server {
    /// A server with these further options.
    pub fn new(server: &LocalServer, options: &[String]) -> Server {
        let mut arguments = vec!["-D".to_owned(), server.pgdata.display().to_string()];
        arguments.extend(server.options());
        if let Some(directory) = other_socket_directory(server, options) {
            arguments.extend(["-c".to_owned(), format!("unix_socket_directories={}", directory.display())]);
        }
        arguments.extend(options.iter().cloned());
        Server {
            program: server.tools.bindir.join("postgres"),
            arguments,
            pgdata: server.pgdata.clone(),
            routing_socket: None,
        }
    }

    /// Makes the server report to the forwarding ports at this socket.
    pub fn reporting_at(self, routing_socket: Option<String>) -> Server {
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
            let server = self.start()?;
            let status = loop {
                if let Some(status) = reap(Some(server.pid)) {
                    break status;
                }
                if interrupt::requested() {
                    return self.stop(&server);
                }
                if reload.swap(false, Ordering::Relaxed) {
                    server.signal(Signal::HUP);
                }
                server.pause();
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

    fn start(&self) -> Result<Running> {
        volume::correct_pid_file(&self.pgdata)?;
        let mut command = Command::new(&self.program);
        command.args(&self.arguments);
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
            let options = switchover::Switchover {
                connect: own_server(&self.pgdata),
                to: None,
                to_site: None,
                force: false,
                if_needed: false,
                reason: None,
                timeout: SWITCHOVER_TIMEOUT_SECONDS,
                format: Default::default(),
                dry_run: false,
                when: Default::default(),
            };
            if let Err(error) = switchover::run(&options) {
                ui::say(&format!("could not switch over before stopping: {error:#}"));
            }
        }
        ui::say("stopping the server");
        loop {
            server.signal(Signal::INT);
            let told = Instant::now();
            while told.elapsed() < STOP_RETRY_INTERVAL {
                if reap(Some(server.pid)).is_some() {
                    return Ok(());
                }
                server.pause();
            }
        }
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
        let leads_to = |link: PathBuf, place: &Path| fs::read_link(link).is_ok_and(|found| found == place);
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries
            .filter(|entry| {
                leads_to(entry.path().join("cwd"), &pgdata) && leads_to(entry.path().join("exe"), &program)
            })
            .filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
            .collect()
    }
}

impl Running {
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

/// The options that lead to the server of this data directory.
pub fn own_server(pgdata: &Path) -> Connect {
    Connect {
        host: None,
        port: None,
        username: None,
        dbname: "biha_db".to_owned(),
        pgdata: Some(pgdata.to_owned()),
    }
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

/// Another directory for the socket, where the server could not make it in the one that its files name. With a read-only root that is
/// often a new file system that belongs to root.
fn other_socket_directory(server: &LocalServer, options: &[String]) -> Option<PathBuf> {
    const NAME: &str = "unix_socket_directories";
    if options.iter().any(|option| option.contains(NAME)) {
        return None;
    }
    let closed =
        |directory: &&str| rustix::fs::access(Path::new(directory), rustix::fs::Access::WRITE_OK).is_err();
    // Where the files have an error, the server itself reports it.
    let now = server.setting(NAME).ok()?;
    let first = now.split(',').map(str::trim).find(closed)?;
    let other = std::env::temp_dir();
    ui::warn(
        &format!("\"{first}\" cannot be written: the server's socket is in \"{}\"", other.display()),
        &format!("For psql in this container, set PGHOST={}", other.display()),
    );
    Some(other)
}
