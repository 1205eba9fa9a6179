//! Waits for a server without a fixed timeout, as long as it makes progress. Crash recovery, the last checkpoint of a busy server
//! and the first WAL of a clone may take hours without being a failure.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::host::datadir;
use crate::{interrupt, ui};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the operator is told what the server does.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Times out when the server has made no progress for `idle_timeout`.
pub struct ProgressMonitor {
    pgdata: PathBuf,
    idle_timeout: Duration,
    progressed_at: Instant,
    reported_at: Instant,
    last: String,
}

impl ProgressMonitor {
    pub fn new(pgdata: &Path, idle_timeout: Duration) -> ProgressMonitor {
        let now = Instant::now();
        ProgressMonitor {
            pgdata: pgdata.to_owned(),
            idle_timeout,
            progressed_at: now,
            reported_at: now,
            last: String::new(),
        }
    }

    /// Sleeps for one poll interval and checks the server. Returns false once the idle timeout has expired.
    pub fn poll(&mut self) -> Result<bool> {
        interrupt::pause(POLL_INTERVAL)?;
        if let Some(server) = datadir::running(&self.pgdata)? {
            self.observe(&working_processes(server.pid));
        }
        Ok(self.progressed_at.elapsed() < self.idle_timeout)
    }

    fn observe(&mut self, processes: &[Process]) {
        let titles: Vec<&str> = processes.iter().map(|process| process.title.as_str()).collect();
        let titles = titles.join(", ");
        if titles != self.last || processes.iter().any(|process| process.busy) {
            self.progressed_at = Instant::now();
        }
        if self.reported_at.elapsed() > REPORT_INTERVAL && !titles.is_empty() {
            self.reported_at = Instant::now();
            ui::say(&format!("the server has not finished yet: {titles}"));
        }
        self.last = titles;
    }
}

/// One of the processes that have much to do when a server starts or ends.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Process {
    /// The process title, such as "startup recovering 000000010000000000000005".
    title: String,
    /// The process is running, or waiting for a disk, at this moment.
    busy: bool,
}

fn working_processes(postmaster: u32) -> Vec<Process> {
    let children = fs::read_to_string(format!("/proc/{postmaster}/task/{postmaster}/children"));
    let children = children.unwrap_or_default();
    let read = |pid: &str| {
        let title = title(&fs::read(format!("/proc/{pid}/cmdline")).ok()?)?;
        let state = procfs::process::Process::new(pid.parse().ok()?).ok()?.stat().ok()?.state;
        Some(Process { title, busy: matches!(state, 'R' | 'D') })
    };
    children.split_whitespace().filter_map(read).collect()
}

/// What a process's command line says, if it is one of these. Between "postgres" and the rest may be `cluster_name`.
fn title(cmdline: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(cmdline);
    let title =
        text.strip_prefix("postgres: ")?.trim_end_matches(['\0', ' ']).rsplit(": ").next()?.to_owned();
    ["startup", "checkpointer"].iter().any(|name| title.starts_with(name)).then_some(title)
}

/// Waits until a starting server accepts connections.
pub fn await_ready(pgdata: &Path, idle_timeout: Duration) -> Result<()> {
    let mut progress = ProgressMonitor::new(pgdata, idle_timeout);
    while !datadir::is_ready(pgdata)? {
        if datadir::running(pgdata)?.is_none() {
            bail!("the server has stopped");
        }
        if !progress.poll()? {
            bail!("the server does not accept connections, and shows no progress");
        }
    }
    Ok(())
}

/// Waits until the server with this postmaster has ended.
pub fn await_end(pgdata: &Path, pid: u32, idle_timeout: Duration) -> Result<()> {
    let mut progress = ProgressMonitor::new(pgdata, idle_timeout);
    while datadir::running(pgdata)?.is_some_and(|server| server.pid == pid) {
        if !progress.poll()? {
            bail!("the server does not shut down, and shows no progress");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_are_known_by_their_titles() {
        let title = |text: &str| title(text.as_bytes());
        assert_eq!(
            title("postgres: startup recovering 0001\0\0").as_deref(),
            Some("startup recovering 0001")
        );
        assert_eq!(title("postgres: 15/main: checkpointer ").as_deref(), Some("checkpointer"));
        assert_eq!(title("postgres: biha controller "), None);
        assert_eq!(title("/usr/lib/postgresql/15/bin/postgres\0-D\0x"), None);
    }

    #[test]
    fn only_an_idle_server_times_out() {
        let dir = tempfile::tempdir().expect("directory");
        let process = |title: &str, busy| Process { title: title.to_owned(), busy };
        let mut progress = ProgressMonitor::new(dir.path(), Duration::from_secs(60));
        let mut worked = |process: Process| {
            let before = progress.progressed_at;
            progress.observe(&[process]);
            progress.progressed_at > before
        };
        assert!(worked(process("startup recovering 1", false)));
        assert!(worked(process("startup recovering 2", false)));
        assert!(worked(process("startup recovering 2", true)));
        assert!(!worked(process("startup recovering 2", false)));
    }
}
