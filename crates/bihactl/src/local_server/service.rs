//! Who starts and stops a server: systemd, Debian's pg_ctlcluster, or bihactl with pg_ctl.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::LocalServer;
use super::debian::DebianCluster;
use crate::host::datadir::{self, DataDir};
use procfs::process::Process;

use crate::hint;
use crate::host::tools::{Show, plain_command, run, run_through};
use crate::outcome::{Advice, refused};
use crate::ui;

/// Settings for Debian's unit. Its commands have to be changed, too, or a server that was stopped would be started
/// again.
const DEBIAN_DROP_IN: &str =
    include_str!("../../../../packaging/systemd/postgresql@.service.d/biha-restart.conf");
const DROP_IN: &str = "[Service]\nRestart=on-failure\nRestartSec=2\n";

/// The port that SELinux's policy allows to PostgreSQL.
const LABELLED_PORT: u16 = 5432;

/// Does systemd run this machine? (sd_booted(3))
fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// The systemd unit that runs a process, if it is PostgreSQL's.
pub fn service_of(pid: u32) -> Option<String> {
    let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    unit(&text)
}

fn unit(cgroup: &str) -> Option<String> {
    let parts = cgroup.lines().flat_map(|line| line.split('/'));
    let names = parts.rev().filter_map(|part| part.strip_suffix(".service"));
    names.into_iter().find(|name| name.starts_with("postgres")).map(str::to_owned)
}

/// Whether the server's parent process is `bihactl run`, which exits together with the server.
pub fn is_child_of_bihactl_run(server: u32) -> bool {
    let parent = Process::new(server.cast_signed()).and_then(|server| Process::new(server.stat()?.ppid));
    let words = parent.and_then(|parent| parent.cmdline()).unwrap_or_default();
    matches!(&words[..], [program, command, ..] if program.ends_with("bihactl") && command == "run")
}

impl LocalServer {
    /// The command with which an operator starts the server. `log` is its log file, unless a service manager decides that.
    pub fn start_command(&self, log: &Path) -> hint::CommandLine {
        // pg_ctl passes these options through a shell.
        let options = self.has_external_config().then(|| hint::join(self.options()));
        command(&self.pgdata, self.debian().as_ref(), "start")
            .unwrap_or_else(|| self.pg_ctl().option("-l", log).optional("-o", options).words("start"))
    }
    /// The command with which an operator stops the server.
    pub fn stop_command(&self) -> hint::CommandLine {
        command(&self.pgdata, self.debian().as_ref(), "stop").unwrap_or_else(|| self.pg_ctl().words("stop"))
    }
    /// The command that starts the server, if systemd or pg_ctlcluster does that.
    pub fn managed_start(&self) -> Option<hint::CommandLine> {
        command(&self.pgdata, self.debian().as_ref(), "start")
    }
    /// pg_ctl for this server, still without an action.
    pub fn pg_ctl(&self) -> hint::CommandLine {
        hint::program(self.tools.bindir.join("pg_ctl")).on(&self.pgdata)
    }

    /// A pg_ctl with the action `start` or `restart`, which waits up to `timeout` for the server.
    pub fn pg_ctl_starting(&self, action: &str, log: &Path, timeout: Duration) -> Result<Command> {
        self.check_start_paths()?;
        let mut command = self.tools.command("pg_ctl");
        command.args([action, "-w", "-t", &timeout.as_secs().to_string()]);
        command.arg("-D").arg(&self.pgdata);
        // Unlike the other paths, that of the log is used only by the shell, so it can be escaped.
        command.arg("-l").arg(hint::escaped_for_double_quotes(log));
        Ok(command)
    }

    /// pg_ctl passes these paths to a shell in double quotes (`start_postmaster` in pg_ctl.c).
    pub fn check_start_paths(&self) -> Result<()> {
        for path in [&self.pgdata, &self.tools.bindir] {
            if !hint::is_literal_in_double_quotes(path) {
                return Err(refused(format!(
                    "pg_ctl would pass \"{}\" to a shell without quoting its special characters",
                    path.display()
                ))
                .hint("Use a path without the characters \", $, ` and \\."));
            }
        }
        Ok(())
    }

    /// Warns if systemd does not start the server again after its postmaster was killed, and shows the settings that its
    /// unit lacks.
    pub fn advise(&self) {
        let Some(unit) = unit_of(&self.pgdata, self.debian().as_ref()) else { return };
        // If this user may not ask systemd, there is no warning.
        let asked =
            run(plain_command("systemctl").args(["show", "-p", "Restart", "--value", &unit]), Show::Failure);
        if asked.is_ok_and(|value| value.trim() == "no") {
            let (file, text) = drop_in(&unit);
            ui::warn(
                &format!(
                    "systemd does not restart {unit} if its postmaster is killed: the node would stay \
                     down"
                ),
                &format!(
                    "As root, write {file} and run \"{}\":\n{text}",
                    hint::program("systemctl").words("daemon-reload")
                ),
            );
        }
    }
}

/// The systemd unit that runs the server of this directory, or would run it.
fn unit_of(pgdata: &Path, cluster: Option<&DebianCluster>) -> Option<String> {
    let running = datadir::running(pgdata).ok().flatten().and_then(|server| service_of(server.pid));
    running.or_else(|| cluster.filter(|_| has_systemd()).map(DebianCluster::unit))
}

fn command(
    pgdata: &Path,
    cluster: Option<&DebianCluster>,
    action: &'static str,
) -> Option<hint::CommandLine> {
    let by_systemd = unit_of(pgdata, cluster).map(|unit| hint::systemctl(action, &unit));
    by_systemd.or_else(|| Some(cluster?.command(action)))
}

/// The end of a sentence that says what to do with a server that is not needed.
pub fn if_not_needed(dir: &DataDir) -> String {
    let running = dir.running.as_ref().and(DebianCluster::of(&dir.path));
    match running.and_then(|cluster| command(&dir.path, Some(&cluster), "stop")) {
        Some(stop) => {
            format!(" (Debian's packages create an empty cluster), stop it and repeat this: {stop}")
        }
        None => ", stop it, move its directory away, and repeat this.".to_owned(),
    }
}

/// Starts a cluster as Debian does: under its unit, if this user may.
pub fn start(cluster: &DebianCluster, pgdata: &Path, timeout: Duration) -> Result<()> {
    if has_systemd() {
        let unit = cluster.unit();
        let started = run_through(plain_command("systemctl").args(["--no-ask-password", "start", &unit]));
        if datadir::running(pgdata)?.is_some() {
            return Ok(());
        }
        // Debian's unit takes a start that failed for one that succeeded.
        if started.is_ok() {
            bail!("the server did not start; its log \"{}\" shows why", cluster.log().display());
        }
        ui::warn(
            &format!(
                "systemd did not start {unit} for this user: the server is started outside of systemd, \
                 unsupervised"
            ),
            &format!(
                "To run it under systemd: {} && {}",
                cluster.command("stop"),
                hint::systemctl("start", &unit)
            ),
        );
    }
    control(cluster, "start", timeout)
}

/// Restarts a cluster that no unit runs.
pub fn restart(cluster: &DebianCluster, timeout: Duration) -> Result<()> {
    control(cluster, "restart", timeout)
}

fn control(cluster: &DebianCluster, action: &str, timeout: Duration) -> Result<()> {
    let limit = timeout.as_secs().to_string();
    let mut command = plain_command("pg_ctlcluster");
    command.args([&cluster.version, &cluster.name, action, "--", "-t", &limit]);
    run_through(&mut command).map(drop).with_context(|| format!("the server did not {action}"))
}

/// Warns of a port that SELinux may forbid to a server that systemd runs, with the command that allows it. Only root
/// can ask which ports are allowed, so the only one that is known is that of SELinux's policy.
pub fn forbidden_port(port: u16) -> Option<(String, String)> {
    let enforcing = fs::read_to_string("/sys/fs/selinux/enforce").is_ok_and(|text| text.trim() == "1");
    (enforcing && port != LABELLED_PORT).then(|| {
        (
            format!("SELinux lets a PostgreSQL service listen on port {port} only where that was allowed"),
            format!("Unless it was, run as root: {}", biha_io::selinux_command(port)),
        )
    })
}

/// Tells root, who must not run a server, which user has to run this command, so that it can be pasted. `arguments`
/// are bihactl's own.
pub fn as_owner(pgdata: &Path, arguments: impl Iterator<Item = impl Into<hint::Word>>) -> String {
    // A directory that does not exist will belong to the owner of the one above it.
    let holders = std::path::absolute(pgdata).unwrap_or_else(|_| pgdata.to_owned());
    let owner = holders.ancestors().find_map(|path| fs::metadata(path).ok()).map_or(0, |found| found.uid());
    let passwd = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let owner = if owner == 0 { "postgres" } else { user_name(&passwd, owner).unwrap_or("postgres") };
    let command = hint::program("sudo").option("-u", owner).args(arguments);
    format!("Run it as the owner of the data directory: {command}")
}

fn user_name(passwd: &str, uid: u32) -> Option<&str> {
    let uid = uid.to_string();
    let mut entries = passwd.lines().map(|line| line.split(':').collect::<Vec<_>>());
    entries.find(|fields| fields.get(2) == Some(&uid.as_str()))?.first().copied()
}

/// Where the settings go that make systemd start the server again, and what they are.
fn drop_in(unit: &str) -> (String, &'static str) {
    let debian = unit.starts_with("postgresql@");
    let name = if debian { "postgresql@" } else { unit };
    let file = format!("/etc/systemd/system/{name}.service.d/biha-restart.conf");
    (file, if debian { DEBIAN_DROP_IN } else { DROP_IN })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_is_recognised_by_its_name() {
        let cgroup = "0::/system.slice/system-postgresql.slice/postgresql@15-main.service\n";
        assert_eq!(unit(cgroup).as_deref(), Some("postgresql@15-main"));
        assert_eq!(unit("0::/user.slice/user-0.slice/session-1.scope\n"), None);
        assert_eq!(unit("0::/system.slice/cron.service\n"), None);
    }

    #[test]
    fn root_is_told_as_whom_to_run_it() {
        let words = ["bihactl", "init", "-D", "/a b"].map(str::to_owned);
        let hint = as_owner("/nowhere/15/main".as_ref(), words.into_iter());
        assert!(hint.ends_with("sudo -u postgres bihactl init -D '/a b'"), "{hint}");
        let passwd = "root:x:0:0:root:/root:/bin/bash\ndba:x:1001:100::/home/dba:/bin/sh\n";
        assert_eq!(user_name(passwd, 1001), Some("dba"));
        assert_eq!(user_name(passwd, 100), None);
    }

    #[test]
    fn each_unit_gets_settings_of_its_kind() {
        let (file, text) = drop_in("postgresql@15-main");
        assert_eq!(file, "/etc/systemd/system/postgresql@.service.d/biha-restart.conf");
        assert!(text.contains("Restart=on-failure") && text.contains("pg_ctlcluster"), "{text}");
        let (file, text) = drop_in("postgresql-15");
        assert_eq!(file, "/etc/systemd/system/postgresql-15.service.d/biha-restart.conf");
        assert!(text.contains("Restart=on-failure") && !text.contains("pg_ctlcluster"), "{text}");
    }
}
