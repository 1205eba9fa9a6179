//! Creates the first node of a cluster, for `bihactl init`, `clone` and `run`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context, Result, bail};
use biha_core::{
    ClusterConfig, ConfigVersion, Encryption, Level, Member, Mode, NodeId, Settings, WhenUnavailable,
};
use biha_io::Magic;
use clap::Args;

use super::existing_node::ExistingNode;
use super::options::{NodeOptions, Recovery};
use super::patroni::{self, Patroni};
use super::restore::{Place, Purpose};
use super::without_effect::InitWithoutEffect;
use super::{default_encryption, former_config, shared, upgraded, workers};
use crate::checks::{self, Findings, configuration};
use crate::conf::{self, Source};
use crate::datadir::{Control, DataDir, Running, control};
use crate::hint::{self, Placeholder};
use crate::local_server::LocalServer;
use crate::local_server::debian::{self, DebianCluster};
use crate::node_files::NodeFiles;
use crate::outcome::{Advice, refused};
use crate::plan::{self, Finish, NodeSpec, Step};
use crate::secret::ConnectionString;
use crate::settings::{ServerSettings, Wanted, first_node};
use crate::sql::{Login, hba_mistakes, os_user, running_server, superuser_session};
use crate::steps::{self, Addition, CommandLine, Secrets, Work};
use crate::undo::Undo;
use crate::{certs, parse, random, ui};

pub const DEFAULT_NODE_ID: u32 = 1;
const DEFAULT_SYNC_STANDBYS: u32 = 0;
/// The value of `sync_standbys_min` that turns relaxed mode off.
const STRICT: i32 = -1;

/// How the first node is created. The doc comments of the fields are help texts.
#[derive(Clone, Debug, Args)]
pub struct InitOptions {
    /// Options that every node has.
    #[command(flatten)]
    pub node: NodeOptions,
    /// ID of this node, unique in the cluster.
    #[arg(short = 'I', long, value_name = "N", default_value_t = DEFAULT_NODE_ID, value_parser = clap::value_parser!(u32).range(1..=i32::MAX as i64), help_heading = "Node options")]
    pub biha_node_id: u32,
    /// Convert the existing server in the data directory into the first node.
    #[arg(long, conflicts_with_all = ["options", "from_backup"], help_heading = "Conversion options")]
    pub convert: bool,
    /// With --convert: take the running primary over from a paused Patroni that runs with this file or directory.
    #[arg(long, value_name = "FILE", requires = "convert", conflicts_with_all = ["no_restart", "username", "durability", "sync_standbys", "sync_standbys_min"], help_heading = "Conversion options")]
    pub from_patroni: Option<PathBuf>,
    /// With --from-patroni: convert despite the difference in health checks that a refusal has named so. Can be repeated.
    #[arg(long, value_name = "NAME", requires = "from_patroni", help_heading = "Conversion options")]
    pub accept: Vec<String>,
    /// If the data directory already is this node, succeed and only output the magic string again.
    #[arg(long)]
    pub if_not_exists: bool,
    /// Where a cluster begins that was lost.
    #[command(flatten)]
    pub recovery: Recovery,
    /// With --from-backup: continue although a member of the old cluster responds.
    #[arg(long, requires = "from_backup", help_heading = "Backup options")]
    pub force: bool,
    /// With --convert: superuser connection string for the running server [default: the operating system user on the
    /// local socket].
    #[arg(long, value_name = "CONNINFO", requires = "convert", help_heading = "Conversion options")]
    pub conninfo: Option<ConnectionString>,
    /// With --convert of a running server: leave the restart to the operator.
    #[arg(long, requires = "convert", conflicts_with = "start", help_heading = "Conversion options")]
    pub no_restart: bool,
    /// Name of the superuser [default: the operating system user].
    #[arg(short = 'U', long, value_name = "NAME", help_heading = "Server options")]
    pub username: Option<String>,
    /// Votes needed to elect a leader; takes effect once the cluster has that many voters [default: the majority of
    /// voters].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100), help_heading = "Cluster options")]
    pub nquorum: Option<u32>,
    /// Running nodes needed to accept writes; takes effect once the cluster has that many nodes [default: nquorum].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100), help_heading = "Cluster options")]
    pub minnodes: Option<u32>,
    /// Durability level: async (the default), node (acknowledged commits survive the loss of any node) or site (of any
    /// site). While too few nodes or sites are available, commits wait, unless ",continue" is appended.
    #[arg(long, value_name = "LEVEL[,continue]", value_parser = parse::durability, conflicts_with_all = ["sync_standbys", "sync_standbys_min"], help_heading = "Cluster options")]
    pub durability: Option<(Level, WhenUnavailable)>,
    /// Synchronous replication: each commit waits for this many other nodes.
    #[arg(long, value_name = "K", default_value_t = DEFAULT_SYNC_STANDBYS, value_parser = clap::value_parser!(u32).range(0..=100), help_heading = "Cluster options")]
    pub sync_standbys: u32,
    /// Relaxed mode: the minimum number of nodes that a commit waits for while standbys are missing; -1 is strict.
    #[arg(
        long,
        value_name = "K",
        default_value_t = STRICT,
        allow_negative_numbers = true,
        value_parser = clap::value_parser!(i32).range(-1..=100),
        help_heading = "Cluster options"
    )]
    pub sync_standbys_min: i32,
    /// Do not encrypt replication and copies. "bihactl encryption on" can do so later.
    #[arg(long, help_heading = "Cluster options")]
    pub no_encryption: bool,
    /// Write the magic string to this file (mode 0600) instead of printing it.
    #[arg(short = 'f', long, value_name = "FILE", help_heading = "Cluster options")]
    pub magic_file: Option<PathBuf>,
    /// Additional options for initdb, quoted as in a shell.
    #[arg(
        short = 'o',
        long,
        value_name = "OPTIONS",
        allow_hyphen_values = true,
        conflicts_with = "from_backup",
        help_heading = "Server options"
    )]
    pub options: Option<String>,
    /// Accepted for scripts that were written for BiHA.
    #[command(flatten)]
    pub without_effect: InitWithoutEffect,
    /// The settings that a restore has found in its backup. The options take precedence.
    #[arg(skip)]
    pub former_settings: Option<Settings>,
}

impl InitOptions {
    /// The options of `bihactl init --convert`, with the defaults for all that are not given here.
    pub fn conversion(
        node: NodeOptions,
        username: Option<String>,
        magic_file: Option<PathBuf>,
    ) -> InitOptions {
        InitOptions {
            node,
            biha_node_id: DEFAULT_NODE_ID,
            convert: true,
            from_patroni: None,
            accept: Vec::new(),
            if_not_exists: false,
            recovery: Recovery::default(),
            force: false,
            conninfo: None,
            no_restart: false,
            username,
            nquorum: None,
            minnodes: None,
            durability: None,
            sync_standbys: DEFAULT_SYNC_STANDBYS,
            sync_standbys_min: STRICT,
            no_encryption: false,
            magic_file,
            options: None,
            without_effect: InitWithoutEffect::default(),
            former_settings: None,
        }
    }

    fn chooses_durability(&self) -> bool {
        self.durability.is_some() || self.sync_standbys > 0
    }
}

/// Makes the first node.
pub fn run(args: &InitOptions) -> Result<()> {
    args.node
        .without_effect
        .notes()
        .iter()
        .chain(&args.without_effect.notes())
        .for_each(|note| ui::note(note));
    let is_resumed = args
        .from_patroni
        .as_ref()
        .map_or(Ok(false), |path| patroni::resume(path, &args.node, &args.accept))?;
    if (args.if_not_exists || is_resumed)
        && let Some(node) = ExistingNode::find(&args.node, NodeId(args.biha_node_id), Mode::Regular)?
    {
        node.confirm(None)?;
        if args.node.dry_run {
            return Ok(());
        }
        // A script that redirects the output to a file would otherwise empty that file when it is repeated.
        return shared::give_magic(&node.magic()?.encode()?, args.magic_file.as_deref(), None);
    }
    let mut findings = Findings::default();
    checks::user(&mut findings, &args.node.pgdata);
    findings.report()?;
    let args = &mut args.clone();
    let patroni = args
        .from_patroni
        .as_ref()
        .map(|path| Patroni::inspect(path, &mut args.node, args.conninfo.as_ref(), &args.accept))
        .transpose()?;
    if patroni.as_ref().is_some_and(|patroni| patroni.is_synchronous()) {
        // Only members can confirm commits. The conversion of a standby makes the level strict.
        args.durability = Some((Level::Node, WhenUnavailable::Continue));
    }
    let (dir, server) = shared::probe(&args.node)?;
    checks::host(&mut findings, &args.node.host);
    checks::tools(&mut findings, &server.tools, &server.tools.missing_files());
    if let Some(file) = &args.magic_file {
        checks::writable(&mut findings, file);
    }
    shared::check_start(&mut findings, &args.node, &dir, &server, args.no_restart);
    if dir.running.is_none() && !args.node.start {
        // The extension is created in a temporary server.
        checks::start_paths(&mut findings, &server);
    }
    common_settings(&mut findings, args);
    if args.recovery.backup.from_backup.is_some() {
        findings.report()?;
        init_from_backup(args)
    } else if args.convert {
        init_existing(args, &dir, server, findings, patroni.as_ref())
    } else {
        init_new(args, &dir, server, findings)
    }
}

fn check_durability(findings: &mut Findings, args: &InitOptions) {
    if let Some((level @ (Level::Node | Level::Site), WhenUnavailable::Wait)) = args.durability {
        let needed = if level == Level::Site { "a node at another site" } else { "a follower" };
        findings.warn(
            format!("with durability {} commits wait until the cluster has {needed}", level.name()),
            format!("Add it with: {}", hint::add_node(Placeholder::Dir)),
        );
    }
    if matches!(args.durability, Some((Level::Site, _))) && args.node.site.is_none() {
        findings.error(
            "durability site needs the site of this node",
            "Add --site NAME. In a container, set BIHA_SITE.",
        );
    }
}

fn common_settings(findings: &mut Findings, args: &InitOptions) {
    for (name, number) in [("nquorum", args.nquorum), ("minnodes", args.minnodes)] {
        if let Some(number) = number.filter(|number| *number > 1) {
            ui::note(&format!(
                "{name} {number} takes effect once the cluster has {number} nodes. Until then it is the majority."
            ));
        }
    }
    if args.sync_standbys_min > i32::try_from(args.sync_standbys).unwrap_or(i32::MAX) {
        findings.error("--sync-standbys-min is larger than --sync-standbys", "");
    }
    check_durability(findings, args);
    if args.sync_standbys > 0 {
        findings.warn(
            "with --sync-standbys commits wait until the cluster has followers",
            format!("Add them with: {}", hint::add_node(Placeholder::Dir)),
        );
    }
}

/// The configuration of a cluster with one member.
fn first_config(args: &InitOptions, node: &NodeSpec, encryption: Encryption) -> ClusterConfig {
    let member = Member {
        priority: args.node.priority.unwrap_or(-1),
        site: args.node.site.clone().unwrap_or_default(),
        ..Member::new(node.host.clone(), node.port, node.biha_port, Mode::Regular)
    };
    let mut config = ClusterConfig {
        version: ConfigVersion { seq: 1, ..ConfigVersion::default() },
        members: BTreeMap::from([(node.id, member)]),
        settings: Settings {
            nquorum: args.nquorum,
            minnodes: args.minnodes,
            sync_standbys: args.sync_standbys,
            sync_standbys_min: args.sync_standbys_min,
            encryption,
            ..args.former_settings.clone().unwrap_or_default()
        },
        ..ClusterConfig::default()
    };
    if let Some((level, when)) = args.durability {
        config.settings.choose_durability(level, when);
        config.settings.sync_sites_behind = level == Level::Site;
        config.derive_standbys();
    }
    config
}

fn new_secrets() -> Result<Secrets> {
    let cluster = random::cluster_id()?;
    Ok(Secrets {
        cluster,
        authority: certs::authority(cluster)?,
        password: biha_io::passfile::random_password()?,
    })
}

fn wanted<'a>(args: &'a InitOptions, node: &'a NodeSpec) -> Wanted<'a> {
    Wanted {
        id: node.id,
        host: &node.host,
        port: node.port,
        biha_port: node.biha_port,
        listen_addresses: &args.node.listen_addresses,
        http_listen: args.node.http_listen.as_ref(),
        nquorum: args.nquorum,
        site: args.node.site.as_deref(),
    }
}

fn node_spec(args: &InitOptions, port: u16) -> Result<NodeSpec> {
    let biha_port = shared::biha_port(&args.node, port)?;
    Ok(NodeSpec {
        id: NodeId(args.biha_node_id),
        host: args.node.host.clone(),
        port,
        biha_port,
        mode: Mode::Regular,
        priority: args.node.priority,
    })
}

fn init_new(args: &InitOptions, dir: &DataDir, server: LocalServer, mut findings: Findings) -> Result<()> {
    if args.node.config_file.is_some() {
        bail!("--config-file is for an existing server");
    }
    let cluster = DebianCluster::of(&dir.path);
    let node = node_spec(args, args.node.server_port(cluster.as_ref().and_then(DebianCluster::port))?)?;
    if !debian::is_unused(dir, &server.tools)? {
        checks::new_directory(&mut findings, dir);
    }
    checks::ports(&mut findings, node.port, node.biha_port, false);
    checks::http_listen(&mut findings, args.node.new_http_listen(), &node);
    findings.report()?;
    let options = shared::words(args.options.as_deref())?;
    let user = superuser_name(&options).or(args.username.clone()).unwrap_or_else(os_user);
    let checksums = !options.iter().any(|word| word == "--no-data-checksums");
    let mut initdb: Vec<String> = [
        "-D",
        &dir.path.display().to_string(),
        "-U",
        &user,
        "--auth-local=peer",
        "--auth-host=scram-sha-256",
    ]
    .map(str::to_owned)
    .into();
    if checksums {
        initdb.push("--data-checksums".to_owned());
    }
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"].map(|name| std::env::var(name).unwrap_or_default());
    if needs_encoding(&options, &locale) {
        initdb.push("--encoding=UTF8".to_owned());
    }
    initdb.extend(options);
    let finish = if args.node.start { Finish::Start } else { Finish::Nothing };
    let steps = plan::init(initdb, dir.content, finish);
    let superuser = Login::of_user(user);
    let (config_file, hba_file) = match &cluster {
        Some(cluster) => (cluster.config_file(), cluster.hba_file()),
        None => (dir.file("postgresql.conf"), dir.file("pg_hba.conf")),
    };
    let server = LocalServer { config_file, ..server };
    let conf = first_node(&ServerSettings::default(), checksums, &wanted(args, &node));
    let hba_file = Some(hba_file);
    carry_out(
        args,
        Target {
            // Only a cluster of Debian's packages has configuration files before initdb.
            settings: cluster.map(|_| conf::sources(&server.config_file, &server.pgdata)).unwrap_or_default(),
            server,
            hba_file,
            node,
            conf,
            superuser,
            keep_copies: false,
            command_line: CommandLine::default(),
            additions: vec![workers::new_default()],
        },
        &steps,
        None,
    )
}

/// A backup becomes the first node. Its server is converted as any other, once it is recovered.
fn init_from_backup(args: &InitOptions) -> Result<()> {
    let node = &args.node;
    let place = Place {
        pgdata: &node.pgdata,
        config_file: node.config_file.as_deref(),
        bindir: node.bindir.as_deref(),
        user: args.username.clone().unwrap_or_else(os_user),
        timeout: shared::timeout(node),
        recovery: &args.recovery,
        purpose: Purpose::Cluster { force: args.force },
    };
    place.check_directory()?;
    if let Some(port) = node.port {
        let mut findings = Findings::default();
        let spec = node_spec(args, port)?;
        checks::ports(&mut findings, port, spec.biha_port, false);
        checks::http_listen(&mut findings, node.http_listen.as_ref(), &spec);
        findings.report()?;
    }
    if node.dry_run {
        return place.show();
    }
    let former = place.bring_back()?;
    let (dir, server) = shared::probe(node)?;
    let mut findings = Findings::default();
    let keeps_durability = !args.chooses_durability();
    let args = &match &former.config {
        Some(config) => with_former_config(args, config, &server, &mut findings)?,
        None => args.clone(),
    };
    let external_config = server.has_external_config().then(|| server.config_file.clone());
    former.inherited.tell(args.node.successor(), &[]);
    init_existing(args, &dir, server, findings, None).inspect_err(|_| place.note_copy())?;
    if let Some(file) = external_config {
        ui::warn(
            &format!(
                "\"{}\" is outside of the data directory, so the backup has not restored it",
                file.display()
            ),
            "Compare it with the lost cluster's: archive_mode and archive_command, biha.http_listen, memory settings, and the \
             clients' rules in pg_hba.conf, except for cluster parameters and cluster rules. Then take a new backup.",
        );
    }
    if let Some((config, now)) = former.config.as_ref().zip(NodeFiles::read(&dir.path)) {
        former_config::tell(
            config,
            &now.config.settings,
            NodeId(args.biha_node_id),
            &dir.path,
            keeps_durability,
        );
    }
    Ok(())
}

/// The new cluster has the configuration of the lost one, except for what the options choose.
fn with_former_config(
    args: &InitOptions,
    former: &ClusterConfig,
    server: &LocalServer,
    findings: &mut Findings,
) -> Result<InitOptions> {
    let (mut args, mut settings) = (args.clone(), former_config::restored(&former.settings));
    if let Some(member) =
        former.members.get(&NodeId(args.biha_node_id)).filter(|member| member.mode == Mode::Regular)
    {
        let node = &mut args.node;
        node.site = node.site.take().or(Some(member.site.clone()).filter(|site| !site.is_empty()));
        node.priority = node.priority.or(Some(member.priority).filter(|priority| *priority >= 0));
        if node.host == member.host && node.port.or(server.setting("port")?.parse().ok()) == Some(member.port)
        {
            node.biha_port.get_or_insert(member.biha_port);
        }
    }
    (args.nquorum, args.minnodes) = (args.nquorum.or(settings.nquorum), args.minnodes.or(settings.minnodes));
    let level = settings.durability.level;
    if !args.chooses_durability() && level > Level::Async {
        ui::note(&format!(
            "the new cluster has durability {}, as the lost one had. --durability chooses another level",
            level.name()
        ));
        args.durability = Some((level, settings.when_unavailable()));
        check_durability(findings, &args);
    }
    // `first_config` derives the level's settings from the options.
    settings.choose_durability(Level::Async, WhenUnavailable::Wait);
    args.former_settings = Some(settings);
    Ok(args)
}

/// Would initdb choose the encoding SQL_ASCII by default? It does so if the environment names no locale, which is
/// common for services and scripts. `locale` has LC_ALL, LC_CTYPE and LANG, of which the first that is set counts.
fn needs_encoding(options: &[String], locale: &[String]) -> bool {
    let asked = options.iter().any(|word| {
        word.starts_with("-E")
            || ["--encoding", "--locale", "--lc-", "--no-locale"].iter().any(|o| word.starts_with(o))
    });
    let locale = locale.iter().find(|value| !value.is_empty());
    !asked && locale.is_none_or(|name| name == "C" || name == "POSIX")
}

/// The superuser's name in options of initdb.
fn superuser_name(options: &[String]) -> Option<String> {
    let mut words = options.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "-U" | "--username" => return words.next().cloned(),
            word => {
                let joined = word.strip_prefix("--username=");
                let short = word.strip_prefix("-U").filter(|rest| !rest.is_empty());
                if let Some(name) = joined.or(short) {
                    return Some(name.to_owned());
                }
            }
        }
    }
    None
}

fn init_existing(
    args: &InitOptions,
    dir: &DataDir,
    server: LocalServer,
    mut findings: Findings,
    patroni: Option<&Rc<Patroni>>,
) -> Result<()> {
    checks::existing_directory(&mut findings, dir, &server.tools);
    findings.report()?;
    let facts = match &dir.running {
        Some(running) => running_facts(
            patroni.map_or_else(|| superuser(args, running), |patroni| Ok(patroni.login.clone()))?,
            dir,
            server,
        )?,
        None => stopped_facts(args, dir, server)?,
    };
    let mut findings = Findings::default();
    let hba_file = dir.file(facts.settings.get("hba_file"));
    checks::convert(&mut findings, &facts.settings, &facts.control, facts.standby);
    if !args.chooses_durability() {
        checks::standby_names(&mut findings, &facts.settings);
    }
    configuration::recovery_targets(&mut findings, &facts.settings);
    configuration::hba(&mut findings, &hba_file, &facts.hba_mistakes);
    let edited = [&facts.server.config_file, &hba_file, &dir.file("postgresql.auto.conf")];
    configuration::can_be_edited(&mut findings, &edited.map(PathBuf::as_path));
    let node = node_spec(args, args.node.server_port(Some(facts.port))?)?;
    let now = dir.running.as_ref().map(|server| server.port);
    checks::ports(&mut findings, node.port, node.biha_port, now == Some(node.port));
    checks::http_listen(&mut findings, args.node.new_http_listen(), &node);
    if let Some(now) = now.filter(|now| *now != node.port) {
        findings
            .warn(format!("the server's port will be {} after the restart, and is {now} now", node.port), "");
    }
    let mut conf = first_node(&facts.settings, facts.control.checksums, &wanted(args, &node));
    let (finish, by_hand) = match patroni {
        Some(_) => (Finish::Restart, None),
        None => shared::finish_existing(dir, args.node.start, args.no_restart),
    };
    let command_line = match patroni {
        Some(_) => CommandLine::new(&facts.command_line, &[]),
        None => shared::command_line(
            &mut findings,
            &facts.command_line,
            &conf,
            shared::starter(dir, &facts.server, finish),
        ),
    };
    findings.report()?;
    // The value of a former member includes biha's workers.
    if args.former_settings.is_none() {
        workers::add_to_converted(&mut conf, &facts.settings, facts.has_standbys || patroni.is_some());
    }
    steps::try_start(&facts.server, &facts.settings, &conf)?;
    if args.node.dry_run && dir.running.is_some() {
        steps::warn_of_unlogged_tables(&facts.login)?;
    }
    let additions = match patroni {
        Some(patroni) => patroni.plan_primary(
            &args.node,
            args.magic_file.as_deref(),
            facts.server.tools.version,
            &mut conf,
        )?,
        None => {
            let is_synchronous = args.durability.is_some() || args.sync_standbys > 0;
            let mut additions = upgraded::additions(&args.node, is_synchronous);
            additions.push(super::former_rules::adoption());
            additions
        }
    };
    let steps = plan::convert(dir.running.is_some(), finish);
    carry_out(
        args,
        Target {
            server: facts.server,
            settings: facts.settings.sources,
            hba_file: Some(hba_file),
            node,
            conf,
            superuser: facts.login,
            keep_copies: true,
            additions,
            command_line,
        },
        &steps,
        by_hand,
    )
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

fn running_facts(login: Login, dir: &DataDir, server: LocalServer) -> Result<ServerToConvert> {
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

fn stopped_facts(args: &InitOptions, dir: &DataDir, server: LocalServer) -> Result<ServerToConvert> {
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

struct Target {
    server: LocalServer,
    /// What the operator has configured for it.
    settings: Vec<Source>,
    hba_file: Option<PathBuf>,
    node: NodeSpec,
    conf: crate::conf::BihaConf,
    superuser: Login,
    keep_copies: bool,
    command_line: CommandLine,
    additions: Vec<Addition>,
}

fn carry_out(args: &InitOptions, target: Target, steps: &[Step], by_hand: Option<String>) -> Result<()> {
    let secrets = new_secrets()?;
    let Target { server, settings, hba_file, node, conf, superuser, keep_copies, command_line, additions } =
        target;
    let encryption = match args.former_settings.as_ref().map(|former| former.encryption) {
        _ if args.no_encryption => Encryption::Off,
        Some(former) => default_encryption::restore(&server, &settings, former),
        None => default_encryption::choose(&server, &settings, hba_file.as_deref()),
    };
    if args.convert && encryption.is_offered() {
        default_encryption::announce_cost(&server, &settings);
    }
    let log = shared::log_file(&args.node, &server.pgdata);
    let start_command = server.start_command(&log).to_string();
    let magic = Magic {
        cluster: secrets.cluster,
        host: node.host.clone(),
        port: node.port,
        ca_certificate: secrets.authority.certificate.clone(),
        ca_key: secrets.authority.key.clone(),
        password: secrets.password.clone(),
        requires_encryption: encryption.is_required(),
    };
    let cluster = secrets.cluster;
    let work = Work {
        config: Some(first_config(args, &node, encryption)),
        leader: None,
        timeout: shared::timeout(&args.node),
        undo: Undo::default(),
        private: Rc::new(RefCell::new(None)),
        server: server.clone(),
        hba_file,
        node,
        conf,
        secrets,
        superuser,
        keep_copies,
        by_run: args.node.by_run,
        additions,
        log,
        command_line,
    };
    if args.node.dry_run {
        work.show(steps);
        return Ok(());
    }
    let late = work.run(steps)?;
    ui::say(&format!("node {} of the new cluster {cluster} was created", args.biha_node_id));
    if args.node.by_run {
        return late.map_or(Ok(()), Err);
    }
    if !steps.iter().any(|step| matches!(step, Step::Start | Step::Restart)) {
        ui::say(&format!("to start it:    {}", by_hand.unwrap_or(start_command)));
    }
    server.advise();
    ui::say(&format!("to add a node:  {}", hint::add_node(Placeholder::Dir)));
    shared::give_magic(&magic.encode()?, args.magic_file.as_deref(), late.as_ref())?;
    late.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_have_an_encoding_unless_asked_otherwise() {
        let needed = |options: &str, locale: [&str; 3]| {
            needs_encoding(&shared::words(Some(options)).expect("split"), &locale.map(str::to_owned))
        };
        for locale in [["", "", ""], ["", "", "C"], ["", "POSIX", "de_DE.UTF-8"], ["C", "", "de_DE.UTF-8"]] {
            assert!(needed("-A trust", locale), "{locale:?}");
        }
        assert!(!needed("", ["", "", "de_DE.UTF-8"]));
        assert!(!needed("", ["C.UTF-8", "", "C"]));
        for options in
            ["-E LATIN1", "-ELATIN1", "--encoding=LATIN1", "--locale=C", "--no-locale", "--lc-ctype C"]
        {
            assert!(!needed(options, ["", "", ""]), "{options}");
        }
    }

    #[test]
    fn the_superusers_name_is_found_in_the_options() {
        let of = |text: &str| superuser_name(&shared::words(Some(text)).expect("split"));
        assert_eq!(of("-E UTF8 -U dba").as_deref(), Some("dba"));
        assert_eq!(of("--username=dba").as_deref(), Some("dba"));
        assert_eq!(of("-Udba").as_deref(), Some("dba"));
        assert_eq!(of("-E UTF8"), None);
    }

    #[test]
    fn a_conversion_has_the_defaults_of_the_command_line() {
        let command = InitOptions::augment_args(clap::Command::new("init"));
        let matches = command.get_matches_from(["init", "--convert", "-D", "/d", "--host", "h"]);
        let parsed: InitOptions = clap::FromArgMatches::from_arg_matches(&matches).expect("valid options");
        let built = InitOptions::conversion(parsed.node.clone(), None, None);
        assert_eq!(format!("{built:?}"), format!("{parsed:?}"));
    }
}
