//! PostgreSQL's programs: where they are, their version, and running them.

use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context, Result, bail};
use biha_pgdata::ControlData;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open, test_kill_process_group};

use crate::host::message_texts::PG_CTL_TIMEOUTS;
use crate::{interrupt, ui};

/// The oldest and the newest major version of PostgreSQL that biha knows.
pub const VERSIONS: std::ops::RangeInclusive<u32> = 15..=19;

/// The environment variables of libpq and of PostgreSQL's programs, except for those with [`POSTGRES_PREFIXES`]. Other programs
/// have variables that begin with PG, too. The server must inherit those for its `restore_command` and `archive_command`.
const POSTGRES_VARIABLES: [&str; 30] = [
    "PGAPPNAME",
    "PGCHANNELBINDING",
    "PGCLIENTENCODING",
    "PGCLUSTER",
    "PGCONNECT_TIMEOUT",
    "PGCTLTIMEOUT",
    "PGDATA",
    "PGDATABASE",
    "PGDATESTYLE",
    "PGGEQO",
    "PGHOST",
    "PGHOSTADDR",
    "PGKRBSRVNAME",
    "PGLOADBALANCEHOSTS",
    "PGLOCALEDIR",
    "PGMAXPROTOCOLVERSION",
    "PGMINPROTOCOLVERSION",
    "PGOPTIONS",
    "PGPASSFILE",
    "PGPASSWORD",
    "PGPORT",
    "PGSERVICE",
    "PGSERVICEFILE",
    "PGSYSCONFDIR",
    "PGTARGETSESSIONATTRS",
    "PGTZ",
    "PGUSER",
    "PG_COLOR",
    "PG_COLORS",
    "PG_GRANDPARENT_PID",
];
/// The families of libpq's variables for encryption and authentication.
const POSTGRES_PREFIXES: [&str; 4] = ["PGGSS", "PGOAUTH", "PGREQUIRE", "PGSSL"];

/// The programs of one installation.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Tools {
    pub bindir: PathBuf,
    /// Their major version.
    pub version: u32,
}

impl Tools {
    /// Finds the programs: in `bindir` if given; else, for an existing data directory, those of its version.
    pub fn find(bindir: Option<&Path>, version: Option<u32>) -> Result<Tools> {
        if let Some(bindir) = bindir {
            return Tools::at(bindir);
        }
        let fits = |tools: &Tools| version.is_none_or(|version| tools.version == version);
        let mut found = candidates().into_iter().filter_map(|dir| Tools::at(&dir).ok());
        if let Some(tools) = found.find(|tools| fits(tools) && VERSIONS.contains(&tools.version)) {
            return Ok(tools);
        }
        match version {
            Some(version) => {
                bail!(
                    "could not find the programs of PostgreSQL {version}; specify their directory with \
                     --bindir"
                )
            }
            None => bail!("could not find PostgreSQL's programs; specify their directory with --bindir"),
        }
    }

    fn at(bindir: &Path) -> Result<Tools> {
        let output = Command::new(bindir.join("postgres"))
            .arg("--version")
            .output()
            .with_context(|| format!("could not run \"{}\"", bindir.join("postgres").display()))?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = major(&text).with_context(|| format!("unexpected version \"{}\"", text.trim()))?;
        Ok(Tools { bindir: bindir.to_owned(), version })
    }

    /// A command that runs one of the programs with English messages, and without PostgreSQL's environment variables.
    pub fn command(&self, program: &str) -> Command {
        plain_command(self.bindir.join(program))
    }

    /// Runs pg_controldata on a data directory.
    pub fn control_data(&self, pgdata: &Path) -> Result<ControlData> {
        run(self.command("pg_controldata").arg("-D").arg(pgdata), Show::Failure).map(ControlData::from)
    }

    /// Like [`Tools::command`], but in the operator's own locale, for programs that make databases in it.
    pub fn command_in_locale(&self, program: &str) -> Command {
        let mut command = self.command(program);
        match std::env::var_os("LC_ALL") {
            Some(locale) => command.env("LC_ALL", locale),
            None => command.env_remove("LC_ALL"),
        };
        command
    }

    /// The directory that this option of pg_config prints. pg_config need not be installed.
    pub fn directory(&self, option: &str) -> Option<PathBuf> {
        let output = self.command("pg_config").arg(option).output().ok()?;
        let text = String::from_utf8(output.stdout).ok()?;
        output.status.success().then(|| PathBuf::from(text.trim()))
    }

    /// Files that biha's installation must have put in place and that are missing.
    pub fn missing_files(&self) -> Vec<PathBuf> {
        let Some(library) = self.directory("--pkglibdir") else { return Vec::new() };
        let Some(share) = self.directory("--sharedir") else { return Vec::new() };
        let wanted = [library.join("biha.so"), share.join("extension/biha.control")];
        wanted.into_iter().filter(|file| !file.exists()).collect()
    }
}

/// A command that runs any program with English messages, and without PostgreSQL's environment variables.
pub fn plain_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env("LC_ALL", "C").stdin(Stdio::null());
    for (name, _) in std::env::vars_os() {
        if is_postgres_variable(&name.to_string_lossy()) {
            command.env_remove(name);
        }
    }
    command
}

fn is_postgres_variable(name: &str) -> bool {
    POSTGRES_VARIABLES.contains(&name) || POSTGRES_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// The major version in the output of `postgres --version`.
fn major(text: &str) -> Option<u32> {
    let word = text.split_whitespace().find(|word| word.starts_with(|c: char| c.is_ascii_digit()))?;
    let digits = word.find(|c: char| !c.is_ascii_digit()).unwrap_or(word.len());
    word[..digits].parse().ok()
}

/// Directories that may hold the programs, likeliest first; of the usual places the newest version first.
fn candidates() -> Vec<PathBuf> {
    let mut candidates: Vec<PathBuf> =
        std::env::var_os("PATH").map(|path| std::env::split_paths(&path).collect()).unwrap_or_default();
    if let Ok(output) = Command::new("pg_config").arg("--bindir").output() {
        candidates.push(PathBuf::from(String::from_utf8_lossy(&output.stdout).trim()));
    }
    for version in VERSIONS.rev() {
        candidates.push(PathBuf::from(format!("/usr/lib/postgresql/{version}/bin")));
        candidates.push(PathBuf::from(format!("/usr/pgsql-{version}/bin")));
    }
    let mut real: Vec<PathBuf> = Vec::new();
    for candidate in candidates {
        // A link such as /usr/local/bin/postgres leads to the installation.
        let Ok(program) = fs::canonicalize(candidate.join("postgres")) else { continue };
        if let Some(directory) = program.parent()
            && !real.iter().any(|known| known == directory)
        {
            real.push(directory.to_owned());
        }
    }
    real
}

/// A program has failed.
#[derive(Debug)]
pub struct Failed {
    name: String,
    status: ExitStatus,
    /// Its output, then its errors.
    said: String,
}

impl Failed {
    pub fn new(name: &str, status: ExitStatus, said: &str) -> Failed {
        Failed { name: name.to_owned(), status, said: said.to_owned() }
    }

    /// Its exit status; `None` if a signal has ended it.
    pub fn code(&self) -> Option<i32> {
        self.status.code()
    }

    /// Has pg_ctl only stopped waiting for a server that needs longer to start or to end? Its exit status does not tell. Other
    /// programs, which call it, pass on what it says.
    pub fn has_stopped_waiting(&self) -> bool {
        PG_CTL_TIMEOUTS.iter().any(|text| self.said.contains(text))
    }
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} failed ({})\n{}", self.name, self.status, self.said)
    }
}

impl std::error::Error for Failed {}

/// Which output of a program the operator sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Show {
    /// Its output only if it fails.
    Failure,
    /// Its output as it comes.
    All,
}

/// Runs a program to its end, and gives its standard output. A signal to bihactl ends the program.
pub fn run(command: &mut Command, show: Show) -> Result<String> {
    run_in_group(command, show, drop)
}

/// Like [`run`], and passes the program's process group to `started`. Processes that the program leaves behind are in that group.
pub fn run_in_group(command: &mut Command, show: Show, started: impl FnOnce(Pid)) -> Result<String> {
    let text = run_to_end(command, show, true, None, started);
    interrupt::check()?;
    text
}

/// Like [`run`], but the program and its children are also killed if bihactl is killed.
pub fn run_supervised(command: &mut Command, show: Show) -> Result<String> {
    // bihactl can be killed at any moment, so the watcher must know the process group before the program starts. A process that
    // exits at once creates the group, which exists until that process is reaped.
    let group_leader =
        plain_command("sh").args(["-c", ":"]).process_group(0).spawn().context("could not run sh")?;
    // `read` returns when bihactl's end of the pipe closes. PR_SET_PDEATHSIG would not reach the program's children.
    let mut watcher = Command::new("sh");
    watcher.args(["-c", "read -r _; kill -s KILL -- \"-$0\""]).arg(group_leader.id().to_string());
    let (input, _open_pipe) = std::io::pipe()?;
    let mut watcher = watcher.stdin(input).process_group(0).spawn().context("could not run sh")?;
    let text = run_to_end(command, show, true, Some(group_leader), drop);
    watcher.kill()?;
    watcher.wait()?;
    interrupt::check()?;
    text
}

/// Like [`run`], but a signal to bihactl waits for the program's end. A pg_ctl that is killed may leave a postmaster
/// that has not written its PID file yet, and that could not be found.
pub fn run_through(command: &mut Command) -> Result<String> {
    run_to_end(command, Show::Failure, false, None, drop)
}

/// Starts a program in the process group of `group_leader`, or in a new group, and returns that group too. pg_basebackup needs a
/// separate group, because it has a child that would outlive it.
fn spawn_in_group(command: &mut Command, group_leader: Option<Child>) -> std::io::Result<(Child, Pid)> {
    let Some(mut group_leader) = group_leader else {
        let child = command.process_group(0).spawn()?;
        let group = Pid::from_child(&child);
        return Ok((child, group));
    };
    let group = Pid::from_child(&group_leader);
    let child = command.process_group(group.as_raw_nonzero().get()).spawn();
    group_leader.wait()?;
    Ok((child?, group))
}

fn run_to_end(
    command: &mut Command,
    show: Show,
    may_end: bool,
    group_leader: Option<Child>,
    started: impl FnOnce(Pid),
) -> Result<String> {
    let name =
        Path::new(command.get_program()).file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut out = tempfile::tempfile()?;
    let mut err = tempfile::tempfile()?;
    command.stdout(out.try_clone()?);
    if show == Show::Failure {
        command.stderr(err.try_clone()?);
    }
    let (mut child, group) =
        spawn_in_group(command, group_leader).with_context(|| format!("could not run {name}"))?;
    started(group);
    let pidfd = pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
    let (mut noticed, mut told) = (false, false);
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if interrupt::requested() && !noticed {
            noticed = true;
            if may_end {
                told = true;
                kill_process_group(group, Signal::TERM)?;
            } else {
                ui::say(&format!(
                    "interrupted; waiting for {name} to exit, so that its changes can be undone"
                ));
            }
        }
        // The limit is there because a signal may come between the check above and the wait.
        let limit = Timespec { tv_sec: 1, tv_nsec: 0 };
        match poll(&mut [PollFd::from_borrowed_fd(pidfd.as_fd(), PollFlags::IN)], Some(&limit)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
    };
    let text = said(&mut out)?;
    if status.signal().is_some() && !told {
        // The signal that killed the program has not hit its children. Those of pg_basebackup would continue to write,
        // and hold the replication slot, without end.
        told = !matches!(kill_process_group(group, Signal::TERM), Err(Errno::SRCH));
    }
    if told {
        await_group(group)?;
    }
    if !status.success() {
        return Err(Failed { name, status, said: text + said(&mut err)?.trim_end() }.into());
    }
    Ok(text)
}

/// Everything that was written to the file, in whatever encoding.
fn said(file: &mut File) -> Result<String> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(0))?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Waits until the last process of a group has ended that was told to. Until then it may still write.
fn await_group(group: Pid) -> Result<()> {
    let interval = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };
    for _ in 0..500 {
        if test_kill_process_group(group) == Err(Errno::SRCH) {
            return Ok(());
        }
        match poll(&mut [], Some(&interval)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(kill_process_group(group, Signal::KILL)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_versions() {
        assert_eq!(major("postgres (PostgreSQL) 15.20 (Debian 15.20-0+deb12u1)\n"), Some(15));
        assert_eq!(major("postgres (PostgreSQL) 18beta1"), Some(18));
        assert_eq!(major("nonsense"), None);
    }

    #[test]
    fn variables_of_other_programs_are_passed_on() {
        for name in ["PGHOST", "PGDATA", "PGSSLMODE", "PGREQUIREAUTH"] {
            assert!(is_postgres_variable(name), "{name}");
        }
        for name in ["PGBACKREST_REPO1_PATH", "PGHOARD_CONFIG", "PG_ARCHIVE", "PGDATA_ARCHIVE"] {
            assert!(!is_postgres_variable(name), "{name}");
        }
    }

    #[test]
    fn a_failing_program_says_why() {
        let error = run(Command::new("sh").args(["-c", "echo out; echo why >&2; exit 3"]), Show::Failure);
        let text = format!("{:#}", error.expect_err("fails"));
        assert!(text.contains("why") && text.contains('3'), "{text}");
        assert_eq!(run(Command::new("echo").arg("x"), Show::Failure).expect("runs"), "x\n");
    }

    #[test]
    fn children_of_a_killed_program_do_not_outlive_it() {
        let error = run(Command::new("sh").args(["-c", "sleep 600 & echo $!; kill -9 $$"]), Show::Failure);
        let text = format!("{:#}", error.expect_err("fails"));
        let child = text.lines().find_map(|line| line.parse().ok()).expect("a process number");
        let child = Pid::from_raw(child).expect("a process");
        let ended = rustix::process::test_kill_process(child) == Err(Errno::SRCH);
        // The child may be a zombie that was not reaped yet.
        let state = fs::read_to_string(format!("/proc/{}/stat", child.as_raw_nonzero())).unwrap_or_default();
        assert!(ended || state.contains(") Z "), "{state}");
    }

    /// The test runs itself in place of bihactl, and the program kills that process as early as it can.
    #[test]
    fn a_supervised_program_ends_with_bihactl_at_any_moment() {
        const IS_CHILD: &str = "BIHA_TEST_SUPERVISOR";
        if std::env::var_os(IS_CHILD).is_some() {
            let script = "kill -9 $PPID; sleep 20; echo the program has survived >&2";
            run_supervised(Command::new("sh").args(["-c", script]), Show::All).expect("it does not return");
            return;
        }
        for _ in 0..100 {
            // On a single processor, the new program often runs before its parent continues.
            let processor = rustix::thread::sched_getcpu().to_string();
            let mut parent = Command::new("taskset");
            parent.args(["-c", &processor]).arg(std::env::current_exe().expect("the test program"));
            parent.args([
                "--exact",
                "host::tools::tests::a_supervised_program_ends_with_bihactl_at_any_moment",
            ]);
            // The output ends when the last process has closed it.
            let output = parent.env(IS_CHILD, "1").output().expect("runs");
            let errors = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.signal(), Some(9), "{errors}");
            assert!(!errors.contains("survived"), "{errors}");
        }
    }
}
