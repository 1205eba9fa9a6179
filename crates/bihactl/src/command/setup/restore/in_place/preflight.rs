//! The conditions on the running cluster. They are checked before the restore, and again before the installation.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_core::{ClusterConfig, Standing, Timeline};
use biha_io::secret_text::SecretText;

use super::Restore;
use super::work::Work;
use crate::checks::Findings;
use crate::connect::{self, own_server};
use crate::directory_state::{DirectoryState, stopped_by_upgrade};
use crate::hint::{bihactl, quoted};
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::outcome::{Advice, refused};
use crate::sql::archiver::unarchived_after_failure;
use crate::sql::{Client, ClusterView, Login, LossyText, read_view, superuser_session};
use crate::{interrupt, steps};

/// How long the members may take to follow the leader, as after an election that has just ended.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const SUPERUSER: &str = "SELECT rolname::text FROM pg_roles WHERE oid = 10";
/// The slots of the members, and the slot that PostgreSQL creates for itself, come back automatically.
const SLOTS: &str = "\
SELECT slot_name::text FROM pg_replication_slots WHERE NOT temporary AND slot_name !~ '^(biha_node_|pg_conflict_detection$)' ORDER BY 1";
pub const SUBSCRIPTIONS: &str = "\
SELECT subname::text, datname::text FROM pg_subscription JOIN pg_database ON pg_database.oid = subdbid ORDER BY 1, 2";

/// The local node, which leads.
pub struct Leader {
    pub server: LocalServer,
    pub superuser: String,
    /// That superuser's session in biha_db.
    pub session: Client,
    pub member_login: Login,
    /// The members' password.
    pub password: String,
    pub restore_command: SecretText,
    pub view: ClusterView,
    pub term: Timeline,
    pub system_identifier: u64,
}

pub fn check(args: &Restore, work: &Work) -> Result<Leader> {
    let dir = DataDir::probe(&work.pgdata)?;
    check_directory(&dir)?;
    let running = dir.running.as_ref().ok_or_else(|| {
        refused("the server is not running").hint(
            "A restore in place needs a running cluster. Start all nodes. If they are lost, create a new cluster from the backup.",
        )
    })?;
    let member_login = connect::login(&own_server(&dir.path))?;
    let mut member = member_login.connect()?;
    let (view, mut findings) = await_members(&mut member, work)?;
    findings.report()?;

    let superuser = match &args.username {
        Some(name) => name.clone(),
        None => member.query_one(SUPERUSER, &[])?.get(0),
    };
    let login = Login { dbname: "biha_db".to_owned(), ..steps::local_login(running, Some(&superuser)) };
    let mut session = superuser_session(&login).map_err(|error| {
        refused(format!("{error:#}")).hint(format!(
            "The restore needs a local login as \"{superuser}\". Allow it in pg_hba.conf, set PGPASSWORD, or name another superuser with --username."
        ))
    })?;
    if session.query_one("SELECT current_setting('is_superuser') <> 'on'", &[])?.get(0) {
        return Err(refused(format!("\"{superuser}\" is not a superuser")).hint("Name one with --username."));
    }
    if let Some(file) = unarchived_after_failure(&mut session)? {
        findings.error(
            format!("archiving fails with {file}"),
            "The archive must have all WAL, so that the restore can be undone. The server's log has the reason.",
        );
    }
    for row in session.query(SLOTS, &[])? {
        let name: String = row.get(0);
        let text = format!("replication slot \"{name}\" would be lost");
        let advice = "Its consumer has changes that the restore discards, and needs a new slot and a new copy of the data. A backup \
                      server receives no WAL until you reset it.";
        require_accepted(&mut findings, &args.accept, &format!("slot:{name}"), text, advice);
    }
    check_subscriptions(&mut findings, &mut session, &args.accept)?;
    findings.report()?;

    let server = LocalServer::probe(&dir, None, args.bindir.as_deref())?;
    Ok(Leader {
        system_identifier: server.control_data()?.value("Database system identifier")?,
        term: Timeline::try_from(view.term).context("invalid term")?,
        password: work.node_files()?.password()?,
        restore_command: session.query_one("SHOW restore_command", &[])?.get::<_, String>(0).into(),
        server,
        superuser,
        session,
        member_login,
        view,
    })
}

fn check_directory(dir: &DataDir) -> Result<()> {
    let Some(state) = DirectoryState::of(&dir.path).into_iter().next() else { return Ok(()) };
    Err(match state {
        DirectoryState::StoppedByUpgrade | DirectoryState::UpgradeInProgress => stopped_by_upgrade(),
        DirectoryState::Off { .. } => {
            refused("biha is off on this node").hint(format!("First run: {}", bihactl("on").on(&dir.path)))
        }
        DirectoryState::UnfinishedRestore(_) => refused("the directory contains an unfinished restore")
            .hint("With --in-place, -D names the leader's data directory."),
    })
}

/// Returns the local node's view, and what still stands in the way after [`SETTLE_TIMEOUT`].
fn await_members(member: &mut Client, work: &Work) -> Result<(ClusterView, Findings)> {
    let began = Instant::now();
    loop {
        let (view, _) = read_view(member)?;
        let node = work.node_files()?;
        let mut findings = Findings::default();
        match view.leader().filter(|_| view.writable()) {
            Some(leader) if leader.node_id() != node.id => {
                return Err(refused(format!("this node does not lead; node {} does", leader.id))
                    .hint(format!("Run the command on the host {}.", leader.host)));
            }
            Some(_) => check_members(&mut findings, &view),
            None => findings.error("the cluster has no leader that accepts writes", "Start all nodes."),
        }
        if findings.errors.is_empty() && node.config.settings.restore.is_none()
            || began.elapsed() > SETTLE_TIMEOUT
        {
            check_operations(&mut findings, &view, &node.config, work);
            return Ok((view, findings));
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
}

/// An absent member would return with the discarded history, and the others would wait for its repair.
fn check_members(findings: &mut Findings, view: &ClusterView) {
    for node in &view.nodes {
        let is_present = Some(node.id) == view.leader || node.online && node.follows() && !node.joining;
        if !is_present {
            findings.error(
                format!("node {} does not follow the leader", node.id),
                "All members must be running. Remove a member that is lost.",
            );
        } else if node.standing != Standing::Trusted {
            findings.error(
                node.standing.describe(node.node_id()),
                "The followers are repaired only from data that is trusted.",
            );
        }
    }
}

fn check_operations(findings: &mut Findings, view: &ClusterView, config: &ClusterConfig, work: &Work) {
    if config.settings.restore.is_some() {
        findings.error(
            "the followers are still being repaired after a restore in place",
            "Wait until all of them follow the leader.",
        );
    }
    if view.service_mode {
        findings.error(
            "service mode would keep the followers from being rewound",
            format!("Turn it off: {}", bihactl("service-mode off").on(&work.pgdata)),
        );
    }
    if view.rotation.is_some() {
        findings.error("a rotation of secrets is in progress", "Wait until it has ended.");
    }
    if !config.settings.schedule.jobs().is_empty() {
        findings.error(
            "a switchover or a restart is scheduled",
            "Cancel it with the option --cancel of its command.",
        );
    }
    for id in &view.evicted {
        findings.error(
            format!("node {id} is evicted, and would return with the discarded history"),
            format!("Bring it back, or run: {}", bihactl("remove --id").arg(*id).on(&work.pgdata)),
        );
    }
}

/// A publisher does not send again what the discarded history has confirmed.
pub fn check_subscriptions(findings: &mut Findings, session: &mut Client, accepted: &[String]) -> Result<()> {
    for row in session.query(SUBSCRIPTIONS, &[])? {
        let name = row.get::<_, LossyText>(0).0;
        let text =
            format!("subscription \"{name}\" would lack the rows that it has received since the target");
        let advice = "The restore disables it. Copy its tables again before you enable it.";
        require_accepted(findings, accepted, &format!("subscription:{name}"), text, advice);
    }
    Ok(())
}

pub fn require_accepted(
    findings: &mut Findings,
    accepted: &[String],
    name: &str,
    text: String,
    advice: &str,
) {
    if !accepted.iter().any(|known| known == name) {
        findings.error(text, format!("{advice} To restore anyway, add: --accept {}", quoted(name)));
    }
}
