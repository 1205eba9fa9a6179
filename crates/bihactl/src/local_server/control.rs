//! Starts and stops a server, and waits for the result.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_core::confinement::{NewTablespaces, VARIABLE};

use super::debian::DebianCluster;
use super::progress::await_end;
use super::{LocalServer, service};
use crate::host::tools::{Failed, run_through};
use crate::host::{datadir, pid_file};
use crate::{hint, ui};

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

/// Stops the server, if it runs, and waits for its exit as long as it makes progress.
pub fn stop(server: &LocalServer, mode: &str) -> Result<()> {
    let Some(before) = datadir::running(&server.pgdata)? else { return Ok(()) };
    let result = pg_ctl_stop(server, &["-m", mode]);
    if is_slow(&result) { await_end(&server.pgdata, before.pid, IDLE_TIMEOUT) } else { result }
}

/// Stops a server that bihactl has started for its own work. If that server has already exited, the work may be incomplete.
pub fn finish(server: &LocalServer) -> Result<()> {
    expect_running(&server.pgdata)?;
    stop(server, "fast")
}

/// Like [`stop`], but with a fixed timeout, and a signal to bihactl does not end the wait.
pub fn ensure_stopped(server: &LocalServer, timeout: Duration) -> Result<()> {
    if datadir::running(&server.pgdata)?.is_none() {
        return Ok(());
    }
    let limit = timeout.as_secs().to_string();
    ui::say(&format!("stopping the server; waiting up to {limit} s for it to exit"));
    pg_ctl_stop(server, &["-m", "fast", "-t", &limit])
}

fn pg_ctl_stop(server: &LocalServer, options: &[&str]) -> Result<()> {
    let pgdata = &server.pgdata;
    pid_file::check_before_signal(pgdata)?;
    let mut command = server.tools.command("pg_ctl");
    match run_through(command.args(["stop", "-w"]).args(options).arg("-D").arg(pgdata)) {
        // pg_ctl fails if the server has just exited, for example because an interrupted command had already signaled it.
        Err(_) if !runs_or_restarts(pgdata)? => Ok(()),
        result => result.map(drop),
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
    ensure!(runs_or_restarts(pgdata)?, "no server runs in {}", pgdata.display());
    Ok(())
}

/// A restart in place has no postmaster.pid for a moment. This wait ignores signals, because undoing an interrupted command needs it too.
fn runs_or_restarts(pgdata: &Path) -> Result<bool> {
    let start = Instant::now();
    while datadir::running(pgdata)?.is_none() {
        if start.elapsed() > PID_FILE_TIMEOUT {
            return Ok(false);
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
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
    use crate::host::pid_file::tests::Occupant;
    use crate::host::tools::Tools;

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
    fn a_server_that_exits_before_the_signal_is_stopped() {
        let dir = tempfile::tempdir().expect("directory");
        let _server = Occupant::start(dir.path(), "postgres");
        stop(&server(dir.path(), "exit 1"), "fast").expect_err("the server still runs");
        let exits = server(dir.path(), "rm \"$6\"/postmaster.pid; exit 1");
        stop(&exits, "fast").expect("the server has exited");
        finish(&exits).expect_err("the server should still run");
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
