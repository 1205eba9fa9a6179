//! `bihactl off` and `bihactl on`: the way out of biha in an emergency, and back.
//!
//! `off` replaces postgresql.biha.conf, and keeps the file as it was for `on`. Nothing else of the node changes. So a server that
//! led continues on its own timeline, and leads again when biha is back: it has the newest WAL.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{Context, Result, bail};
use biha_core::NodeId;
use clap::Args;

use crate::checks::configuration::last_command_line;
use crate::checks::{self, Findings};
use crate::conf::{BIHA_CONF_FILE, BihaConf, CLUSTER_CONF_FILE, items, setting_line, without_biha};
use crate::connect::{self, Connect};
use crate::directory_state::{DirectoryState, KEEP_DOWN, OFF_MARK, stopped_by_upgrade};
use crate::hint::{self, bihactl};
use crate::host::datadir::{self, Content, DataDir, control};
use crate::host::tools::{plain_command, run_through};
use crate::local_server::control;
use crate::local_server::progress::await_ready;
use crate::local_server::{LocalServer, debian, service};
use crate::node_files::NodeFiles;
use crate::ops::plain_member::{QUERY_TIMEOUT, Seen, ask};
use crate::ops::plain_server::{self, STANDBY_NAMES, Tls};
use crate::outcome::{Advice, failed, refused};
use crate::secret::ConnectionString;
use crate::sql::{ClusterView, Login, describe, read_view};
use crate::terminal::prompt;
use crate::undo::Undo;
use crate::{files, interrupt, report, ui};

/// postgresql.biha.conf as it was before `off`. It stays until `on` has done everything.
const KEPT: &str = "pg_biha/before-off.conf";
/// With this file `off` has begun service mode, and `on` ends it.
const SERVICE_MODE: &str = "pg_biha/off-service-mode";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Temporarily disable biha on the local server, or enable it again.
///
/// On the leader, "bihactl off" restarts the server as plain PostgreSQL, which accepts writes immediately, and prevents
/// a failover. On another node, it stops the server and prevents it from starting. "bihactl on" reverses this and keeps
/// the data written meanwhile. Both show their plan and ask for confirmation. If either is interrupted, repeat it.
#[derive(Debug, Args)]
pub struct OffOn {
    /// Data directory [default on Debian and Ubuntu: that of the cluster to which psql connects].
    #[arg(
        short = 'D',
        long,
        env = "PGDATA",
        value_name = "DIR",
        default_value = debian::usual_pgdata(),
        hide_default_value = true,
        required = debian::usual_pgdata().is_none()
    )]
    pub pgdata: PathBuf,
    /// Do not ask for confirmation.
    #[arg(short = 'y', long)]
    pub yes: bool,
    /// With "on", if another node has become the leader: discard what this server has written since "off".
    #[arg(long)]
    pub discard: bool,
    /// Seconds to wait for the server, and for a leader.
    #[arg(short = 't', long, value_name = "SECONDS", default_value_t = 60)]
    pub timeout: u64,
    /// Log file of a server started by this command [default: DIR.log beside the data directory].
    #[arg(short = 'l', long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Path of postgresql.conf, if it is outside the data directory.
    #[arg(long, value_name = "FILE")]
    pub config_file: Option<PathBuf>,
    /// Directory of PostgreSQL's programs.
    #[arg(long, value_name = "DIR")]
    pub bindir: Option<PathBuf>,
    /// Show the planned steps, but change nothing.
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// The node on this machine.
struct Place<'a> {
    args: &'a OffOn,
    dir: DataDir,
    server: LocalServer,
    node_files: NodeFiles,
    /// The systemd unit that ran the server when this command began.
    unit: Option<String>,
}

impl<'a> Place<'a> {
    fn find(args: &'a OffOn) -> Result<Place<'a>> {
        let mut findings = Findings::default();
        checks::user(&mut findings, &args.pgdata);
        findings.report()?;
        let dir = DataDir::probe(&args.pgdata)?;
        let (Content::Cluster(_), Some(node_files)) = (dir.content, NodeFiles::read(&dir.path)) else {
            return Err(refused(format!("\"{}\" is not a biha node", dir.path.display())));
        };
        if !dir.own {
            return Err(refused(format!("\"{}\" does not belong to you", dir.path.display())));
        }
        if dir
            .running
            .as_ref()
            .is_some_and(|server| server.pid == 1 || service::is_child_of_bihactl_run(server.pid))
        {
            return Err(refused("this container, or \"bihactl run\", ends with the server").hint(
                "Stop the container, run this in another one \
                 with the same volume, and start the first one again.",
            ));
        }
        let server = LocalServer::probe(&dir, args.config_file.as_deref(), args.bindir.as_deref())?;
        let unit = dir.running.as_ref().and_then(|running| service::service_of(running.pid));
        Ok(Place { args, dir, server, node_files, unit })
    }

    fn id(&self) -> NodeId {
        self.node_files.id
    }

    /// Has the server biha loaded?
    fn runs_biha(&self) -> Result<bool> {
        let Some(server) = datadir::running(&self.dir.path)? else { return Ok(false) };
        match fs::read_to_string(format!("/proc/{}/maps", server.pid)) {
            Ok(maps) => Ok(maps.contains("/biha.so")),
            Err(_) if !self.runs()? => Ok(false),
            Err(error) => Err(error).with_context(|| format!("could not inspect process {}", server.pid)),
        }
    }

    fn runs(&self) -> Result<bool> {
        Ok(datadir::running(&self.dir.path)?.is_some())
    }

    /// The members' login at this node.
    fn login(&self) -> Result<Login> {
        connect::login(&Connect {
            host: None,
            port: None,
            username: None,
            dbname: ConnectionString::new("biha_db"),
            pgdata: Some(self.dir.path.clone()),
        })
    }

    /// The states that the other members report, each with its number.
    fn others(&self) -> Result<Vec<(NodeId, Seen)>> {
        let Some(login) = self.node_files.others() else { return Ok(Vec::new()) };
        let login = login.accepting_plain_member();
        let others = self.node_files.config.members.iter().filter(|(id, _)| **id != self.node_files.id);
        others
            .map(|(id, member)| {
                let seen = match login.at(&member.host, member.port).connect_within(QUERY_TIMEOUT) {
                    Ok(mut client) => ask(&mut client),
                    Err(_) => Seen::Silent,
                };
                interrupt::check()?;
                Ok((*id, seen))
            })
            .collect()
    }

    /// The leader that another member knows, if it is one that is there.
    fn other_leader(&self, others: &[(NodeId, Seen)]) -> Option<NodeId> {
        let there =
            |leader: &NodeId| others.iter().any(|(id, seen)| id == leader && matches!(seen, Seen::Member(_)));
        others.iter().find_map(|(_, seen)| match seen {
            Seen::Member(leader) => leader.filter(|leader| *leader != self.id()).filter(there),
            _ => None,
        })
    }

    /// Shows what is going to be done, and asks. False: this was a dry run.
    fn confirm(&self, what: &str) -> Result<bool> {
        ui::say(what);
        if self.args.dry_run || self.args.yes {
            return Ok(!self.args.dry_run);
        }
        prompt::confirm("nothing was changed").map(|()| true)
    }

    fn stop(&self) -> Result<()> {
        if self.runs()? {
            ui::say("stopping the server");
            report::record_change();
            control::stop(&self.server, "fast")?;
        }
        Ok(())
    }

    /// Unlike `control::start_server`, this keeps the systemd unit and the command-line options that the server had, and it
    /// fails if the server is not ready within the timeout.
    fn start(&self) -> Result<()> {
        if self.runs()? {
            return Ok(());
        }
        ui::say("starting the server");
        report::record_change();
        let limit = Duration::from_secs(self.args.timeout.max(1));
        if let Some(cluster) = self.server.debian() {
            return service::start(&cluster, &self.dir.path, limit);
        }
        if let Some(unit) = &self.unit {
            let started = run_through(plain_command("systemctl").args(["--no-ask-password", "start", unit]));
            if started.is_ok() && self.runs()? {
                return Ok(());
            }
            ui::warn(
                &format!(
                    "systemd did not start {unit} for this user: the server is started outside of \
                     systemd, unsupervised"
                ),
                &format!(
                    "To run it under systemd: {} && {}",
                    self.server.pg_ctl().words("stop"),
                    hint::systemctl("start", unit)
                ),
            );
        }
        let ours = BihaConf::parse(&files::read_text(&self.dir.file(BIHA_CONF_FILE))?.unwrap_or_default());
        let mut options = Vec::new();
        for (name, value) in last_command_line(&self.dir.path) {
            if ours.get(&name).is_none() {
                options.extend(["-c".to_owned(), hint::quoted(format!("{name}={value}"))]);
            }
        }
        if self.server.has_external_config() {
            let file = format!("config_file={}", self.server.config_file.display());
            options.extend(["-c".to_owned(), hint::quoted(file)]);
        }
        let mut command = self.server.pg_ctl_starting("start", &self.log(), limit)?;
        command.arg("-o").arg(options.join(" "));
        let started = run_through(&mut command).map(drop);
        if started.is_err() && self.runs()? {
            if !control::is_slow(&started) {
                // The pg_ctl of an interrupted command has started the server first.
                return Ok(());
            }
            return Err(failed(format!("the server is still starting after {} s", limit.as_secs())).hint(
                format!(
                    "Repeat this command when the log \"{}\" shows that it is ready.",
                    self.log().display()
                ),
            ));
        }
        started.with_context(|| {
            format!("the server did not start; its log \"{}\" shows why", self.log().display())
        })
    }

    fn log(&self) -> PathBuf {
        self.args.log.clone().unwrap_or_else(|| {
            let mut name = self.dir.path.clone().into_os_string();
            name.push(".log");
            name.into()
        })
    }

    /// Replaces postgresql.biha.conf, and keeps it for `on`.
    fn write_off(&self, alone: bool, tls: &Tls, undo: &mut Undo) -> Result<()> {
        let file = self.dir.file(BIHA_CONF_FILE);
        let before = files::read(&file)?.context("postgresql.biha.conf is missing")?;
        let parameters = files::read_text(&self.dir.file(CLUSTER_CONF_FILE))?.unwrap_or_default();
        let mut conf =
            BihaConf::parse(&String::from_utf8_lossy(&before)).with_cluster_parameters(&parameters);
        tls.issue_certificate(&self.dir.path, undo)?;
        tls.settings()
            .into_iter()
            .chain([(STANDBY_NAMES, "")])
            .for_each(|(name, value)| conf.set(name, value));
        files::edit(&self.dir.file(KEPT), &before, 0o600, undo)?;
        files::edit(&file, off_text(&conf, alone).as_bytes(), 0o600, undo)?;
        if alone && items(&self.server.setting("shared_preload_libraries")?).contains(&"biha") {
            bail!(
                "a file other than \"{}\" loads biha, too: remove biha from shared_preload_libraries \
                 there",
                file.display()
            );
        }
        interrupt::check()
    }
}

/// postgresql.biha.conf while biha is off. What the server needs to run as before stays.
fn off_text(conf: &BihaConf, alone: bool) -> String {
    let mut text = OFF_MARK.to_owned();
    for name in conf.names() {
        let value = conf.get(name).unwrap_or_default();
        match name {
            "shared_preload_libraries" => text.push_str(&setting_line(name, &without_biha(value))),
            _ => text.push_str(&setting_line(name, value)),
        }
    }
    text + if alone { "" } else { KEEP_DOWN }
}

/// `bihactl off`: the server that leads continues as plain PostgreSQL; any other one is kept down.
pub fn off(args: &OffOn) -> Result<()> {
    let mut was_alone = None;
    for state in DirectoryState::of(&args.pgdata) {
        match state {
            DirectoryState::StoppedByUpgrade => return Err(stopped_by_upgrade()),
            DirectoryState::Off { is_kept_down } => was_alone = Some(!is_kept_down),
            DirectoryState::UnfinishedRestore(_) | DirectoryState::UpgradeInProgress => {}
        }
    }
    let place = Place::find(args)?;
    let alone = match was_alone {
        Some(_) if args.dry_run => {
            ui::say("biha is off already; if that command was interrupted, this one would finish it");
            return Ok(());
        }
        Some(alone) => alone,
        None => {
            let others = place.others()?;
            let leads = leads(&place, &others)?;
            let tls = Tls::decide(&place.server);
            if leads {
                tls.announce(&place.server);
            }
            if !place.confirm(&plan(&place, leads, &others))? {
                return Ok(());
            }
            let mut undo = Undo::default();
            if leads && others.iter().any(|(_, seen)| matches!(seen, Seen::Member(_))) {
                begin_service_mode(&place, &mut undo)?;
            }
            place.write_off(leads, &tls, &mut undo)?;
            undo.disarm();
            report::record_change();
            leads
        }
    };
    // From here on the command is finished by repeating it.
    if !alone {
        place.stop()?;
        ui::result(&format!("the server is down, and does not start before: {}", bihactl("on")));
        return Ok(());
    }
    let mut undo = Undo::default();
    plain_server::impose(&place.server, STANDBY_NAMES, "", &mut undo)?;
    undo.disarm();
    let signal = place.dir.file("standby.signal");
    // biha keeps this file for as long as its server runs. If something else has started the server since, it is a standby.
    if place.runs_biha()? || signal.exists() {
        place.stop()?;
        plain_server::release_unlogged_tables(&place.server)?;
        match fs::remove_file(&signal) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("could not remove \"{}\"", signal.display()));
            }
            _ => files::sync_directory(&place.dir.path)?,
        }
    }
    place.start()?;
    // An interrupted command may have left the server in the middle of its start.
    await_ready(&place.dir.path, Duration::from_secs(args.timeout.max(1)))?;
    check_result(&place)
}

/// Tests the running server, and fails if applications cannot use it.
fn check_result(place: &Place<'_>) -> Result<()> {
    let mut client = place.login()?.connect()?;
    if client.query_one("SELECT pg_is_in_recovery()", &[])?.get(0) {
        return Err(failed("something else has started the server meanwhile, as a standby")
            .hint("Repeat this command."));
    }
    client
        .batch_execute("SELECT pg_current_xact_id()")
        .context("the server runs without biha, but a test transaction did not commit")?;
    let obstacles = plain_server::obstacles(&place.server, |name| {
        Ok(client.query_one("SELECT current_setting($1)", &[&name])?.get(0))
    })?;
    report::set("obstacles", obstacles.clone());
    if !obstacles.is_empty() {
        return Err(refused(format!("the server runs as plain PostgreSQL, BUT {}", obstacles.join("; ")))
            .hint(format!(
                "Correct the configuration, reload it, and repeat this \
             command. To turn biha on again: {}",
                bihactl("on")
            )));
    }
    ui::result(&format!(
        "the server accepts writes as plain PostgreSQL. To turn biha on again: {}",
        bihactl("on")
    ));
    Ok(())
}

/// Does this node lead, or did it last, when its server ended?
fn leads(place: &Place<'_>, others: &[(NodeId, Seen)]) -> Result<bool> {
    if let Some(leader) = place.other_leader(others) {
        ui::note(&format!("node {leader} leads"));
        return Ok(false);
    }
    if place.runs()? {
        return Ok(!read_view(&mut place.login()?.connect()?)?.1);
    }
    Ok(control(&place.server.tools, &place.dir.path)?.state.was_primary())
}

fn plan(place: &Place<'_>, leads: bool, others: &[(NodeId, Seen)]) -> String {
    let id = place.id();
    if !leads {
        return format!(
            "node {id} does not lead: its server is stopped, and does not start before \"bihactl on\". \
             To continue with this server instead, first make it the leader, with biha.force_quorum() if \
             too few other nodes are left, or else with: {}",
            bihactl("switchover --to").arg(id)
        );
    }
    let mut text = format!(
        "node {id} continues as plain PostgreSQL: its server restarts without biha. Until \"bihactl \
         on\" there is no failover, and biha's health checks, metrics and virtual address are \
         unavailable"
    );
    let (silent, told): (Vec<_>, Vec<_>) = others.iter().partition(|(_, seen)| matches!(seen, Seen::Silent));
    let names = |those: Vec<&(NodeId, Seen)>| {
        let numbers: Vec<_> = those.iter().map(|(id, _)| id.to_string()).collect();
        numbers.join(", ")
    };
    if !told.is_empty() {
        text += &format!(". Service mode prevents the other nodes from taking over: node {}", names(told));
    }
    if !silent.is_empty() {
        text += &format!(
            ". These nodes do not answer: node {}. If they elect a leader, two servers accept writes: \
             keep them down, with \"{}\" on their machines",
            names(silent),
            bihactl("off").elsewhere()
        );
    }
    text
}

/// Has no other node take over. Where the operator has begun service mode already, it stays on after `on`.
fn begin_service_mode(place: &Place<'_>, undo: &mut Undo) -> Result<()> {
    let login = if place.runs()? { Some(place.login()?) } else { place.node_files.others() };
    let login = login.context("there is no other member")?;
    let mut client = login.connect()?;
    if read_view(&mut client)?.0.service_mode {
        return Ok(());
    }
    files::edit(&place.dir.file(SERVICE_MODE), b"", 0o600, undo)?;
    client.execute("SELECT biha.service_mode(true, true)", &[]).map_err(|error| {
        refused(format!("the other nodes cannot be prevented from taking over: {}", describe(&error))).hint(
            format!(
                "First run \"{}\" on their \
             machines, which keeps them down.",
                bihactl("off").elsewhere()
            ),
        )
    })?;
    undo.push(format!("end service mode ({})", bihactl("service-mode off")), move || {
        login.connect()?.execute("SELECT biha.service_mode(false)", &[])?;
        Ok(())
    });
    Ok(())
}

/// `bihactl on`: puts biha back as it was.
pub fn on(args: &OffOn) -> Result<()> {
    let place = Place::find(args)?;
    let kept = place.dir.file(KEPT);
    let was_alone = DirectoryState::of(&place.dir.path).into_iter().find_map(|state| match state {
        DirectoryState::Off { is_kept_down } => Some(!is_kept_down),
        DirectoryState::UnfinishedRestore(_)
        | DirectoryState::StoppedByUpgrade
        | DirectoryState::UpgradeInProgress => None,
    });
    if let Some(alone) = was_alone {
        let before = files::read(&kept)?;
        let before = before
            .with_context(|| format!("\"{}\" is missing: it contains biha's settings", kept.display()))?;
        let others = place.others()?;
        let what = if alone { back_as_leader(&place, &others)? } else { back_as_follower(&place, &others)? };
        if !place.confirm(&what)? {
            return Ok(());
        }
        files::replace(&place.dir.file(BIHA_CONF_FILE), &before, 0o600)?;
    } else if !kept.exists() {
        ui::say("biha is on already");
        return Ok(());
    } else if args.dry_run {
        ui::say("an interrupted \"bihactl on\" would be finished");
        return Ok(());
    }
    // From here on the command is finished by repeating it.
    report::record_change();
    if !place.runs_biha()? {
        place.stop()?;
    }
    place.start()?;
    let view = wait_for_leader(&place)?;
    if let Some(leader) = view.leader()
        && place.dir.file(SERVICE_MODE).exists()
        && view.service_mode
    {
        // If another node leads, this one may be rewound at once, and its connections end.
        let mut client = place.login()?.at(&leader.host, leader.port).connect()?;
        let ended = client.execute("SELECT biha.service_mode(false)", &[]);
        ended.map_err(|error| refused(describe(&error).to_string()).hint("Repeat this command."))?;
    }
    plain_server::remove_certificate(&place.server)?;
    for file in [SERVICE_MODE, KEPT] {
        let path = place.dir.file(file);
        if path.exists() {
            fs::remove_file(path)?;
        }
    }
    ui::result(&format!("biha is on: node {} leads", view.leader.unwrap_or_default()));
    Ok(())
}

fn back_as_leader(place: &Place<'_>, others: &[(NodeId, Seen)]) -> Result<String> {
    let Some(leader) = place.other_leader(others) else {
        return Ok(format!(
            "node {} restarts with biha, and keeps everything that was written meanwhile. The other \
             nodes follow it",
            place.id()
        ));
    };
    if !place.args.discard {
        return Err(refused(format!(
            "node {leader} leads now: what this server has written since \"bihactl off\" would be \
             discarded"
        ))
        .hint("Save it first. To continue without it, use --discard."));
    }
    Ok(format!(
        "node {leader} leads now: WHAT THIS SERVER HAS WRITTEN since \"bihactl off\" IS DISCARDED. The \
         server restarts with biha, and follows node {leader}"
    ))
}

fn back_as_follower(place: &Place<'_>, others: &[(NodeId, Seen)]) -> Result<String> {
    if let Some((id, _)) = others.iter().find(|(_, seen)| matches!(seen, Seen::Plain)) {
        return Err(refused(format!(
            "node {id} is running without biha: what it has written would be lost if the other nodes \
             elected a leader now"
        ))
        .hint(format!("Run \"{}\" there first.", bihactl("on").elsewhere())));
    }
    let silent = others.iter().filter(|(_, seen)| matches!(seen, Seen::Silent)).map(|(id, _)| id.to_string());
    let silent: Vec<_> = silent.collect();
    let mut text = format!("the server of node {} starts again as a member", place.id());
    if !silent.is_empty() && place.other_leader(others).is_none() {
        text += &format!(
            ". These nodes do not answer: node {}. If one of them continued without biha, run \
             \"{}\" there first, or what it has written may be lost",
            silent.join(", "),
            bihactl("on").elsewhere()
        );
    }
    Ok(text)
}

/// Waits until the cluster has a leader that accepts writes.
fn wait_for_leader(place: &Place<'_>) -> Result<ClusterView> {
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(place.args.timeout) {
        let seen = place.login().and_then(|login| read_view(&mut login.connect()?));
        if let Ok((view, _)) = seen
            && view.writable()
        {
            return Ok(view);
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
    Err(refused("the server runs with biha, but there is no leader yet").hint(format!(
        "Too few nodes may be running. \
         Run \"{}\" on the other machines, then repeat this command here.",
        bihactl("on").elsewhere()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_without_biha_keeps_its_port_and_the_rest() {
        let mut conf = BihaConf::default();
        conf.set_identity(NodeId(1), "a", 5439, 5440, "*");
        conf.set_libraries("auto_explain");
        let text = off_text(&conf, true);
        assert!(text.starts_with(OFF_MARK) && text.contains("port = '5439'\n"), "{text}");
        assert!(text.contains("shared_preload_libraries = 'auto_explain'\n"), "{text}");
        assert!(!text.contains("include"), "what changes with the node's role is left out: {text}");
        assert!(off_text(&conf, false).ends_with(KEEP_DOWN));
        assert_eq!(BihaConf::parse(&text).get("biha.id"), Some("1"));
    }
}
