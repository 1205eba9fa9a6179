//! The checks of one host while the cluster serves. They write only into the working directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_core::{ClusterConfig, Mode, NodeId, Use};
use biha_health::upgrade_tasks::Evidence;
use biha_health::{Code, Problem, Severity};

use super::control_file::ControlFile;
use super::host::{ArchiveCommands, BIHA_VERSION, Host, Temporary};
use super::inventory::Inventory;
use super::journal::{Address, Journal};
use super::losses::{self, Loss, MANUAL};
use super::options::Upgrade;
use super::tasks::Task;
use super::{archive, archive_trial, databases, debian, install, peers, pg_upgrade, settings, slots};
use crate::checks::{self, Findings};
use crate::conf::{Parameters, without_biha};
use crate::connect::{self, own_server};
use crate::directory_state::upgrade::Stage;
use crate::hint::{self, bihactl};
use crate::host::datadir::DataDir;
use crate::host::tools::Tools;
use crate::local_server::arguments::Arguments;
use crate::local_server::{LocalServer, service};
use crate::node_files::NodeFiles;
use crate::ops::settle;
use crate::outcome::{Advice, refused};
use crate::sql::verification::known_difference;
use crate::sql::{self, Client, ClusterView, health, parameters, require_leader, superuser_session, version};
use crate::{files, interrupt, report, steps, ui};

const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The part of the pause that the rehearsal does not include: the stops, the transfer and the election.
const FIXED_PAUSE: Duration = Duration::from_secs(3);
/// An empty database of the new version, the rehearsal's database, and their WAL.
const FIXED_SPACE: u64 = 256 << 20;

const CATALOG_BYTES: &str = "\
SELECT sum(pg_total_relation_size(oid))::bigint FROM pg_class WHERE oid < 16384 AND relkind = 'r' AND relname <> 'pg_largeobject'";

/// Problems that end with the old WAL, slots or files, although the harm remains.
const FORGOTTEN: [Code; 6] = [
    Code::ArchiveGap,
    Code::CorruptPages,
    Code::LossUnknown,
    Code::RehearsalFailed,
    Code::RepairUnverified,
    Code::SlotDestroyed,
];

/// Queries that return a refusal and its hint. $1 is the manual's page. Before PostgreSQL 17, pg_upgrade keeps a subscription without its
/// position and its tables, so that the subscription skips rows as soon as it is enabled.
const OBSTACLES: &str = "\
SELECT format('subscription \"%s\" would lose its position and its tables, and skip rows', subname),
       format('Follow \"Subscriptions\" in %s, which keeps the slot on the publisher.', $1::text)
FROM pg_subscription WHERE current_setting('server_version_num')::int < 170000
UNION ALL
SELECT format('transaction \"%s\" is prepared', gid), 'Commit it or roll it back.' FROM pg_prepared_xacts
UNION ALL
SELECT 'archiving is failing, so the old archive would remain incomplete', 'See the log of the server.' FROM pg_stat_archiver
WHERE last_failed_wal || '.ready' IN (SELECT name FROM pg_ls_archive_statusdir()) AND NOT pg_is_in_recovery()
UNION ALL
SELECT 'replay is delayed or paused on this node', 'Set recovery_min_apply_delay to 0 for the upgrade, and call pg_wal_replay_resume().'
WHERE CASE WHEN pg_is_in_recovery() THEN current_setting('recovery_min_apply_delay') <> '0' OR pg_is_wal_replay_paused() END";

pub fn addresses(config: &ClusterConfig) -> BTreeMap<NodeId, Address> {
    config
        .members
        .iter()
        .map(|(id, member)| (*id, (member.host.clone(), member.port, member.biha_port)))
        .collect()
}

/// Runs all checks. Returns the first journal, and whether this node leads.
pub fn run(args: &Upgrade, dir: &DataDir, new: Tools) -> Result<(Journal, bool)> {
    let mut host = describe(args, dir, new)?;
    host.remove_work()?;
    let checked = check(args, &mut host);
    if checked.is_err() || args.dry_run {
        host.remove_work()?;
    }
    let (tasks, leads) = checked?;
    let journal = Journal {
        stage: Stage::Checked,
        biha_version: BIHA_VERSION.to_owned(),
        members: addresses(&host.node_files()?.config),
        plan: None,
        aborted: Journal::read(&dir.path)?.and_then(|last| last.aborted),
        failure: None,
        checkpoint: None,
        bundle: None,
        global_defaults: None,
        is_sole_survivor: false,
        inventory: None,
        losses: Vec::new(),
        tasks,
        first_pgdata: dir.path.clone(),
        host,
    };
    Ok((journal, leads))
}

fn describe(args: &Upgrade, dir: &DataDir, new: Tools) -> Result<Host> {
    let node = NodeFiles::read(&dir.path).context("could not read the node's files in pg_biha")?;
    let member = node
        .config
        .members
        .get(&node.id)
        .ok_or_else(|| refused("this node is not a member of its cluster"))?;
    let running = dir
        .running
        .as_ref()
        .ok_or_else(|| refused("the server is not running").hint("Start it with the old version first."))?;
    let process = PathBuf::from(format!("/proc/{}", running.pid));
    let words = String::from_utf8(fs::read(process.join("cmdline"))?)
        .context("the server's command line is not valid UTF-8")?;
    let mut arguments =
        Arguments::parse(&Vec::from_iter(words.split_terminator('\0').skip(1).map(str::to_owned)))?;
    arguments.take("data_directory");
    arguments.take("config_file");

    let mut client = connect::login(&own_server(&dir.path))?.connect()?;
    let query = "SELECT rolname::text, extversion FROM pg_roles, pg_extension WHERE pg_roles.oid = 10 AND extname = 'biha'";
    let row = client.query_one(query, &[])?;
    let (superuser, extension): (String, String) = (row.get(0), row.get(1));
    version::require_supported(&mut client)?;
    if extension != BIHA_VERSION {
        return Err(refused(format!("this node does not run biha {BIHA_VERSION}"))
            .hint("Update biha and its extension first."));
    }
    let mut session = superuser_session(&steps::local_login(running, Some(&superuser))).map_err(|error| {
        refused(format!("{error:#}")).hint(format!(
            "The upgrade needs a local login as \"{superuser}\". Allow it in pg_hba.conf, or set PGPASSWORD."
        ))
    })?;
    let mut setting = |name: &str| {
        Ok::<String, anyhow::Error>(session.query_one("SELECT current_setting($1)", &[&name])?.get(0))
    };
    let server = LocalServer::probe(dir, Some(setting("config_file")?.as_ref()), None)?;
    let mut library_settings = vec![
        ("shared_preload_libraries".to_owned(), without_biha(&setting("shared_preload_libraries")?)),
        ("dynamic_library_path".to_owned(), setting("dynamic_library_path")?),
    ];
    // Only later minor versions have this parameter.
    let plugins = "SELECT name, setting FROM pg_settings WHERE name = 'output_plugin_libraries' AND setting <> boot_val";
    library_settings.extend(session.query_opt(plugins, &[])?.map(|row| (row.get(0), row.get(1))));
    let present_log = fs::read_link(process.join("fd/2"))
        .ok()
        .filter(|path| path.is_absolute() && path.is_file() && files::why_not_writable(path).is_none());
    let log = server.debian().map(|cluster| cluster.log()).or(args.log.clone()).or(present_log);
    Ok(Host {
        id: node.id,
        mode: member.mode,
        log: std::path::absolute(log.unwrap_or_else(|| dir.file("server.log")))?,
        superuser,
        options: arguments.words(),
        library_settings,
        archive: ArchiveCommands::new(),
        is_supervised: service::is_child_of_bihactl_run(running.pid),
        relocation: None,
        old_tablespace_directory: ControlFile::read(&server.tools, &dir.path)?
            .tablespace_directory(server.tools.version)?,
        new_tablespace_directory: String::new(),
        pgdata: server.pgdata,
        config_file: server.config_file,
        old: server.tools,
        new,
    })
}

/// Completes `host` as well.
fn check(args: &Upgrade, host: &mut Host) -> Result<(Vec<Task>, bool)> {
    ui::say(&format!(
        "checking node {} for the upgrade from PostgreSQL {} to {}",
        host.id, host.old.version, host.new.version
    ));
    let mut findings = Findings::default();
    let mut losses = Vec::new();
    let (_, view) = check_cluster(&mut findings, &mut losses, host, args.hold_back.map(NodeId))?;
    let leads = view.leader().is_some_and(|leader| leader.node_id() == host.id);
    let (mut tasks, mut cluster) = (Vec::new(), Parameters::default());
    check_host(&mut findings, &mut tasks, host)?;
    let has_data = host.mode == Mode::Regular;
    if has_data {
        let mut session = host.superuser_session("biha_db")?;
        check_obstacles(&mut findings, host, &mut session)?;
        losses.extend(Inventory::of_old_server(host)?.losses(host.id));
        cluster = parameters::current(&mut session)?.parameters;
        host.archive = archive::in_use(&host.server(&host.old), &cluster);
    }
    if leads {
        let errors = findings.errors.len();
        let replacement = archive::replacement(&mut findings, &host.archive, args);
        let cleared =
            replacement.iter().filter(|(name, value)| value.is_empty() && host.archive.contains_key(*name));
        tasks.extend(cleared.map(|(name, _)| {
            let text = format!("set {name} for the new archive as a cluster parameter");
            Task::shown_by(format!("parameter:{name}"), text, Evidence::Parameter(name.clone()))
        }));
        // Commands that are refused already must not run.
        if findings.errors.len() == errors {
            losses.extend(archive_trial::run(host, &replacement, &args.accept)?);
        }
        tasks.extend(losses::judge(&mut findings, &losses, &args.accept));
    } else if args.dry_run {
        // Only the leader's command knows what is accepted.
        losses.iter().for_each(|loss| findings.warn(&loss.text, loss.hint()));
    }

    let scratch = host.rehearsal();
    host.initdb(&scratch)?;
    host.new_tablespace_directory =
        ControlFile::read(&host.new, &scratch.pgdata)?.tablespace_directory(host.new.version)?;
    install::check(&mut findings, host)?;
    let settings = settings::configured(&mut findings, host, &cluster)?;
    settings::check(&mut findings, host, &settings)?;
    // Binary upgrade mode is that of pg_upgrade, and starts no background workers.
    let started = Temporary::start(&scratch, &["-b", "-F"].map(str::to_owned));
    let private = started.map_err(|error| findings.report().err().unwrap_or(error))?;
    settings::check_session_libraries(
        &mut findings,
        &mut superuser_session(&private.login(host)?)?,
        &settings,
    );
    if has_data {
        let mut new = superuser_session(&private.login(host)?)?;
        slots::check_plugins(&mut findings, host, &mut new)?;
        check_origins(&mut findings, host, &mut new)?;
        tasks.extend(databases::check(&mut findings, host, &mut new, args.accept_collation_changes)?);
    }
    findings.report()?;

    if leads || !has_data {
        host.initdb(&host.staged())?;
    }
    if leads {
        ui::say("rehearsing on a copy of the schema");
        let begin = Instant::now();
        let refusal = |error: anyhow::Error, more: &str| {
            refused(format!("{error:#}"))
                .hint("Nothing was changed. Correct the cause, and repeat the command.")
                .hint(more)
        };
        let checked = pg_upgrade::check(host);
        interrupt::check()?;
        checked.map_err(|error| refusal(error, ""))?;
        let rehearsed = pg_upgrade::rehearse(host, &private, &args.accept);
        interrupt::check()?;
        rehearsed.map_err(|error| refusal(error, &pg_upgrade::hint_about_owners(&args.accept)))?;
        let seconds = (begin.elapsed() + FIXED_PAUSE).as_secs() + 1;
        report::set("forecast_seconds", seconds);
        ui::result(&format!("writes will pause for about {seconds} s"));
    } else if !has_data {
        host.build_referee()?;
    }
    drop(private);
    files::empty(&scratch.pgdata, true)?;
    Ok((tasks, leads))
}

/// PostgreSQL 18 has its own limit for the origins of subscriptions, which the old version's configuration cannot raise. A server with more
/// origins does not start.
fn check_origins(findings: &mut Findings, host: &Host, new: &mut Client) -> Result<()> {
    const LIMIT: &str =
        "SELECT boot_val::bigint FROM pg_settings WHERE name = 'max_active_replication_origins'";
    if host.old.version == 17 {
        let limit: i64 = new.query_one(LIMIT, &[])?.get(0);
        let count: i64 =
            host.superuser_session("biha_db")?.query_one("SELECT count(*) FROM pg_subscription", &[])?.get(0);
        if count > limit {
            findings.error(
                format!("there are {count} subscriptions, but the new version starts with max_active_replication_origins = {limit}"),
                format!("Follow \"Subscriptions\" in {MANUAL} for {} of them, and raise that parameter before you create them again.", count - limit),
            );
        }
    }
    Ok(())
}

fn forgotten(problem: Problem) -> Loss {
    let name = format!("problem:{}", problem.code);
    let task =
        format!("resolve the problem {}, which may no longer be listed: {}", problem.code, problem.detail);
    Loss {
        task: Some(Task::shown_by(&name, task, Evidence::Operator)),
        name,
        text: format!("the upgrade could hide an open problem: {}", problem.detail),
        advice: format!("{}.", problem.remedy.trim_end_matches('.')),
    }
}

pub fn check_obstacles(findings: &mut Findings, host: &Host, session: &mut Client) -> Result<()> {
    for name in sql::Configuration::read(session).pending_restart().map_err(anyhow::Error::msg)? {
        findings.error(
            format!("parameter \"{name}\" waits for a restart"),
            format!("Apply it first: {}", bihactl("restart --rolling")),
        );
    }
    session
        .query(OBSTACLES, &[&MANUAL])?
        .iter()
        .for_each(|row| findings.error(row.get::<_, &str>(0), row.get::<_, &str>(1)));
    slots::check(findings, host, session)
}

/// Requires that all members are present and current. Returns a session on the leader, and the leader's view.
pub fn check_cluster(
    findings: &mut Findings,
    losses: &mut Vec<Loss>,
    host: &Host,
    held_back: Option<NodeId>,
) -> Result<(Client, ClusterView)> {
    let login = host.member_login()?;
    for condition in settle::wait(&login, SETTLE_TIMEOUT)? {
        findings.error(condition, "All members must be running and current. Remove a member that is lost.");
    }
    let (mut leader, view) = require_leader(&login)?;
    for problem in health::listed(&mut leader)? {
        // The rows of lost commits cannot be recovered with the new version.
        if problem.code == "lost_commits" {
            findings.error(problem.detail, hint::with_route(&problem.remedy));
        } else if FORGOTTEN.iter().any(|code| code.name() == problem.code) {
            losses.push(forgotten(problem));
        } else if problem.severity == Severity::Critical {
            // The problem's own remedy would be wrong for an operator who has locked the clients out for the upgrade.
            let hint = format!(
                "This does not prevent the upgrade. If it is not intended, see: {}",
                bihactl("status")
            );
            findings.warn(problem.detail, hint);
        }
    }
    // A comparison by an earlier release is in no node's standing.
    let unfit = view.nodes.iter().filter(|node| !node.standing.allows(Use::Upgrade));
    let mut doubts: Vec<String> = unfit.map(|node| node.standing.describe(node.node_id())).collect();
    match known_difference(&mut leader) {
        Ok(difference) => doubts.extend(difference.filter(|_| doubts.is_empty())),
        Err(why) => findings.error(
            format!("could not read the result of the last verification: {why}"),
            format!("To find the cause: {}", bihactl("doctor")),
        ),
    }
    for doubt in doubts {
        findings.error(
            doubt,
            format!("A comparison must find the data equal first. To see the remedy: {}", bihactl("status")),
        );
    }
    if view.rotation.is_some() {
        findings.error("a rotation of secrets is in progress", "Wait until it has ended.");
    }
    if !leader.query("SELECT FROM biha.scheduled()", &[])?.is_empty() {
        findings.error(
            "a switchover or a restart is scheduled",
            "Cancel it with the option --cancel of its command.",
        );
    }
    for id in &view.evicted {
        findings.error(
            format!("node {id} is evicted, and would return with the old version"),
            format!("Bring it back, or run: {}", bihactl("remove --id").arg(*id)),
        );
    }
    if let Some(id) = held_back {
        let is_follower =
            view.member(id).is_some_and(|node| !node.is_referee() && Some(node.id) != view.leader);
        let query = "SELECT FROM biha.resilience() WHERE lost_id = $1::bigint AND takes_writes";
        if !is_follower || leader.query_opt(query, &[&i64::from(id.0)])?.is_none() {
            findings.error(
                format!("node {id} cannot be held back"),
                "Name a follower with data, without which the cluster accepts writes.",
            );
        }
    }
    Ok((leader, view))
}

fn check_host(findings: &mut Findings, tasks: &mut Vec<Task>, host: &mut Host) -> Result<()> {
    if let Err(error) = peers::credentials(host) {
        findings.error(
            format!("the node's certificate in pg_biha cannot be used: {error:#}"),
            format!("Run: {}", bihactl("rotate certificates")),
        );
    }
    for path in [&host.pgdata, &host.old.bindir, &host.new.bindir, &std::env::temp_dir()] {
        if path.to_str().is_none_or(|text| text.contains(['"', '$', '`', '\\', '\n'])) {
            let text = format!(
                "pg_upgrade would pass \"{}\" to a shell without quoting its special characters",
                path.display()
            );
            return Err(refused(text.to_string()).hint("Rename that directory."));
        }
    }
    checks::log(findings, &host.log);
    checks::writable(findings, &host.pgdata.join("postgresql.auto.conf"));
    let unit =
        crate::host::datadir::running(&host.pgdata)?.and_then(|server| service::service_of(server.pid));
    match (host.server(&host.old).debian(), unit) {
        (Some(cluster), _) => host.relocation = Some(debian::plan_relocation(findings, host, &cluster)?),
        (None, Some(unit)) => {
            findings.warn(
                format!("unit {unit} runs the old programs, so the upgraded server will run outside of systemd"),
                "Afterwards, change the unit to the new programs, and restart the nodes with it one at a time.",
            );
            let text = format!(
                "on node {}, change unit {unit} to the new programs, and restart the server with it",
                host.id
            );
            tasks.push(Task::shown_by(format!("unit:{}", host.id), text, Evidence::Operator));
        }
        (None, None) => {}
    }
    check_space(host)
}

/// Fails at once, because the further checks would fill the running server's disk.
fn check_space(host: &Host) -> Result<()> {
    let mut copied = 0;
    let databases = sql::databases(&mut host.superuser_session("biha_db")?)?;
    for database in ui::with_progress("measuring the catalogs", "databases", databases) {
        copied +=
            host.superuser_session(&database)?.query_one(CATALOG_BYTES, &[])?.get::<_, i64>(0).unsigned_abs();
    }
    for name in ["pg_xact", "pg_multixact/members", "pg_multixact/offsets"] {
        copied += super::host::entries(&host.pgdata.join(name))?
            .iter()
            .flat_map(fs::metadata)
            .map(|file| file.len())
            .sum::<u64>();
    }
    let segment: u64 = ControlFile::read(&host.old, &host.pgdata)?.field("Bytes per WAL segment")?;
    // The catalogs are written once as files, and once more as WAL or as the bundle.
    for (directory, needed) in [
        (host.pgdata.clone(), FIXED_SPACE + 2 * copied + 4 * segment),
        (host.pgdata.join("pg_wal"), 4 * segment),
    ] {
        let free = files::FileSystem::of(&directory)?.free_bytes;
        if free < needed {
            let (shown, needed, free) = (directory.display(), needed >> 20, free >> 20);
            return Err(refused(format!(
                "the upgrade needs {needed} MB in \"{shown}\", but only {free} MB are free"
            ))
            .hint("Free disk space first."));
        }
    }
    Ok(())
}
