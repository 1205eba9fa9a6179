//! Starts and stops a server, and waits for the result.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use biha_core::confinement::{NewTablespaces, VARIABLE};

use super::debian::DebianCluster;
use super::progress::await_end;
use super::{LocalServer, service};
use crate::tools::{Failed, run_through};
use crate::{datadir, hint, interrupt, pid_file, ui};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a server that restarts in place may be without its postmaster.pid.
const PID_FILE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a server that shuts down may make no progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the shutdown of a server whose files are going to be put back. Its last checkpoint may have much to write.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(600);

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
pub fn cluster(server: &LocalServer, log: &Path) -> Option<DebianCluster> {
    server.debian().filter(|cluster| cluster.log() == log)
}

/// `recovery` is given for a copy, and says where its replay creates tablespaces.
pub(super) fn pg_ctl_start(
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

/// Makes sure that no server runs in the directory. It also waits for one that is ending already.
pub fn ensure_stopped(server: &LocalServer, timeout: Duration) -> Result<()> {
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

/// Whether a program has failed only because of its own timeout.
pub fn is_slow(result: &Result<()>) -> bool {
    let failed = result.as_ref().err().and_then(|error| error.downcast_ref::<Failed>());
    failed.is_some_and(Failed::has_stopped_waiting)
}

/// Judges the result of a program that has started a server. A timeout of that program is no error if the server is still recovering.
pub fn check_start_result(result: Result<()>, pgdata: &Path) -> Result<()> {
    let lives = is_slow(&result) && datadir::running(pgdata)?.is_some();
    if lives { Ok(()) } else { result.and_then(|()| expect_running(pgdata)) }
}

/// After a program that starts servers: pg_ctl of PostgreSQL 18 reports success when a server that last stopped as a standby
/// does not start.
pub fn expect_running(pgdata: &Path) -> Result<()> {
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

/// The last lines of a log.
pub fn tail(log: &Path) -> String {
    const MAX_BYTES: u64 = 64 << 10;
    let bytes = crate::files::read_end(log, MAX_BYTES).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(12)..].join("\n")
}

#[cfg(test)]
mod tests {
    use std::fs;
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
            .expect("the server has already stopped");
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
        start(slow).expect("the recovery continues");
    }
}
