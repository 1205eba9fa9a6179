//! `bihactl init --convert`: an existing server, running or stopped, becomes the first node and keeps its data and settings.

use std::path::Path;
use std::rc::Rc;

use anyhow::{Context, Result, bail};

use super::create::{FirstNode, create};
use super::options::{InitOptions, node_spec, wanted_settings};
use crate::checks::{self, Findings, configuration};
use crate::conf::{BihaConf, STANDBY_LIMITS};
use crate::host::datadir::{Control, DataDir, Running, State, control};
use crate::local_server::LocalServer;
use crate::ops::setup::patroni::Patroni;
use crate::ops::setup::{addresses, shared, upgraded, workers};
use crate::outcome::{Advice, refused};
use crate::plan::{self, Finish, NodeSpec};
use crate::settings::{ServerSettings, first_node};
use crate::sql::{Login, hba_mistakes, os_user, running_server, superuser_session};
use crate::steps::{self, CommandLine};
use crate::ui;

/// `patroni` is the paused Patroni that has managed the server so far.
pub(super) fn run(
    args: &InitOptions,
    dir: &DataDir,
    server: LocalServer,
    mut findings: Findings,
    patroni: Option<&Rc<Patroni>>,
) -> Result<()> {
    checks::existing_directory(&mut findings, dir, &server.tools);
    findings.report()?;
    let existing = match (&dir.running, patroni) {
        (Some(_), Some(patroni)) => inspect_running(patroni.login.clone(), dir, server)?,
        (Some(running), None) => inspect_running(superuser(args, running)?, dir, server)?,
        (None, _) => inspect_stopped(args, dir, server)?,
    };

    let mut findings = Findings::default();
    let hba_file = dir.file(existing.settings.get("hba_file"));
    check_configuration(&mut findings, args, dir, &existing, &hba_file);
    let node = node_spec(args, args.node.server_port(Some(existing.port))?)?;
    check_ports(&mut findings, args, dir, &node);
    let mut conf = first_node(&existing.settings, existing.control.checksums, &wanted_settings(args, &node));
    if args.is_copy {
        let configured = existing.server.setting(addresses::SETTING)?;
        addresses::inherit(&mut conf, &args.node, args.original_addresses.as_ref().unwrap_or(&configured))?;
    } else {
        addresses::keep(&mut conf, &args.node, &existing.server, &existing.command_line)?;
    }
    let (finish, start_hint) = match patroni {
        Some(_) => (Finish::Restart, None),
        None => shared::finish_existing(dir, args.node.start, args.no_restart),
    };
    // Settings on the server's command line would override postgresql.biha.conf.
    let command_line = match patroni {
        Some(_) => CommandLine::new(&existing.command_line, &[]),
        None => {
            let starter = shared::starter(dir, &existing.server, finish);
            shared::command_line(&mut findings, &existing.command_line, &conf, starter)
        }
    };
    findings.report()?;

    // A former member's number of workers already includes biha's workers.
    let was_member = args.was_member
        || args.former_settings.is_some()
        || dir.file(crate::ops::setup::removal::KEPT_DIRECTORY).exists();
    if !was_member {
        workers::add_to_converted(&mut conf, &existing.settings, existing.has_standbys || patroni.is_some());
    }
    if existing.has_standbys || patroni.is_some() {
        allow_slots_for_standbys(&mut conf, dir)?;
    }
    steps::try_start(&existing.server, &existing.settings, &conf)?;
    let additions = match patroni {
        Some(patroni) => patroni.plan_primary(&args.node, args.magic_file.as_deref(), &mut conf)?,
        None => {
            if existing.has_standbys {
                warn_of_higher_limits(&conf, &existing.settings);
            }
            let mut additions = upgraded::additions(&args.node, args.chooses_durability());
            additions.push(crate::ops::setup::former_rules::adoption());
            additions.push(crate::ops::setup::standby::resumption_of_archiving());
            additions
        }
    };
    let first = FirstNode {
        server: existing.server,
        settings: existing.settings.sources,
        hba_file,
        node,
        conf,
        superuser: existing.login,
        keep_copies: true,
        additions,
        command_line,
        start_hint,
    };
    create(args, first, &plan::convert(dir.running.is_some(), finish))
}

/// The checks that can be made while the server is still a running standby, so that a mistake does not prolong the pause of a promotion.
pub(super) fn check_standby(
    args: &InitOptions,
    dir: &DataDir,
    server: LocalServer,
    running: &Running,
) -> Result<()> {
    let mut existing = inspect_running(superuser(args, running)?, dir, server)?;
    (existing.standby, existing.control.state) = (false, State::Primary);
    let mut findings = Findings::default();
    let args = &InitOptions { is_copy: true, ..args.clone() };
    check_configuration(&mut findings, args, dir, &existing, &dir.file(existing.settings.get("hba_file")));
    let node = node_spec(args, args.node.server_port(Some(existing.port))?)?;
    check_ports(&mut findings, args, dir, &node);
    findings.report()?;
    let conf = first_node(&existing.settings, existing.control.checksums, &wanted_settings(args, &node));
    steps::try_start(&existing.server, &existing.settings, &conf)
}

/// Each standby gets a slot in addition to its former slot. The limit could not be raised later, because two nodes cannot restart in turn.
fn allow_slots_for_standbys(conf: &mut BihaConf, dir: &DataDir) -> Result<()> {
    let existing = std::fs::read_dir(dir.file("pg_replslot"))?.count();
    let standbys: usize = conf.get("max_wal_senders").unwrap_or_default().parse()?;
    let slots = conf.reconcile("max_replication_slots", &(existing + standbys).to_string());
    conf.set("max_replication_slots", &slots);
    Ok(())
}

/// A standby with a lower limit still streams, so its pause is easily overlooked (`RecoveryRequiresIntParameter`).
fn warn_of_higher_limits(conf: &BihaConf, now: &ServerSettings) {
    for (_, name) in STANDBY_LIMITS {
        let next = conf.get(name).and_then(|value| value.parse::<u32>().ok());
        if let Some(next) = next.filter(|next| *next > now.number(name) && !now.overrides_biha(name)) {
            ui::warn(
                &format!("{name} rises to {next}, so a standby with a lower value pauses its replay"),
                "The conversion of a standby raises its value. On a standby that is not to be converted, set that value, and restart.",
            );
        }
    }
}

/// Checks that the server's settings suit a member, and that its configuration files can be edited.
fn check_configuration(
    findings: &mut Findings,
    args: &InitOptions,
    dir: &DataDir,
    existing: &ServerToConvert,
    hba_file: &Path,
) {
    checks::convert(findings, &existing.settings, &existing.control, existing.standby);
    if !args.chooses_durability() && !args.is_copy {
        checks::standby_names(findings, &existing.settings);
    }
    configuration::recovery_targets(findings, &existing.settings);
    configuration::hba(findings, hba_file, &existing.hba_mistakes);
    let auto_conf = dir.file("postgresql.auto.conf");
    configuration::can_be_edited(findings, &[&existing.server.config_file, hba_file, &auto_conf]);
}

/// The node's ports must be free, except for the port on which the server itself runs.
fn check_ports(findings: &mut Findings, args: &InitOptions, dir: &DataDir, node: &NodeSpec) {
    let current = dir.running.as_ref().map(|server| server.port);
    checks::ports(findings, node.port, node.biha_port, current == Some(node.port));
    checks::http_listen(findings, args.node.new_http_listen(), node);
    if let Some(current) = current
        && current != node.port
    {
        findings.warn(
            format!("the server's port will be {} after the restart, and is {current} now", node.port),
            "",
        );
    }
}

/// What is known of a server to be converted.
struct ServerToConvert {
    /// The settings with which the server would start now. Changes that wait for a restart are among them.
    settings: ServerSettings,
    /// The settings on the command line with which it was started.
    command_line: Vec<(String, String)>,
    hba_mistakes: Vec<(i32, String)>,
    control: Control,
    server: LocalServer,
    login: Login,
    port: u16,
    standby: bool,
    /// A standby is connected, or may have one of the replication slots.
    has_standbys: bool,
}

fn superuser(args: &InitOptions, running: &Running) -> Result<Login> {
    let local = steps::local_login(running, args.username.as_deref());
    args.conninfo.as_ref().map_or(Ok(local.clone()), |conninfo| Login::parse(conninfo.expose(), &local))
}

fn inspect_running(login: Login, dir: &DataDir, server: LocalServer) -> Result<ServerToConvert> {
    let mut session = superuser_session(&login)?;
    let running = running_server(&mut session)?;
    if !running.superuser {
        return Err(refused(format!("\"{}\" is not a superuser", login.user))
            .hint("Name one with --username or --conninfo."));
    }
    if std::fs::canonicalize(&running.data_directory).ok() != std::fs::canonicalize(&dir.path).ok() {
        bail!(
            "the server that was connected to has data directory \"{}\", not \"{}\"",
            running.data_directory.display(),
            dir.path.display()
        );
    }
    let server = LocalServer { config_file: running.config_file, ..server };
    let mut settings = steps::next_settings(&server)?;
    settings.overrule(&running.command_line);
    Ok(ServerToConvert {
        command_line: running.command_line,
        hba_mistakes: hba_mistakes(&mut session)?,
        control: control(&server.tools, &dir.path)?,
        standby: running.standby,
        has_standbys: running.has_standbys,
        port: settings_port(&settings)?,
        settings,
        server,
        login,
    })
}

fn inspect_stopped(args: &InitOptions, dir: &DataDir, server: LocalServer) -> Result<ServerToConvert> {
    if !server.config_file.exists() {
        bail!(
            "\"{}\" does not exist: specify the location of postgresql.conf with --config-file",
            server.config_file.display()
        );
    }
    let settings = steps::next_settings(&server)?;
    let user = args.username.clone().unwrap_or_else(os_user);
    Ok(ServerToConvert {
        control: control(&server.tools, &dir.path)?,
        login: Login::of_user(user),
        port: settings_port(&settings)?,
        standby: dir.standby,
        has_standbys: std::fs::read_dir(dir.file("pg_replslot"))
            .is_ok_and(|mut slots| slots.next().is_some()),
        command_line: configuration::last_command_line(&dir.path),
        // They are checked by the private server that a later step starts.
        hba_mistakes: Vec::new(),
        settings,
        server,
    })
}

/// The port with which the server would start now. A changed port may wait for a restart.
fn settings_port(settings: &ServerSettings) -> Result<u16> {
    settings.get("port").parse().context("the server's port is not known")
}
