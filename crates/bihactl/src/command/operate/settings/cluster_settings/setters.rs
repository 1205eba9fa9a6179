//! Carries out a [`Plan`] with the functions that change the cluster settings.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use biha_core::{ClusterConfig, MemberSetting, NodeId, Setting};
use postgres_protocol::escape::escape_literal;

use super::super::{Cluster, superuser};
use super::plan::Step;
use super::{Difference, Plan, Shown, Wanted, read_config};
use crate::connect::Connect;
use crate::node_files::NodeFiles;
use crate::outcome::refused;
use crate::sql::{Client, SqlError, describe, is_loss};
use crate::{hint, interrupt, ui};

/// `biha.set_encryption()` waits for each member in turn, and limits each wait itself.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A checked plan, with all sessions that it needs.
pub struct Setters {
    pub plan: Plan,
    leader: Client,
    /// A superuser's session on each node whose site changes. A site has no function, and is set in the node's own files.
    nodes: BTreeMap<NodeId, Client>,
    /// The configuration after the last step that has succeeded.
    reached: ClusterConfig,
}

impl Setters {
    /// Changes nothing.
    pub fn prepare(args: &Connect, wanted: &Wanted) -> Result<Setters> {
        let mut cluster = Cluster::reach(args)?;
        let plan = Plan::new(read_config(&mut cluster.leader)?, cluster.leader_id(), wanted)?;
        let mut nodes = BTreeMap::new();
        for (step, _) in &plan.steps {
            if let Step::Node(id, MemberSetting::Site(_)) = step {
                nodes.insert(*id, superuser_on(*id, args, &cluster)?);
            }
        }
        let Cluster { mut leader, .. } = cluster;
        leader.set_timeout(CHANGE_TIMEOUT)?;
        leader.on_notice(|notice| {
            ui::warn(notice.message(), &hint::with_route(notice.hint().unwrap_or_default()))
        })?;
        Ok(Setters { reached: plan.before.clone(), plan, leader, nodes })
    }

    /// Makes the changes, until one fails. `timeout` limits the wait for each to be stored.
    pub fn run(&mut self, timeout: Duration) -> Result<()> {
        for (step, after) in self.plan.steps.clone() {
            match &step {
                Step::Node(id, MemberSetting::Site(_)) => {
                    let session = self.nodes.get_mut(id).context("there is no session on that node")?;
                    session.change(&statement(&step), &[]).map_err(explain)?;
                    session.batch_execute("SELECT pg_reload_conf()").map_err(explain)?;
                }
                _ => drop(self.leader.change(&statement(&step), &[]).map_err(explain)?),
            }
            // The function has confirmed a voting site, and the leadership may be moving already.
            if !matches!(step, Step::Cluster(Setting::VotingSite(_))) {
                self.wait_until_stored(&step, &after, timeout)?;
            }
            self.reached = after;
        }
        Ok(())
    }

    /// A node requests its site from the leader, and `biha.set_encryption()` may stop halfway with a warning.
    fn wait_until_stored(&mut self, step: &Step, after: &ClusterConfig, timeout: Duration) -> Result<()> {
        let changes = Shown::of(&self.reached).differences_to(&Shown::of(after));
        let start = Instant::now();
        loop {
            let missing = Shown::of(&read_config(&mut self.leader)?).differences_to(&Shown::of(after));
            // Somebody else may have changed other settings meanwhile.
            let is_own = |text: &String| changes.iter().any(|change| change.assignment() == *text);
            let Some(missing) = missing.iter().map(Difference::assignment).find(is_own) else {
                return Ok(());
            };
            if start.elapsed() >= timeout {
                return Err(refused(match step {
                    Step::Node(_, MemberSetting::Site(_)) => format!(
                        "{missing} is in that node's postgresql.auto.conf, but the leader has not accepted it yet; the node's log \
                         gives the reason"
                    ),
                    _ => format!("{missing} was requested, but is not in force yet"),
                }));
            }
            interrupt::pause(POLL_INTERVAL)?;
        }
    }

    /// What the steps that have succeeded have changed.
    pub fn applied(&self) -> Vec<Difference> {
        Shown::of(&self.plan.before).differences_to(&Shown::of(&self.reached))
    }

    /// What the other steps would change.
    pub fn remaining(&self) -> Vec<Difference> {
        Shown::of(&self.reached).differences_to(&Shown::of(self.plan.result()))
    }
}

fn superuser_on(id: NodeId, args: &Connect, cluster: &Cluster) -> Result<Client> {
    let member =
        cluster.view.member(id).with_context(|| format!("node {id} is not a member of the cluster"))?;
    let is_local = args.pgdata.as_deref().and_then(NodeFiles::read).is_some_and(|node| node.id == id);
    let login = match is_local && args.host.is_none() {
        true => cluster.login.clone(),
        false => cluster.login.at(&member.host, member.port),
    };
    let hint = format!(
        "Only a superuser on node {id} may change its site. Run this command with -D on that node's machine, or name a \
         superuser with -U."
    );
    let (mut session, _) = superuser::open(args, &login, &hint, |login| login.connect())?;
    let found: String = session.query_one("SELECT current_setting('biha.id')", &[])?.get(0);
    ensure!(found == id.to_string(), "node {found} answers at the address of node {id}");
    Ok(session)
}

fn statement(step: &Step) -> String {
    let call = match step {
        Step::Node(_, MemberSetting::Site(site)) => {
            return format!("ALTER SYSTEM SET biha.site = {}", escape_literal(site));
        }
        Step::Node(id, MemberSetting::CanBeLeader(can)) => format!("set_can_be_leader({id}, {can})"),
        Step::Node(id, MemberSetting::CanVote(can)) => format!("set_can_vote({id}, {can})"),
        Step::Node(id, MemberSetting::Priority(ms)) => format!("set_priority({id}, {ms})"),
        Step::Cluster(setting) => setting.call(),
    };
    format!("SELECT biha.{call}")
}

fn explain(error: SqlError) -> anyhow::Error {
    match error.as_db_error().is_none() || is_loss(&error) {
        true => anyhow!("the last change may or may not have been made: {}", describe(&error)),
        false => refused(describe(&error)),
    }
}
