//! Adds a node to a cluster, for `bihactl add` and `run`.

mod before_primary;
mod from_backup;
mod magic;
mod member;
mod mode;
mod network_check;
mod referee;
mod source;
mod turn;

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context, Result, bail};
use biha_core::{ENCRYPTED_CONNINFO, Mode, NodeId, quote_conninfo_value};
use biha_io::Magic;
use clap::Args;

use super::existing_node::ExistingNode;
use super::options::{Backup, NodeOptions};
use super::patroni::{self, Patroni};
use super::without_effect::AddWithoutEffect;
use super::{addresses, former_doubt, shared};
use crate::certs::Certificate;
use crate::checks::configuration::{Starter, last_command_line};
use crate::checks::{self, Findings};
use crate::conf::BihaConf;
use crate::hint::bihactl;
use crate::host::datadir::DataDir;
use crate::local_server::{LocalServer, debian};
use crate::plan::{self, CopyOf, Finish, Follower, NodeSpec, Step};
use crate::reachability::NewNode;
use crate::settings::{further_node, referee_node};
use crate::sql::{Client, ClusterView, Login, mode_name};
use crate::steps::{Addition, CommandLine, Leader, Secrets, Work, next_settings, try_start};
use crate::undo::Undo;
use crate::{files, ui};

/// How a further node is created. The doc comments of the fields are help texts.
#[derive(Clone, Debug, Args)]
pub struct AddOptions {
    /// Options that every node has.
    #[command(flatten)]
    pub node: NodeOptions,
    /// ID of this node, unique in the cluster.
    #[arg(short = 'I', long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i32::MAX as i64), help_heading = "Node options")]
    pub biha_node_id: u32,
    /// How to reach the cluster.
    #[command(flatten)]
    pub source: magic::Source,
    /// Type of the node.
    #[arg(short = 'r', long, value_parser = mode::parser(), default_value = mode_name(Mode::Regular), help_heading = "Node options")]
    pub mode: Mode,
    /// Use the existing standby in the data directory. With --dry-run and no magic string, check it before its primary is converted.
    #[arg(short = 'c', long, conflicts_with = "from_backup", help_heading = "Conversion options")]
    pub convert_standby: bool,
    /// With --convert-standby: take the running standby over from a paused Patroni that runs with this file or directory.
    #[arg(
        long,
        value_name = "FILE",
        requires = "convert_standby",
        conflicts_with = "no_restart",
        help_heading = "Conversion options"
    )]
    pub from_patroni: Option<PathBuf>,
    /// With --from-patroni: convert despite the difference that a refusal has named so. Can be repeated.
    #[arg(long, value_name = "NAME", requires = "from_patroni", help_heading = "Conversion options")]
    pub accept: Vec<String>,
    /// ID of the member to clone [default: a follower, otherwise the leader].
    #[arg(long, value_name = "N", conflicts_with = "convert_standby", help_heading = "Copy options")]
    pub from: Option<u32>,
    /// Another way to get the data.
    #[command(flatten)]
    pub backup: Backup,
    /// With --convert-standby of a running server: leave the restart to the operator.
    #[arg(long, requires = "convert_standby", conflicts_with = "start", help_heading = "Conversion options")]
    pub no_restart: bool,
    /// If the data directory already is this node of this cluster, succeed and change nothing.
    #[arg(long)]
    pub if_not_exists: bool,
    /// Fail if another node is being added, instead of waiting.
    #[arg(long)]
    pub no_wait: bool,
    /// Skip the connectivity check between this host and the members.
    #[arg(long)]
    pub no_network_check: bool,
    /// Additional options for pg_basebackup, quoted as in a shell (for example --tablespace-mapping=A=B).
    #[arg(
        short = 'O',
        long,
        value_name = "OPTIONS",
        allow_hyphen_values = true,
        conflicts_with = "convert_standby",
        help_heading = "Copy options"
    )]
    pub backup_options: Option<String>,
    /// Accepted for scripts that were written for BiHA.
    #[command(flatten)]
    pub without_effect: AddWithoutEffect,
    /// The standby to convert is a backup that this command has restored.
    #[arg(skip)]
    pub is_restored: bool,
}

pub fn run(args: &AddOptions) -> Result<()> {
    let is_trial_of_standby = args.convert_standby && args.node.dry_run;
    if !args.source.is_given() && !is_trial_of_standby {
        return Err(magic::missing());
    }
    args.node
        .without_effect
        .notes()
        .iter()
        .chain(&args.without_effect.notes())
        .for_each(|note| ui::note(note));
    if args.without_effect.is_probackup() && args.backup_options.is_some() {
        bail!(
            "--backup-options are for pg_basebackup here: omit --backup-method, and give that \
             program's options"
        );
    }
    let is_resumed = args
        .from_patroni
        .as_ref()
        .map_or(Ok(false), |path| patroni::resume(path, &args.node, &args.accept))?;
    if (args.if_not_exists || is_resumed)
        && let Some(node) = ExistingNode::find(&args.node, NodeId(args.biha_node_id), args.mode)?
    {
        return node.confirm(Some(magic::read(&args.source)?.cluster));
    }
    match args.backup.from_backup {
        Some(_) => from_backup::run(args),
        None => add(args),
    }
}

/// Adds a node. If a backup is named, the data directory is left alone, and only the rest is checked.
fn add(args: &AddOptions) -> Result<()> {
    referee::check_options(args)?;
    let mut findings = Findings::default();
    checks::user(&mut findings, &args.node.pgdata);
    findings.report()?;
    let args = &mut args.clone();
    let patroni = args
        .from_patroni
        .as_ref()
        .map(|path| Patroni::inspect(path, &mut args.node, None, &args.accept, false))
        .transpose()?;
    let (dir, server) = shared::probe(&args.node)?;
    checks::host(&mut findings, &args.node.host);
    checks::tools(&mut findings, &server.tools, &server.tools.missing_files());
    if args.convert_standby {
        checks::existing_directory(&mut findings, &dir, &server.tools);
    } else if args.backup.from_backup.is_none()
        && !crate::local_server::is_unused_debian_cluster(&dir, &server.tools)?
    {
        shared::new_directory(&mut findings, &dir);
    }
    shared::check_start(&mut findings, &args.node, &dir, &server, args.no_restart);
    if args.mode != Mode::Regular && !args.node.start {
        // A referee's database is prepared in a temporary server.
        checks::start_paths(&mut findings, &server);
    }
    findings.report()?;
    let mut findings = Findings::default();
    let old_port = match (&dir.running, args.convert_standby) {
        (Some(running), _) => Some(running.port),
        (None, true) => server.setting("port")?.parse().ok(),
        (None, false) => debian::DebianCluster::of(&dir.path).and_then(|cluster| cluster.port()),
    };
    let port = args.node.server_port(old_port)?;
    let biha_port = shared::biha_port(&args.node, port)?;
    let node = NodeSpec {
        id: NodeId(args.biha_node_id),
        host: args.node.host.clone(),
        port,
        biha_port,
        mode: args.mode,
        priority: args.node.priority,
    };
    let keeps_port = dir.running.is_some() && old_port == Some(port);
    checks::ports(&mut findings, port, biha_port, keeps_port);
    checks::http_listen(&mut findings, args.node.new_http_listen(), &node);
    findings.report()?;
    if !args.source.is_given() {
        return before_primary::check(args, &LocalNode { dir, server, node, keeps_port, patroni });
    }
    let magic = magic::read(&args.source)?;
    let login = magic::login(&magic, args.convert_standby.then_some(&server));
    let (mut client, view) = turn::wait_for_turn(args, &login).map_err(|e| magic::explain(e, &magic))?;
    magic::check_authority(&mut client, &magic)?;
    if args.convert_standby {
        former_doubt::refuse(&dir.path, magic.cluster, &view)?;
    }
    let local = LocalNode { dir, server, node, keeps_port, patroni };
    join(args, local, magic, JoinedCluster::new(client, view, &login)?)
}

/// The node that is added, as it is on this machine.
struct LocalNode {
    dir: DataDir,
    server: LocalServer,
    node: NodeSpec,
    /// Does its server run, and keep its port?
    keeps_port: bool,
    patroni: Option<Rc<Patroni>>,
}

/// The cluster that is joined.
struct JoinedCluster {
    view: ClusterView,
    leader: Leader,
}

impl JoinedCluster {
    /// The leader comes first among the hosts of the login. If another node leads later, it is found through the
    /// other members.
    fn new(client: Client, view: ClusterView, login: &Login) -> Result<JoinedCluster> {
        let at = view.leader().context("the cluster has no leader now")?;
        let others = view.nodes.iter().filter(|node| node.id != at.id && !node.joining);
        let hosts = std::iter::once(at).chain(others).map(|node| (node.host.clone(), node.port)).collect();
        let login = Login { hosts, ..login.clone() };
        // The magic string may be from the time before encryption was turned on.
        let login = if view.requires_encryption { login.requiring_encryption() } else { login };
        Ok(JoinedCluster { leader: Leader { login, client: Rc::new(RefCell::new(client)) }, view })
    }
}

/// Checks that this machine fits the cluster, and reaches its members.
fn check_cluster(
    args: &AddOptions,
    local: &LocalNode,
    cluster: &JoinedCluster,
) -> Result<(source::LeaderFacts, BihaConf)> {
    let mut findings = Findings::default();
    let client = &mut *cluster.leader.client.borrow_mut();
    check_member(&mut findings, &cluster.view, &local.node);
    let facts = source::facts(client, local.node.id)?;
    let is_referee = local.node.mode != Mode::Regular;
    if local.node.mode != Mode::Referee {
        let is_standby = args.convert_standby && !args.is_restored;
        facts.check(&mut findings, &local.server.tools, local.node.id, is_standby);
    }
    if is_referee {
    } else if args.convert_standby {
        facts.check_standby(&mut findings, &local.server.tools, &local.dir)?;
    } else if args.backup.from_backup.is_none() {
        facts.check_disk_space(&mut findings, &local.dir, &shared::words(args.backup_options.as_deref())?)?;
        source::check_readable(&mut findings, client)?;
        source::check_locales(&mut findings, client, &local.server.tools)?;
    }
    if !args.no_network_check {
        network_check::check_members_reachable(&mut findings, &cluster.view)?;
    }
    findings.report()?;
    Ok((facts, source::conf(client)?))
}

fn join(args: &AddOptions, local: LocalNode, magic: Magic, cluster: JoinedCluster) -> Result<()> {
    let (facts, leader_conf) = check_cluster(args, &local, &cluster)?;
    if args.backup.from_backup.is_some() {
        return addresses::of_copy(&args.node, &facts.listen_addresses).map(drop);
    }
    let LocalNode { dir, server, node, keeps_port, patroni } = local;
    let authority = Certificate { certificate: magic.ca_certificate, key: magic.ca_key };
    let wanted = args.node.wanted_settings(&node);
    let origin = files_origin(args, &server, &mut cluster.leader.client.borrow_mut())?;
    let libraries = match args.convert_standby && origin != FilesOrigin::Leader {
        true => Some(server.setting("shared_preload_libraries")?),
        false => None,
    };
    let mut conf = match node.mode {
        Mode::Referee | Mode::RefereeWithWal => {
            referee_node(&leader_conf, facts.use_ssl, node.mode == Mode::RefereeWithWal, &wanted)
        }
        Mode::Regular => further_node(&leader_conf, libraries.as_deref(), &wanted),
    };
    if args.convert_standby && !args.is_restored {
        addresses::keep(&mut conf, &args.node, &server, &last_command_line(&dir.path))?;
    } else {
        addresses::inherit(&mut conf, &args.node, &facts.listen_addresses)?;
    }
    let (mut steps, by_hand) = steps(args, &dir, &cluster, node.id)?;
    let (command_line, mut additions) = match &patroni {
        Some(patroni) => {
            try_start(&server, &next_settings(&server)?, &conf)?;
            (
                CommandLine::new(&patroni.server.command_line, &[]),
                patroni.plan_standby(&args.node, &cluster.leader, &mut conf)?,
            )
        }
        None => {
            patroni::forget_missing_certificate(&mut conf);
            (standby_command_line(args, &dir, &server, &conf)?, Vec::new())
        }
    };
    if args.convert_standby {
        additions.extend(remove_recovery_signal(&dir));
        additions.push(crate::ops::setup::standby::resumption_of_archiving());
    }
    let copies_follower = |step: &Step| matches!(step, Step::BaseBackup(copy) if copy.follower.is_some());
    if (args.is_restored || steps.iter().any(copies_follower)) && origin != FilesOrigin::Own {
        steps = plan::with_leaders_configuration(steps, Step::ReplaceSettings);
    }
    if origin == FilesOrigin::Leader {
        steps = plan::with_leaders_configuration(steps, Step::CopyConfiguration);
    }
    if !args.no_network_check && !args.node.dry_run {
        let new_node =
            NewNode { cluster: magic.cluster, node: node.id, authority: facts.use_ssl.then_some(&authority) };
        let check =
            network_check::Listening { new_node, node: &node, leader: &cluster.leader, view: &cluster.view };
        let mut findings = Findings::default();
        check.run(&mut findings, keeps_port)?;
        findings.report()?;
    }
    let secrets = Secrets { cluster: magic.cluster, authority, password: magic.password };
    carry_out(
        args,
        Prepared { server, node, conf, secrets, leader: cluster.leader, origin, command_line, additions },
        &steps,
        by_hand,
    )
}

/// Removes a standby's recovery.signal, which pgBackRest's restore writes. PostgreSQL ignores that file beside standby.signal, but
/// would begin a recovery once the server is no member any more.
fn remove_recovery_signal(dir: &DataDir) -> Option<Addition> {
    let path = dir.file("recovery.signal");
    path.exists().then(|| {
        Addition::new(Some(Step::WriteIdentity), format!("removing \"{}\"", path.display()), move |work| {
            let removed = path.clone();
            work.undo.push(format!("restore \"{}\"", path.display()), move || {
                files::replace(&removed, b"", 0o600)
            });
            files::remove_file(&path)
        })
    })
}

/// Options that would override biha's settings are omitted if bihactl restarts the standby, and cause a warning otherwise.
fn standby_command_line(
    args: &AddOptions,
    dir: &DataDir,
    server: &LocalServer,
    conf: &BihaConf,
) -> Result<CommandLine> {
    if !args.convert_standby || args.is_restored {
        return Ok(CommandLine::default());
    }
    let starter = match shared::starter(
        dir,
        server,
        shared::finish_existing(dir, args.node.start, args.no_restart).0,
    ) {
        Starter::Others => Starter::Unknown,
        starter => starter,
    };
    let mut findings = Findings::default();
    let command_line = shared::command_line(&mut findings, &last_command_line(&dir.path), conf, starter);
    findings.report().map(|()| command_line)
}

/// Where the node's postgresql.conf, pg_hba.conf and pg_ident.conf come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FilesOrigin {
    /// They come with the data directory.
    Data,
    /// They are outside of the data directory here or on the leader, and get the leader's content.
    Leader,
    /// The same, but the node keeps its own: the operator has prepared them, or the leader's version of biha cannot show its files.
    Own,
}

fn files_origin(args: &AddOptions, server: &LocalServer, leader: &mut Client) -> Result<FilesOrigin> {
    let is_existing = args.convert_standby && !args.is_restored;
    let is_outside = "SELECT pg_stat_file('postgresql.conf', true) IS NULL";
    if args.mode != Mode::Regular
        || !server.has_external_config()
            && (is_existing || !leader.query_one(is_outside, &[])?.get::<_, bool>(0))
    {
        return Ok(FilesOrigin::Data);
    }
    let keeps_own = is_existing || args.node.config_file.is_some();
    Ok(if keeps_own { FilesOrigin::Own } else { FilesOrigin::Leader })
}

fn steps(
    args: &AddOptions,
    dir: &DataDir,
    cluster: &JoinedCluster,
    id: NodeId,
) -> Result<(Vec<Step>, Option<String>)> {
    if args.from_patroni.is_some() {
        return Ok((plan::convert_standby(Finish::Restart), None));
    }
    if args.convert_standby {
        let (finish, by_hand) = shared::finish_existing(dir, args.node.start, args.no_restart);
        return Ok((plan::convert_standby(finish), by_hand));
    }
    let finish = if args.node.start { Finish::Start } else { Finish::Nothing };
    if args.mode != Mode::Regular {
        let receives_wal = args.mode == Mode::RefereeWithWal;
        let initdb = referee::initdb_args(&dir.path);
        return Ok((plan::add_referee(initdb, receives_wal, dir.content, finish), None));
    }
    Ok((plan::add(copy(args, dir, cluster, id)?, dir.content, finish), None))
}

/// Chooses the member that is copied.
fn copy(args: &AddOptions, dir: &DataDir, cluster: &JoinedCluster, id: NodeId) -> Result<CopyOf> {
    let login = &cluster.leader.login;
    let more = shared::words(args.backup_options.as_deref())?;
    let tablespaces = member::tablespaces(&mut cluster.leader.client.borrow_mut())?;
    let site = args.node.site.as_deref().unwrap_or_default();
    let (node, why) = member::to_copy(
        &cluster.view,
        args.from,
        |node| member::distance(login, site, node),
        |node| member::ask(login, node, &tablespaces),
    )?;
    why.iter().for_each(|why| ui::note(why));
    let follower = (cluster.view.leader != Some(node.id)).then(|| Follower {
        id: node.id,
        host: node.host.clone(),
        port: node.port,
        named: args.from.is_some(),
        args: backup_args(&dir.path, &login.at(&node.host, node.port), id, false, more.clone()),
    });
    Ok(CopyOf {
        leader_id: cluster.view.leader.unwrap_or_default(),
        follower,
        leader: backup_args(&dir.path, login, id, true, more),
    })
}

/// Keeps a firewall from forgetting the connection while it is idle, and notices a dead one.
const KEEPALIVES: &str = "keepalives_idle=30 keepalives_interval=10 keepalives_count=6";
/// What libpq finds in the home directory or the environment may be meant for other servers, and would fail a connection that needs TLS.
const NO_CREDENTIALS: &str =
    "gssencmode=disable sslrootcert=/nonexistent/root.crt sslcert=/nonexistent/postgresql.crt";

/// Arguments of pg_basebackup. It gets the password in its environment. It uses the slot of this node, or else a temporary one: on a
/// follower the node's slot may be lost with the copy's own restartpoint.
fn backup_args(pgdata: &Path, server: &Login, id: NodeId, is_leader: bool, more: Vec<String>) -> Vec<String> {
    let (host, port) = server.hosts.first().cloned().unwrap_or_default();
    let mut conninfo = format!(
        "host={} port={port} user={} application_name={} {KEEPALIVES}",
        quote_conninfo_value(&host),
        server.user,
        biha_health::transfer::Kind::Add.session_name(id)
    );
    if server.requires_encryption() {
        conninfo = format!("{conninfo} {ENCRYPTED_CONNINFO} {NO_CREDENTIALS}");
    }
    let arguments =
        biha_io::base_backup::arguments(pgdata, &conninfo, &["-P", "-w"], is_leader.then_some(id));
    arguments.iter().map(|argument| argument.to_string_lossy().into_owned()).chain(more).collect()
}

/// Checks that the number and the address of the node are free in the cluster.
fn check_member(findings: &mut Findings, view: &ClusterView, node: &NodeSpec) {
    for other in &view.nodes {
        // While another bihactl checks the network, its node is a member with its two ports exchanged.
        let ports = [(node.port, node.biha_port), (node.biha_port, node.port)];
        let same_place = other.host == node.host && ports.contains(&(other.port, other.biha_port));
        if other.node_id() == node.id {
            if !same_place {
                findings.error(
                    format!("node {} is already a member, at {}:{}", other.id, other.host, other.port),
                    "Choose another number, or remove that node first.",
                );
            } else if other.online {
                findings.error(format!("node {} is already a member, and online", other.id), "");
            } else if !other.joining {
                findings.error(
                    format!("node {} is already a member, and has taken part in elections", other.id),
                    format!(
                        "The votes that it has cast were lost with its data directory. Remove it \
                         first, on a member's host: {}",
                        bihactl("remove --id").arg(other.id).elsewhere()
                    ),
                );
            }
        } else if other.host == node.host
            && [other.port, other.biha_port].iter().any(|port| *port == node.port || *port == node.biha_port)
        {
            findings
                .error(format!("node {} uses one of these ports on host \"{}\"", other.id, other.host), "");
        }
    }
}

struct Prepared {
    server: LocalServer,
    node: NodeSpec,
    conf: BihaConf,
    secrets: Secrets,
    leader: Leader,
    origin: FilesOrigin,
    command_line: CommandLine,
    additions: Vec<Addition>,
}

fn carry_out(args: &AddOptions, prepared: Prepared, steps: &[Step], by_hand: Option<String>) -> Result<()> {
    let Prepared { server, node, conf, secrets, leader, origin, command_line, additions } = prepared;
    let cluster = secrets.cluster;
    let old_slot = match args.convert_standby && args.from_patroni.is_none() {
        true => server.setting("primary_slot_name")?,
        false => String::new(),
    };
    // A cascading standby has its slot on another standby.
    let followed = if old_slot.is_empty() { Vec::new() } else { magic::followed_servers(&server) };
    let log = shared::log_file(&args.node, &server.pgdata);
    let start_command = server.start_command(&log).to_string();
    let id = node.id;
    let new_slot = id.server_name();
    let work = Work {
        hba_file: server.debian().map(|cluster| cluster.hba_file()),
        server: server.clone(),
        secrets,
        config: None,
        superuser: if node.mode == Mode::Regular { leader.login.clone() } else { referee::superuser() },
        leader: Some(leader),
        keep_copies: args.convert_standby,
        by_run: args.node.by_run,
        command_line,
        additions,
        timeout: shared::timeout(&args.node),
        undo: Undo::default(),
        private: Rc::new(RefCell::new(None)),
        node,
        conf,
        log,
    };
    if args.node.dry_run {
        work.show(steps);
        return Ok(());
    }
    let late = work.run(steps)?;
    ui::say(&format!("node {id} is a member of cluster {cluster}"));
    if args.node.by_run {
        return late.map_or(Ok(()), Err);
    }
    if !steps.iter().any(|step| matches!(step, Step::Start | Step::Restart)) {
        ui::say(&format!("to start it: {}", by_hand.unwrap_or(start_command)));
    }
    server.advise();
    if origin == FilesOrigin::Own {
        ui::note(&format!(
            "\"{}\" and pg_hba.conf are this node's own files. Before this node may lead, compare them with the leader's: {}",
            server.config_file.display(),
            bihactl("doctor").on(&server.pgdata)
        ));
    }
    if !old_slot.is_empty() && old_slot != new_slot {
        let place = match followed.as_slice() {
            [(host, port)] => format!("the server at {host}:{port}"),
            _ => "the server that it followed".to_owned(),
        };
        ui::say(&format!(
            "slot \"{old_slot}\", which this standby used, stays on {place}: drop it there when the node streams"
        ));
    }
    late.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::render::tests::node as member_of;

    fn view() -> ClusterView {
        let nodes = vec![member_of(1, "LEADER_RW"), member_of(2, "FOLLOWER")];
        ClusterView { leader: Some(1), nodes, ..ClusterView::default() }
    }

    fn spec(id: u32, host: &str) -> NodeSpec {
        NodeSpec {
            id: NodeId(id),
            host: host.to_owned(),
            port: 5432,
            biha_port: 5433,
            mode: Mode::Regular,
            priority: None,
        }
    }

    fn errors(view: &ClusterView, node: &NodeSpec) -> usize {
        let mut findings = Findings::default();
        check_member(&mut findings, view, node);
        findings.errors.len()
    }

    #[test]
    fn a_new_node_must_fit() {
        let view = view();
        assert_eq!(errors(&view, &spec(3, "db3")), 0);
        assert_eq!(errors(&view, &spec(2, "db3")), 1, "the number is taken");
        assert_eq!(errors(&view, &spec(3, "db2")), 1, "the ports are taken");
    }

    #[test]
    fn a_node_that_never_came_up_can_be_added_again() {
        let mut view = view();
        assert_eq!(errors(&view, &spec(2, "db2")), 1, "online");
        view.nodes[1].online = false;
        assert_eq!(errors(&view, &spec(2, "db2")), 1, "it has a vote in its memory");
        view.nodes[1].joining = true;
        assert_eq!(errors(&view, &spec(2, "db2")), 0);
    }

    #[test]
    fn the_backup_uses_the_nodes_slot() {
        let leader = Login { hosts: vec![("a'b".into(), 1)], user: "u".into(), ..Login::default() };
        let args = backup_args(Path::new("/d"), &leader, NodeId(4), true, vec!["-r".into(), "1M".into()]);
        let text = args.join(" ");
        assert!(text.contains("-S biha_node_4") && text.contains("-X stream"), "{text}");
        assert!(text.contains("host='a\\'b' port=1") && text.ends_with("-r 1M"), "{text}");
    }
}
