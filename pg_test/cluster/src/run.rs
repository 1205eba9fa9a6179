//! Running programs: as user postgres where the harness runs as root, in a node's network namespace where it
//! has one.

use std::env;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use crate::cpu_share::CpuShare;
use crate::need::{Need, require};
use crate::process;
use crate::timer::Timer;

/// Covers files with others, in pairs up to "--", and runs the rest of its arguments.
const COVER: &str =
    r#"while [ "$1" != -- ]; do mount --bind "$1" "$2" && shift 2 || exit; done; shift; exec "$@""#;

/// The user that servers run as when the harness runs as root.
const SERVER_USER: &str = "postgres";

/// Does the harness run as root?
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Does the harness run below `scripts/test/isolated`?
pub fn is_isolated() -> bool {
    env::var_os("BIHA_ISOLATED").is_some()
}

/// How a node's programs are started.
#[derive(Clone, Debug, Default)]
pub struct Runner {
    /// Network namespace to run in, or the harness's own.
    pub namespace: Option<String>,
    /// Added to the environment.
    pub environment: Vec<(String, String)>,
    /// Directories of this node alone, each with the path at which it is mounted for the node's programs.
    pub covers: Vec<(PathBuf, PathBuf)>,
    /// The node's own share of the processors, if it has one.
    pub cpu_share: Option<Arc<CpuShare>>,
}

impl Runner {
    /// A command that will run as the servers' user, in the node's namespace.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut words: Vec<String> = self.cpu_share.iter().flat_map(|share| share.command_prefix()).collect();
        if let Some(namespace) = &self.namespace {
            words.extend(["nsenter".into(), format!("--net=/run/netns/{namespace}"), "--".into()]);
        }
        if !self.covers.is_empty() {
            require(Need::Mounts);
            words.extend(covering(&self.covers));
        }
        if is_root() {
            let user = SERVER_USER;
            words.extend(["setpriv".into(), format!("--reuid={user}"), format!("--regid={user}")]);
            words.extend(["--init-groups".into(), "--".into()]);
        } else if is_isolated() {
            // With the capabilities of the user namespace, a server could read and write any of the user's files.
            words.extend(["setpriv", "--inh-caps=-all", "--ambient-caps=-all", "--"].map(Into::into));
        }
        let mut command = match words.split_first() {
            Some((first, rest)) => {
                let mut command = Command::new(first);
                command.args(rest).arg(program.as_ref());
                command
            }
            None => Command::new(program),
        };
        // The variables of libpq and of the server have no underscore, unlike those of the build.
        let is_of_postgres = |name: &str| name.starts_with("PG") && !name.contains('_');
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_of_postgres)) {
            command.env_remove(name);
        }
        // With it a server's first error message reads all debugging information, which takes a tenth of a second.
        command.env_remove("RUST_BACKTRACE");
        command.env("LC_ALL", "C.UTF-8").envs(self.environment.iter().cloned());
        command.current_dir("/").stdin(Stdio::null());
        command
    }
}

/// The words before a command that finds other files in the place of the shared ones.
fn covering(covers: &[(PathBuf, PathBuf)]) -> Vec<String> {
    let mut words: Vec<String> = ["unshare", "--mount", "sh", "-c", COVER, "sh"].map(Into::into).into();
    words.extend(
        covers.iter().flat_map(|(own, covered)| [own, covered]).map(|path| path.display().to_string()),
    );
    words.push("--".into());
    words
}

/// Runs a command to its end, and gives its output. If it fails the output is in the error.
pub fn run(command: &mut Command) -> Result<String> {
    let output = output(command)?;
    expect_success(command, &output)
}

/// [`run`] for a command that waits for a server. The command is killed if the test makes no progress for `timeout`.
pub fn run_until_stalled(command: &mut Command, timeout: Duration) -> Result<String> {
    let spawned = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let child = spawned.with_context(|| format!("could not run {command:?}"))?;
    let pid = child.id().cast_signed();
    let (sender, finished) = mpsc::channel();
    thread::spawn(move || sender.send(child.wait_with_output()));
    let mut timer = Timer::start(timeout);
    loop {
        match finished.recv_timeout(timer.next_check()) {
            Ok(output) => return expect_success(command, &output?),
            Err(RecvTimeoutError::Timeout) if !timer.has_expired() => {}
            Err(_) => {
                process::signal(pid, Signal::KILL)?;
                bail!("waited {:.1} s in vain for {command:?}", timer.elapsed().as_secs_f64());
            }
        }
    }
}

fn expect_success(command: &Command, output: &Output) -> Result<String> {
    let text = both_streams(output);
    let words = || [command.get_program()].into_iter().chain(command.get_args()).map(OsStr::to_string_lossy);
    ensure!(
        output.status.success(),
        "{} failed ({}):\n{text}",
        words().collect::<Vec<_>>().join(" "),
        output.status
    );
    Ok(text)
}

/// Runs a command to its end and gives its output, also where it fails.
pub fn output(command: &mut Command) -> Result<Output> {
    command.output().with_context(|| format!("could not run {command:?}"))
}

/// What a command wrote, standard output first.
pub fn both_streams(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// Makes a directory that the servers' user owns.
pub fn make_directory(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("could not make {}", dir.display()))?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    give_to_server_user(dir)
}

/// Gives a file or directory to the servers' user.
pub fn give_to_server_user(path: &Path) -> Result<()> {
    if !is_root() {
        return Ok(());
    }
    static IDS: OnceLock<(u32, u32)> = OnceLock::new();
    let id = |flag: &str| -> Result<u32> {
        Ok(run(Command::new("id").args([flag, SERVER_USER]))?.trim().parse()?)
    };
    let (user, group) = match IDS.get() {
        Some(ids) => *ids,
        None => {
            let ids = (id("-u")?, id("-g")?);
            *IDS.get_or_init(|| ids)
        }
    };
    chown(path, Some(user), Some(group))
        .with_context(|| format!("could not give {} to {SERVER_USER}", path.display()))
}

/// Where the programs of the private PostgreSQL are.
pub fn pg_bindir() -> Result<PathBuf> {
    Ok(from_with_biha("BIHA_PG_BINDIR")?.canonicalize()?)
}

/// A path that `scripts/test/with-biha` has put into the environment.
fn from_with_biha(variable: &str) -> Result<PathBuf> {
    env::var_os(variable)
        .map(PathBuf::from)
        .with_context(|| format!("{variable} is not set: see \"make help\""))
}

/// The directory with the private copies of PostgreSQL and the other files that the scenarios of one run share.
pub fn private_directory() -> PathBuf {
    base_directory().join("private")
}

/// Major version of that PostgreSQL.
pub fn pg_major() -> Result<u32> {
    major_in(&pg_bindir()?)
}

/// The major version of the PostgreSQL whose programs are in this directory.
pub fn major_in(bindir: &Path) -> Result<u32> {
    let version = run(Command::new(bindir.join("postgres")).arg("--version"))?;
    let number =
        version.split_whitespace().nth(2).and_then(|number| number.split(['.', 'd', 'b', 'r']).next());
    number.and_then(|number| number.parse().ok()).with_context(|| format!("no version: {version}"))
}

/// Where the bihactl under test is. The servers' user can run it.
pub fn find_bihactl() -> Result<PathBuf> {
    from_with_biha("BIHACTL")
}

/// Copies a program to where the servers' user can run it: a checkout may lie below a directory that this
/// user can't enter.
pub fn copy_program(program: &Path, dir: &Path) -> Result<PathBuf> {
    make_directory(dir)?;
    let name = program.file_name().context("a program without a name")?;
    let copy = dir.join(name);
    fs::copy(program, &copy).with_context(|| format!("could not copy {}", program.display()))?;
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o755))?;
    Ok(copy)
}

/// The directory below which everything is made: $BIHA_TEST_DIR, else the system's for temporary files.
pub fn base_directory() -> PathBuf {
    env::var_os("BIHA_TEST_DIR").map_or_else(env::temp_dir, PathBuf::from)
}
