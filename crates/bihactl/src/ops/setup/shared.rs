//! What `init` and `add` have in common.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use biha_core::failure;

use super::options::NodeOptions;
use crate::checks::configuration::{self, Starter};
use crate::checks::{self, Findings};
use crate::conf::BihaConf;
use crate::host::datadir::{Content, DataDir, Running};
use crate::local_server::control;
use crate::local_server::debian::DebianCluster;
use crate::local_server::{LocalServer, service};
use crate::plan::Finish;
use crate::sql::os_user;
use crate::steps::CommandLine;
use crate::{files, hint, report, ui};

/// Inspects the data directory and finds the programs of its version. A server that a killed bihactl left is stopped.
pub fn probe(node: &NodeOptions) -> Result<(DataDir, LocalServer)> {
    let dir = DataDir::probe(&node.pgdata)?;
    let server = LocalServer::probe(&dir, node.config_file.as_deref(), node.bindir.as_deref())?;
    let dir = if node.dry_run { dir } else { without_private_server(dir, &server)? };
    Ok((dir, server))
}

/// Stops a server that a killed bihactl left.
pub fn without_private_server(dir: DataDir, server: &LocalServer) -> Result<DataDir> {
    if !dir.running.as_ref().is_some_and(Running::is_private) {
        return Ok(dir);
    }
    ui::say("stopping the server that an interrupted bihactl has left");
    control::stop(server, "fast")?;
    DataDir::probe(&dir.path)
}

/// Checks a data directory that will be made or filled. A mount point that has only lost+found is refused, because
/// neither initdb nor pg_basebackup accepts it, and no base backup of it would succeed later.
pub fn new_directory(findings: &mut Findings, dir: &DataDir) {
    if dir.content != Content::Other || !has_only_lost_and_found(&dir.path) {
        return checks::new_directory(findings, dir);
    }
    let (path, data) = (dir.path.display(), dir.path.join("data"));
    findings.errors.push(
        failure!("\"{path}\" is the root of a file system: it holds lost+found")
            .hint(format!("Use a directory in it: -D {}", hint::quoted(&data)))
            .hint(format!(
                "If you may not create one, as root: {}",
                hint::program("install").words("-d -m 700").option("-o", os_user()).arg(&data)
            )),
    );
}

fn has_only_lost_and_found(path: &Path) -> bool {
    let names = std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.eq(["lost+found"])
}

/// Port of the control channel: as given, or the next one.
pub fn biha_port(node: &NodeOptions, port: u16) -> Result<u16> {
    match node.biha_port.or(port.checked_add(1)) {
        Some(biha_port) => Ok(biha_port),
        None => bail!("there is no port after {port}: give --biha-port"),
    }
}

/// Log file of a server that is started: as given, or beside the data directory, or in it where nothing can be made
/// beside it.
pub fn log_file(node: &NodeOptions, pgdata: &Path) -> PathBuf {
    node.log.clone().unwrap_or_else(|| default_log_file(pgdata))
}

/// [`log_file`] without an option.
pub fn default_log_file(pgdata: &Path) -> PathBuf {
    DebianCluster::of(pgdata).map(|cluster| cluster.log()).unwrap_or_else(|| {
        // A slash at the end is not part of the name.
        let pgdata = pgdata.components().as_path();
        let mut name = pgdata.as_os_str().to_owned();
        name.push(".log");
        let (beside, holder) = (PathBuf::from(name), pgdata.parent().unwrap_or(pgdata));
        let closed = holder.exists() && rustix::fs::access(holder, rustix::fs::Access::WRITE_OK).is_err();
        if closed && !beside.exists() { pgdata.join("startup.log") } else { beside }
    })
}

/// Checks the paths of a server that is going to be started. A server does not start if it cannot write its log, and
/// that must be known before the running server is stopped.
pub fn check_start(
    findings: &mut Findings,
    node: &NodeOptions,
    dir: &DataDir,
    server: &LocalServer,
    no_restart: bool,
) {
    if finish_existing(dir, node.start, no_restart).0 != Finish::Nothing {
        checks::log(findings, &log_file(node, &dir.path));
        checks::start_paths(findings, server);
    }
}

pub fn timeout(node: &NodeOptions) -> Duration {
    Duration::from_secs(node.timeout.max(1))
}

/// Words of an option that holds options, as a shell would split them.
pub fn words(text: Option<&str>) -> Result<Vec<String>> {
    match text.map(shlex::split) {
        None => Ok(Vec::new()),
        Some(Some(words)) => Ok(words),
        Some(None) => bail!("unbalanced quotes in the options"),
    }
}

/// What happens to an existing server after its files were changed. If the operator has to restart it, also the way
/// to do so.
pub fn finish_existing(dir: &DataDir, start: bool, no_restart: bool) -> (Finish, Option<String>) {
    let Some(server) = &dir.running else {
        return (if start { Finish::Start } else { Finish::Nothing }, None);
    };
    match service::service_of(server.pid) {
        _ if no_restart => (Finish::Nothing, Some("restart the server".to_owned())),
        Some(unit) => (Finish::Nothing, Some(hint::systemctl("restart", &unit).to_string())),
        None => (Finish::Restart, None),
    }
}

/// Who decides on the next command line of an existing server.
pub fn starter(dir: &DataDir, server: &LocalServer, finish: Finish) -> Starter {
    match finish {
        // pg_ctlcluster takes the options from the cluster's own files.
        Finish::Restart if server.debian().is_none() => Starter::Bihactl,
        _ if dir.running.is_some() => Starter::Others,
        _ => Starter::Unknown,
    }
}

/// Checks the settings on an existing server's command line.
pub fn command_line(
    findings: &mut Findings,
    given: &[(String, String)],
    conf: &BihaConf,
    starter: Starter,
) -> CommandLine {
    let kept = configuration::command_line(findings, given, conf, starter);
    if starter == Starter::Unknown { CommandLine::default() } else { CommandLine::new(given, &kept) }
}

/// Writes the magic string to its file, or prints it. This ends the command's text output.
pub fn give_magic(magic: &str, file: Option<&Path>, failure: Option<&anyhow::Error>) -> Result<()> {
    let Some(file) = file else {
        if report::is_json() {
            report::set("magic_string", magic);
            return Ok(());
        }
        // The string must remain the last line, because "--magic-string -" takes that line from both streams combined.
        if failure.is_none() {
            ui::conclude(None);
        }
        ui::say("the magic string, with which other nodes join (protect it like a password):");
        ui::result(magic);
        return Ok(());
    };
    let content = format!("{magic}\n");
    if file.is_file() && files::read(file).is_ok_and(|old| old.as_deref() == Some(content.as_bytes())) {
        return Ok(());
    }
    let written = files::replace_secret(file, content.as_bytes());
    match written {
        Ok(()) => report::record_change(),
        Err(_) if report::is_json() => report::set("magic_string", magic),
        Err(_) => ui::result(magic),
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::tools::Tools;

    #[test]
    fn options_are_split_as_a_shell_does() {
        assert_eq!(words(Some("-E UTF8 --locale='de DE'")).expect("split"), ["-E", "UTF8", "--locale=de DE"]);
        assert!(words(Some("'")).is_err());
        assert!(words(None).expect("none").is_empty());
    }

    #[test]
    fn the_start_command_can_be_pasted() {
        let command = |pgdata: &str, config_file: &str| {
            let tools = Tools { bindir: "/b".into(), version: 15 };
            let server = LocalServer { tools, pgdata: pgdata.into(), config_file: config_file.into() };
            server.start_command("/l".as_ref()).to_string()
        };
        assert_eq!(command("/d e", "/d e/postgresql.conf"), "/b/pg_ctl -D '/d e' -l /l start");
        assert_eq!(
            command("/d", "/etc/p.conf"),
            "/b/pg_ctl -D /d -l /l -o '-c config_file=/etc/p.conf' start"
        );
        assert_eq!(
            command("/d", "/my etc/p.conf"),
            "/b/pg_ctl -D /d -l /l -o \"-c 'config_file=/my etc/p.conf'\" start"
        );
    }
}
