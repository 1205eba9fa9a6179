//! The Patroni process that manages the server.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use procfs::process::{Process, all_processes};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::checks::Findings;
use crate::hint;
use crate::host::tools::{Show, plain_command, run};

const STOP_TIMEOUT: Timespec = Timespec { tv_sec: 60, tv_nsec: 0 };

/// How the names of the variables begin that a service manager or a shell sets, or that only Patroni uses.
const ORDINARY_VARIABLES: [&str; 23] = [
    "BASH_",
    "PATRONI_",
    "PYTHON",
    "MALLOC_",
    "PG_MALLOC_",
    "VIRTUAL_ENV",
    "SYSTEMD_",
    "MEMORY_PRESSURE_",
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "NOTIFY_SOCKET",
    "LANG",
    "LC_",
    "XDG_",
    "SUDO_",
    "SSH_",
    "HOME",
    "USER",
    "LOGNAME",
    "SH",
    "PWD",
    "OLDPWD",
    "_",
];

pub struct Daemon {
    pub pid: i32,
    /// A signal through this descriptor cannot reach a later process with the same ID.
    handle: OwnedFd,
    pub working_directory: PathBuf,
    pub environment: BTreeMap<String, String>,
}

impl Daemon {
    /// The process of this user that runs Patroni with this file or directory.
    pub fn find(configuration: &Path) -> Option<Daemon> {
        let configuration = fs::canonicalize(configuration).ok()?;
        all_processes().ok()?.flatten().find_map(|process| Daemon::inspect(&process, &configuration))
    }

    fn inspect(process: &Process, configuration: &Path) -> Option<Daemon> {
        let pid = process.pid;
        let handle = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
        let (working_directory, words) = (process.cwd().ok()?, process.cmdline().ok()?);
        let [.., program, argument] = &words[..] else { return None };
        // A wrapper such as a shell or sudo has the same last words.
        let executable = process.exe().ok()?.file_name()?.to_string_lossy().into_owned();
        let is_patroni = Path::new(program).file_stem()? == "patroni"
            && (executable.contains("python") || executable.starts_with("patroni"));
        if !is_patroni || fs::canonicalize(working_directory.join(argument)).ok()? != configuration {
            return None;
        }
        let text = |bytes: OsString| bytes.to_string_lossy().into_owned();
        Some(Daemon {
            pid,
            handle,
            working_directory,
            environment: process
                .environ()
                .ok()?
                .into_iter()
                .map(|(name, value)| (text(name), text(value)))
                .collect(),
        })
    }

    /// Checks that the server outlives this process, and names the variables that the server will lose.
    pub fn check(&self, findings: &mut Findings) {
        if self.pid == 1 {
            findings.error(
                "Patroni is the first process of this container, which would end with it",
                "Stop the container, and convert its volume without --from-patroni.",
            );
        }
        if let Some(unit) = self.unit_that_stops_children() {
            findings.error(
                format!("systemd would stop PostgreSQL together with {unit}"),
                format!("Add KillMode=process to the section [Service]: {}", hint::systemctl("edit", &unit)),
            );
        }
        let is_lost = |name: &&str| {
            std::env::var_os(name).is_none()
                && !ORDINARY_VARIABLES.iter().any(|start| name.starts_with(start))
        };
        let lost: Vec<&str> = self.environment.keys().map(String::as_str).filter(is_lost).collect();
        if !lost.is_empty() {
            findings.warn(
                format!(
                    "the server restarts without these variables of Patroni's environment: {}",
                    lost.join(", ")
                ),
                "If archive_command needs them, set them for this command and for PostgreSQL's service.",
            );
        }
    }

    fn unit_that_stops_children(&self) -> Option<String> {
        let groups = fs::read_to_string(format!("/proc/{}/cgroup", self.pid)).ok()?;
        let unit = groups.split(['/', '\n']).rfind(|part| part.ends_with(".service"))?;
        let shown = run(
            plain_command("systemctl").args(["show", "-p", "KillMode", "-p", "MainPID", unit]),
            Show::Failure,
        )
        .ok()?;
        let has = |wanted: &str| shown.lines().any(|line| line == wanted);
        (has(&format!("MainPID={}", self.pid)) && !has("KillMode=process") && !has("KillMode=none"))
            .then(|| unit.to_owned())
    }

    /// A paused Patroni leaves the server running.
    pub fn stop(&self) -> Result<()> {
        pidfd_send_signal(&self.handle, Signal::TERM)?;
        let ended =
            retry_on_intr(|| poll(&mut [PollFd::new(&self.handle, PollFlags::IN)], Some(&STOP_TIMEOUT)))?;
        ensure!(ended > 0, "Patroni (process {}) has not exited within {} s", self.pid, STOP_TIMEOUT.tv_sec);
        Ok(())
    }
}
