//! Processes of a server, found by their working directory: PostgreSQL and everything it starts works in the data
//! directory. So a re-executed postmaster, an orphaned worker and a running pg_rewind are found as well, and never a
//! process of somebody else.
//!
//! The harness adopts the servers' orphans ([`adopt_orphans`]) and reaps them at once. The lock file of a killed
//! postmaster counts as valid until the process was reaped, and init may take seconds for that.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::{sleep, yield_now};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, set_child_subreaper, waitpid,
};

use crate::timer::Timer;
use crate::wait::{LONG_ENOUGH, wait_for};

/// One process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// Its number.
    pub pid: i32,
    /// Its parent's number.
    pub parent: i32,
    /// State as in ps: R, S, D, T (stopped), Z.
    pub state: char,
    /// CPU time used so far, user and system, in clock ticks of 10 ms.
    pub ticks: u64,
    /// CPU time of its children that have ended, in the same unit.
    pub ended_ticks: u64,
    /// Name of its program.
    pub command: String,
    /// Its title, as in ps.
    pub title: String,
}

impl Process {
    /// Its memory in kB; what it shares with others is counted in part (PSS).
    pub fn memory(&self) -> Result<u64> {
        self.kilobytes("Pss:")
    }

    /// Its anonymous memory in kB, which omits the shared buffers.
    pub fn private_memory(&self) -> Result<u64> {
        self.kilobytes("Pss_Anon:")
    }

    fn kilobytes(&self, key: &str) -> Result<u64> {
        let rollup = match fs::read_to_string(format!("/proc/{}/smaps_rollup", self.pid)) {
            // It has ended meanwhile.
            Err(error)
                if error.kind() == ErrorKind::NotFound
                    || Errno::from_io_error(&error) == Some(Errno::SRCH) =>
            {
                return Ok(0);
            }
            rollup => rollup?,
        };
        let line = rollup.lines().find_map(|line| line.strip_prefix(key));
        Ok(line
            .with_context(|| format!("no {key} in smaps_rollup"))?
            .trim()
            .trim_end_matches(" kB")
            .parse()?)
    }
}

/// All living processes whose working directory is `dir`, without zombies.
pub fn in_directory(dir: &Path) -> Vec<Process> {
    living(|process| works_in(process.pid, dir))
}

/// As [`in_directory`], and also the exiting processes of any server. Use this only to wait until the list is empty.
pub fn remaining_in(dir: &Path) -> Vec<Process> {
    living(|process| may_have_worked(process, |cwd| is_same(cwd, dir)))
}

/// Does this process exist, with `dir` as its working directory?
pub fn works_in(pid: i32, dir: &Path) -> bool {
    working_directory(pid).is_ok_and(|cwd| is_same(&cwd, dir))
}

/// In a chroot, the kernel's path for a process of another mount namespace begins outside of the chroot. This removes that prefix.
fn working_directory(pid: i32) -> std::io::Result<PathBuf> {
    let (cwd, root) = (fs::read_link(format!("/proc/{pid}/cwd"))?, format!("/proc/{pid}/root"));
    let inode = |path: &str| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    let prefix =
        fs::read_link(&root).ok().filter(|prefix| prefix.parent().is_some() && inode(&root) == inode("/"));
    Ok(prefix.and_then(|prefix| Some(Path::new("/").join(cwd.strip_prefix(prefix).ok()?))).unwrap_or(cwd))
}

/// `wanted` sees no title, because reading the titles of all processes would double the cost.
fn living(wanted: impl Fn(&Process) -> bool) -> Vec<Process> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let mut found: Vec<Process> = entries
        .flatten()
        .filter_map(|entry| read_without_title(entry.file_name().to_str()?.parse().ok()?))
        .filter(|process| !reaped(process) && process.state != 'Z' && wanted(process))
        .filter_map(with_title)
        .collect();
    found.sort_by_key(|process| process.pid);
    found
}

/// The processes that a process has started, and those that they have started. This reads far less than the other functions,
/// so that it can find processes that live for a few milliseconds.
pub fn descendants(pid: i32) -> Vec<Process> {
    let mut found = Vec::new();
    let mut parents = vec![pid];
    while let Some(parent) = parents.pop() {
        // The kernel lists each child under the thread that started it.
        let threads = fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten();
        let pids: String =
            threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
        for child in pids.split_whitespace().filter_map(|pid| read(pid.parse().ok()?)) {
            parents.push(child.pid);
            found.push(child);
        }
    }
    found
}

/// From now on orphans below this process become its children.
pub fn adopt_orphans() -> Result<()> {
    set_child_subreaper(Some(getpid())).context("could not become the reaper of the servers' orphans")
}

/// Reaps the adopted server processes that have ended.
pub fn reap_servers() {
    living(|_| false);
}

/// Reaps the process if it is a server process that has ended, and a child of this process.
fn reaped(process: &Process) -> bool {
    let ours = process.parent == getpid().as_raw_nonzero().get() && process.command == "postgres";
    let Some(pid) = Pid::from_raw(process.pid).filter(|_| ours && process.state == 'Z') else { return false };
    matches!(waitpid(Some(pid), WaitOptions::NOHANG), Ok(Some(_)))
}

/// Waits until a process that ends was reaped, so that its process id is free.
pub fn wait_reaped(pid: i32, timeout: Duration) -> Result<()> {
    wait_for(&format!("process {pid} to be gone"), timeout, || {
        read(pid).is_none_or(|process| reaped(&process))
    })
}

/// Sends SIGSTOP, and waits until the process has stopped or exited. Until then it can accept later signals, because Linux delivers the
/// pending signal with the lowest number first.
pub fn stop(pid: i32) -> Result<()> {
    signal(pid, Signal::STOP)?;
    wait_for(&format!("process {pid} to stop"), LONG_ENOUGH, || stopped(pid) || !alive(pid))
}

/// Lets a process run in steps of a millisecond until `is_now` gives true, and leaves it stopped. Gives false if it
/// ended before. The process is found by its id, because its working directory may be renamed in between.
pub fn step_until(pid: i32, limit: Duration, is_now: impl Fn() -> bool) -> Result<bool> {
    let mut timer = Timer::start(limit);
    loop {
        stop(pid)?;
        if !alive(pid) {
            return Ok(false);
        }
        if is_now() {
            return Ok(true);
        }
        ensure!(!timer.has_expired(), "the moment has not come");
        signal(pid, Signal::CONT)?;
        sleep(Duration::from_millis(1));
    }
}

/// What a running program has written to its standard error, if that is a file.
pub fn said(pid: i32) -> String {
    let bytes = fs::read(format!("/proc/{pid}/fd/2")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// CPU time, from clock ticks.
pub fn cpu_time(ticks: u64) -> Duration {
    Duration::from_millis(ticks * 10)
}

/// Is this the process's working directory? It counts also after it was removed.
fn is_same(cwd: &Path, dir: &Path) -> bool {
    let (cwd, dir) = (cwd.to_string_lossy(), dir.to_string_lossy());
    cwd.strip_suffix(" (deleted)").unwrap_or(&cwd) == dir
}

/// A process that exits loses its working directory a moment before it becomes a zombie that can be reaped. In that
/// moment every server process counts, because it may have worked in the directory.
fn may_have_worked(process: &Process, there: impl Fn(&Path) -> bool) -> bool {
    match working_directory(process.pid) {
        Ok(cwd) => there(&cwd),
        Err(error) => error.kind() == ErrorKind::NotFound && process.command == "postgres",
    }
}

/// What is known of a process.
pub fn read(pid: i32) -> Option<Process> {
    read_without_title(pid).and_then(with_title)
}

fn with_title(process: Process) -> Option<Process> {
    let title = fs::read(format!("/proc/{}/cmdline", process.pid)).ok()?;
    Some(Process { title: String::from_utf8_lossy(&title).replace('\0', " ").trim().to_string(), ..process })
}

fn read_without_title(pid: i32) -> Option<Process> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field, the command's name in parentheses, may hold anything; the rest follows its last ')'.
    let (begin, end) = (stat.find('(')?, stat.rfind(')')?);
    let fields: Vec<&str> = stat[end + 1..].split_ascii_whitespace().take(15).collect();
    let sum =
        |a: usize, b: usize| Some(fields.get(a)?.parse::<u64>().ok()? + fields.get(b)?.parse::<u64>().ok()?);
    Some(Process {
        pid,
        parent: fields.get(1)?.parse().ok()?,
        state: fields.first()?.chars().next()?,
        ticks: sum(11, 12)?,
        ended_ticks: sum(13, 14)?,
        command: stat[begin + 1..end].to_string(),
        title: String::new(),
    })
}

/// Does the process live (and is no zombie)?
pub fn alive(pid: i32) -> bool {
    read(pid).is_some_and(|process| process.state != 'Z')
}

/// Does the process stand still (SIGSTOP)?
pub fn stopped(pid: i32) -> bool {
    read(pid).is_some_and(|process| process.state == 'T')
}

/// Has the process been sent this signal, and not handled it yet?
pub fn has_pending(pid: i32, signal: Signal) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("ShdPnd:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}

/// Sends a signal; a process that is gone already is no error.
pub fn signal(pid: i32, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(pid).context("process number 0")?;
    match kill_process(pid, signal) {
        Ok(()) | Err(Errno::SRCH) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("could not send {signal:?} to {pid:?}")),
    }
}

/// Sends a signal to a process group; one that is gone already is no error.
pub fn signal_group(leader: i32, signal: Signal) -> Result<()> {
    match kill_process_group(Pid::from_raw(leader).context("process number 0")?, signal) {
        Ok(()) | Err(Errno::SRCH) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("could not send {signal:?} to group {leader}")),
    }
}

/// kill -9 of everything that works in `dir`, until nothing does.
pub fn kill_all(dir: &Path) -> Result<()> {
    kill_while(dir, || remaining_in(dir))
}

/// kill -9 of everything that works in `dir` or below, until nothing does.
pub fn kill_below(dir: &Path) -> Result<()> {
    kill_while(dir, || living(|process| may_have_worked(process, |cwd| cwd.starts_with(dir))))
}

/// kill -9 of everything in a named network namespace, wherever it works. All of it stops first, so that no process reacts to another's end.
pub fn kill_host(namespace: &str) -> Result<()> {
    let file = Path::new("/run/netns").join(namespace);
    let inode = |path: &Path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
    let wanted = inode(&file)?;
    let is_there = |pid: i32| inode(format!("/proc/{pid}/ns/net").as_ref()).is_ok_and(|own| own == wanted);
    living(|process| is_there(process.pid))
        .iter()
        .try_for_each(|process| signal(process.pid, Signal::STOP))?;
    kill_while(&file, || living(|process| is_there(process.pid) || may_have_worked(process, |_| false)))
}

fn kill_while(dir: &Path, there: impl Fn() -> Vec<Process>) -> Result<()> {
    wait_for(&format!("end of all processes in {}", dir.display()), LONG_ENOUGH, || {
        let left = there();
        for process in &left {
            // A process that cannot be killed is found again at the next look.
            signal(process.pid, Signal::KILL).ok();
        }
        left.is_empty()
    })
}

/// Stops (SIGSTOP) everything that works in `dir`, until all of it stands still.
pub fn freeze_all(dir: &Path) -> Result<()> {
    let mut timer = Timer::start(LONG_ENOUGH);
    loop {
        let running: Vec<_> = in_directory(dir).into_iter().filter(|p| p.state != 'T').collect();
        if running.is_empty() {
            return Ok(());
        }
        ensure!(!timer.has_expired(), "processes that can't be stopped: {running:?}");
        for process in running {
            signal(process.pid, Signal::STOP)?;
        }
        yield_now();
    }
}

/// Lets everything that works in `dir` run on.
pub fn thaw_all(dir: &Path) -> Result<()> {
    in_directory(dir).iter().try_for_each(|process| signal(process.pid, Signal::CONT))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn finds_freezes_and_kills_by_directory() {
        let dir = std::env::temp_dir().join(format!("biha-process-test-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let dir = dir.canonicalize().unwrap();
        let mut child = Command::new("sleep").arg("60").current_dir(&dir).spawn().unwrap();
        let found = in_directory(&dir);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].pid, i32::try_from(child.id()).unwrap());
        freeze_all(&dir).unwrap();
        assert_eq!(in_directory(&dir)[0].state, 'T');
        thaw_all(&dir).unwrap();
        kill_all(&dir).unwrap();
        assert!(in_directory(&dir).is_empty());
        child.wait().unwrap();
        fs::remove_dir(&dir).unwrap();
    }

    #[test]
    fn an_exiting_process_of_another_server_is_not_in_the_directory() {
        let dir = std::env::temp_dir().join(format!("biha-exiting-test-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        // The kernel names a process after the link by which it was started.
        let program = dir.join("postgres");
        std::os::unix::fs::symlink("/bin/true", &program).unwrap();
        for _ in 0..100 {
            let mut child = Command::new(&program).spawn().unwrap();
            while alive(i32::try_from(child.id()).unwrap()) {
                assert_eq!(in_directory(&dir), []);
            }
            // The search may have reaped it already.
            child.wait().ok();
        }
        fs::remove_dir_all(&dir).unwrap();
    }
}
