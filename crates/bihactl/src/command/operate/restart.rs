//! `bihactl restart`: the servers of a cluster one after the other, while clients continue to work.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_core::{Contribution, NodeId, Operation, Shortfall, Task, WriteNeeds};
use clap::Args;

use crate::conf::LOWERED_LIMITS;
use crate::connect::{self, Connect};
use crate::hint::{Placeholder, bihactl};
use crate::ops::schedule::When;
use crate::ops::switchover;
use crate::outcome::{Advice, refused};
use crate::sql::{
    Client, ClusterView, Configuration, Login, NodeView, Scheduled, SqlError, can_call, describe, is_loss,
    require_leader,
};
use crate::terminal::render;
use crate::{interrupt, report, ui};

/// Poll interval while a server restarts.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of one query to a restarting server.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the leader may take to show a follower as such after it has begun to stream.
const STATE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of the trial start that precedes a restart.
const TRIAL_START_TIMEOUT: Duration = Duration::from_secs(35);

/// How long a restarted server may fail the service test. Within this time it takes harmful cluster parameters back.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(30);

/// Perform a rolling restart of the cluster.
///
/// Use it for a new minor version of PostgreSQL or biha, or for a setting that needs a restart. Each follower is
/// restarted and must catch up with the leader. A final switchover restarts the old leader and is the only interruption
/// of writes. The command stops at a node that does not come back, stream, admit the members and answer HTTP.
#[derive(Debug, Args)]
pub struct Restart {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Restart all servers, the leader last.
    #[arg(long, required_unless_present_any = ["id", "cancel"], conflicts_with = "id")]
    pub rolling: bool,
    /// Restart only the follower with this ID.
    #[arg(short = 'I', long = "id", value_name = "N", value_parser = crate::parse::node_id)]
    pub id: Option<u32>,
    /// Restart only the servers on which a setting waits for a restart.
    #[arg(long)]
    pub if_pending: bool,
    /// Continue even if writes pause while a follower restarts, as in a two-node cluster.
    #[arg(long, conflicts_with = "when")]
    pub allow_pause: bool,
    /// Seconds to wait for each server.
    #[arg(short = 't', long, value_name = "SECONDS", default_value_t = 300)]
    pub timeout: u64,
    /// Check the prerequisites and show the planned restarts, but change nothing.
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// When to do it.
    #[command(flatten)]
    pub when: When,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// Restarts the followers that are asked for and, with `--rolling`, the leader by a switchover.
pub fn run(args: &Restart) -> Result<()> {
    let task = Task::Restart { if_pending: args.if_pending, node: args.id.map(NodeId) };
    if let Some(result) = args.when.run(&args.connect, task) {
        return result;
    }
    let login = connect::login(&args.connect)?;
    let (mut client, view) = connect::leader(&args.connect, &login)?;
    let of_leader = Configuration::read(&mut client);
    let waits_for_stop = !of_leader.lowered_limits().is_empty();
    if waits_for_stop {
        ui::note(LOWERED_LIMITS);
    }
    refuse_beside_scheduled(client)?;
    let mut followers = followers(&view, args.id)?;
    let rolling = Rolling { login: &login, timeout: Duration::from_secs(args.timeout) };
    let mut switches_over = args.rolling;
    if args.if_pending {
        followers = rolling.pending(&followers, &of_leader)?;
        switches_over = args.rolling && !rolling.pending(&[leader(&view)?], &of_leader)?.is_empty();
        if followers.is_empty() && !switches_over {
            ui::result(if waits_for_stop {
                "no other setting waits for a restart"
            } else {
                "no setting waits for a restart"
            });
            return Ok(());
        }
    }
    if view.nodes.len() == 1 {
        return Err(refused("the cluster has one node only, which cannot be restarted without downtime")
            .hint("Restart its server as usual, with pg_ctl or systemctl."));
    }
    if !args.allow_pause {
        for pause in check_writes_continue(&view, &followers)? {
            ui::warn(&pause, "That takes a few seconds. --allow-pause omits this warning.");
        }
    }
    for node in &view.nodes {
        // A login that works with one member only would end the work half-way.
        rolling.server(node)?;
    }
    for node in followers.iter().copied().chain(view.leader().filter(|_| switches_over)) {
        rolling.check_start(node)?;
    }
    let numbers: Vec<String> = followers.iter().map(|node| node.id.to_string()).collect();
    let then = if switches_over {
        format!(", then a switchover from node {}", leader(&view)?.id)
    } else {
        String::new()
    };
    let numbers =
        if numbers.is_empty() { "no follower".to_owned() } else { format!("node {}", numbers.join(", ")) };
    ui::say(&format!("to restart: {numbers}{then}"));
    if args.dry_run {
        if switches_over {
            switchover::warn_of_unlogged_tables(&mut rolling.connect(leader(&view)?)?, &view)?;
        }
        return Ok(());
    }
    for node in &followers {
        rolling.restart(leader(&view)?, node)?;
    }
    if switches_over {
        rolling.switch_over()?;
    }
    if let Some(id) = args.id {
        ui::result(&format!("node {id} was restarted, and follows its leader"));
        return Ok(());
    }
    let servers = if args.if_pending { "all servers with pending settings" } else { "all servers" };
    ui::result(&format!("{servers} were restarted, and follow their leader"));
    Ok(())
}

/// Two restarts at the same time could take two servers down.
fn refuse_beside_scheduled(mut leader: Client) -> Result<()> {
    let is_in_the_way = |job: &Scheduled| job.is_running && job.task.operation() == Operation::Restart;
    match Scheduled::read(&mut leader)?.into_iter().find(is_in_the_way) {
        None => Ok(()),
        Some(job) => Err(refused(job.describe().to_string())
            .hint(format!("Wait for it, or cancel it: {}", bihactl("restart --cancel")))),
    }
}

fn leader(view: &ClusterView) -> Result<&NodeView> {
    view.leader().context("the cluster has no leader now")
}

/// The followers to restart. All members must be well: a restart takes one more away for a while.
fn followers(view: &ClusterView, id: Option<u32>) -> Result<Vec<&NodeView>> {
    if !view.writable() {
        return Err(refused("the cluster has no leader that accepts writes"));
    }
    let follows = |node: &NodeView| node.online && !node.joining && node.follows();
    let others = || view.nodes.iter().filter(|node| Some(node.id) != view.leader);
    if let Some(id) = id {
        let node = view.node(i32::try_from(id)?);
        let node = node.ok_or_else(|| refused(format!("node {id} is not a member of the cluster")))?;
        return match follows(node) {
            true => Ok(vec![node]),
            false if Some(node.id) == view.leader => Err(refused(format!("node {id} is the leader")).hint(
                format!("To make another node the leader and restart this one: {}", bihactl("switchover")),
            )),
            false => Err(refused(format!("node {id} is not a running follower; see: {}", bihactl("status")))),
        };
    }
    if let Some(node) = others().find(|node| !follows(node) || node.lag.is_none() && node.receives_wal()) {
        return Err(refused(format!(
            "node {} does not follow the leader now; see: {}",
            node.id,
            bihactl("status")
        ))
        .hint(
            "Wait for it, or remove it from the cluster. \
             A single follower is restarted with --id.",
        ));
    }
    Ok(others().collect())
}

/// Would the leader continue to accept writes while any one of these nodes is down? A pause for a site or for a voting standby
/// is returned as a warning.
fn check_writes_continue(view: &ClusterView, followers: &[&NodeView]) -> Result<Vec<String>> {
    let count = |number: i32| usize::try_from(number).unwrap_or(0);
    let needs = WriteNeeds {
        nquorum: count(view.nquorum),
        minnodes: count(view.minnodes),
        sync_standbys: count(view.sync_standbys),
        sync_sites: view.sync_sites_now as usize,
    }
    .relaxed(view.sync_standbys_min);
    let mut warnings = Vec::new();
    for node in followers {
        let others = view.nodes.iter().filter(|other| other.online && other.id != node.id);
        let running: Vec<Contribution<'_>> = others
            .map(|other| Contribution {
                is_leader: Some(other.id) == view.leader,
                votes: other.can_vote,
                has_wal: other.receives_wal(),
                site: &other.site,
            })
            .collect();
        let Some(shortfall) = needs.unmet_by(&running) else { continue };
        let text = format!("writes would wait while node {} restarts: {shortfall}", node.id);
        let receivers = running.iter().filter(|other| other.has_wal && !other.is_leader).count();
        if matches!(shortfall, Shortfall::Votes(..) | Shortfall::Nodes(..)) || receivers < needs.sync_standbys
        {
            return Err(
                refused(text.to_string()).hint("That takes a few seconds. To accept it, add --allow-pause.")
            );
        }
        warnings.push(text);
    }
    Ok(warnings)
}

/// One life of a server.
#[derive(Debug, PartialEq)]
struct Server {
    started: String,
    version: String,
    /// The parts of the service test that it fails, each with the reason.
    failures: BTreeMap<String, String>,
}

struct Rolling<'a> {
    login: &'a Login,
    timeout: Duration,
}

impl Rolling<'_> {
    fn connect(&self, node: &NodeView) -> Result<Client> {
        let mut client = self.login.at(&node.host, node.port).connect_within(QUERY_TIMEOUT)?;
        client.set_timeout(QUERY_TIMEOUT)?;
        Ok(client)
    }

    fn server(&self, node: &NodeView) -> Result<Server> {
        let sql = "SELECT pg_postmaster_start_time()::text, current_setting('server_version')";
        let row = self.connect(node)?.query_one(sql, &[])?;
        Ok(Server { started: row.get(0), version: row.get(1), failures: BTreeMap::new() })
    }

    /// As [`Rolling::server`], with the service test. A referee of 0.7.0 may lack that function until it has been restarted.
    fn tested_server(&self, node: &NodeView) -> Result<Server> {
        let mut client = self.connect(node)?;
        client.set_timeout(SERVICE_TIMEOUT)?;
        let rows = if can_call(&mut client, "biha.check_service()")? {
            client.query("SELECT part, error FROM biha.check_service()", &[])?
        } else {
            Vec::new()
        };
        Ok(Server {
            failures: rows.iter().map(|row| (row.get(0), row.get(1))).collect(),
            ..self.server(node)?
        })
    }

    /// Waits until a restarted server passes the parts of the service test that it passed before.
    fn require_service(&self, node: &NodeView, before: &Server) -> Result<Server> {
        let start = Instant::now();
        let reason = loop {
            let reason = match self.tested_server(node) {
                Ok(mut now) => {
                    now.failures.retain(|part, _| !before.failures.contains_key(part));
                    if let Some(undone) = now.failures.remove("parameters") {
                        break undone;
                    }
                    match now.failures.pop_first() {
                        Some((_, reason)) => reason,
                        None => return Ok(now),
                    }
                }
                Err(error) => format!("{error:#}"),
            };
            if start.elapsed() >= SERVICE_TIMEOUT.min(self.timeout) {
                break reason;
            }
            interrupt::pause(5 * POLL_INTERVAL)?;
        };
        Err(refused(format!("node {} has failed the test after its restart: {reason}", node.id)).hint(
            format!(
                "No further server was restarted. Before you repeat \
             the command, correct the setting, or run: {}",
                bihactl("settings rollback").arg(Placeholder::Version)
            ),
        ))
    }

    /// Those of these nodes on which a setting waits for a restart.
    fn pending<'n>(&self, nodes: &[&'n NodeView], leader: &Configuration) -> Result<Vec<&'n NodeView>> {
        let mut pending = Vec::new();
        for node in nodes {
            let configuration = Configuration::read(&mut self.connect(node)?);
            let names = configuration
                .changed_by_restart(leader)
                .map_err(|why| refused(format!("node {}: {why}", node.id)))?;
            if !names.is_empty() {
                ui::say(&format!("node {}: pending restart: {}", node.id, names.join(", ")));
                pending.push(*node);
            }
        }
        Ok(pending)
    }

    /// Refuses a restart from which this server would not come back.
    fn check_start(&self, node: &NodeView) -> Result<()> {
        let sql = "SELECT CASE WHEN pg_has_role('pg_read_all_settings', 'USAGE') AND pg_has_role('BIHA_CLUSTER_MANAGEMENT_ROLE', 'USAGE') \
                          THEN nullif(current_setting('biha.start_errors', true), '') END";
        let mut client = self.connect(node)?;
        client.set_timeout(TRIAL_START_TIMEOUT)?;
        match client.query_one(sql, &[])?.get::<_, Option<String>>(0) {
            None => Ok(()),
            Some(why) => Err(refused(format!("node {}: {why}", node.id)).hint("Nothing was restarted.")),
        }
    }

    /// Restarts a follower, and waits until it has everything that the leader had written when it came back.
    fn restart(&self, leader: &NodeView, node: &NodeView) -> Result<()> {
        let before = self.tested_server(node)?;
        let mut client = self.connect(node)?;
        ui::say(&format!("node {}: restarting", node.id));
        match client.change("SELECT biha.restart()", &[]) {
            Ok(_) => {}
            Err(e) if is_loss(&e) => {}
            Err(SqlError::Interrupted) => {
                return Err(refused(format!("interrupted; node {} may restart", node.id)));
            }
            Err(e) => return Err(refused(format!("node {}: {}", node.id, describe(&e)))),
        }
        self.wait_until_it_follows(leader, node, &before)
    }

    fn wait_until_it_follows(&self, leader: &NodeView, node: &NodeView, before: &Server) -> Result<()> {
        let start = Instant::now();
        let mut goal: Option<String> = None;
        let mut last = "it does not answer".to_owned();
        while start.elapsed() < self.timeout {
            match self.progress(leader, node, before, &mut goal) {
                Ok(None) => {
                    let now = self.require_service(node, before)?;
                    let version = match now.version == before.version {
                        true => format!("PostgreSQL {}", now.version),
                        false => format!("PostgreSQL {}, was {}", now.version, before.version),
                    };
                    let ms = start.elapsed().as_secs_f64() * 1000.0;
                    ui::say(&format!(
                        "node {}: {} node {} after {} ({version})",
                        node.id,
                        if node.receives_wal() { "follows" } else { "hears" },
                        leader.id,
                        render::time(ms)
                    ));
                    return Ok(());
                }
                Ok(Some(waits_for)) => last = waits_for,
                Err(error) => last = format!("{error:#}"),
            }
            interrupt::pause(POLL_INTERVAL).context("the servers that were not restarted yet still run")?;
        }
        Err(refused(format!(
            "node {} does not follow node {} after {} s: {last}",
            node.id,
            leader.id,
            self.timeout.as_secs()
        ))
        .hint(format!(
            "Nothing else was restarted. Look at the log of node {}; \
             when it follows again, repeat the command.",
            node.id
        )))
    }

    /// What is still waited for; `None` if nothing is.
    fn progress(
        &self,
        leader: &NodeView,
        node: &NodeView,
        before: &Server,
        goal: &mut Option<String>,
    ) -> Result<Option<String>> {
        if self.server(node)?.started == before.started {
            return Ok(Some("it has not restarted yet".to_owned()));
        }
        if !node.receives_wal() {
            let sql = "SELECT coalesce(bool_or(leader_id = $2), false) FROM biha.status_v WHERE id = $1";
            let hears: bool = self.connect(node)?.query_one(sql, &[&node.id, &leader.id])?.get(0);
            return Ok((!hears).then(|| "it receives no heartbeats from the leader yet".to_owned()));
        }
        let mut client = self.connect(leader)?;
        if goal.is_none() {
            *goal = Some(client.query_one("SELECT pg_current_wal_flush_lsn()::text", &[])?.get(0));
        }
        let sql = "SELECT coalesce(bool_or(flush_lsn >= $2::text::pg_lsn), false) FROM pg_stat_replication
            WHERE application_name = 'biha_node_' || $1::int AND state = 'streaming'";
        let mut caught_up: bool = client.query_one(sql, &[&node.id, goal])?.get(0);
        let elsewhere = "SELECT coalesce(nullif(current_setting('biha.wal_sources', true), '')::json ->> $1::int::text, '') <> ''";
        if !caught_up && client.query_one(elsewhere, &[&node.id])?.get(0) {
            let sql = "SELECT coalesce(bool_or(flush_lsn::pg_lsn >= $2::text::pg_lsn), false) FROM biha.monitoring() WHERE id = $1";
            caught_up = client.query_one(sql, &[&node.id, goal])?.get(0);
        }
        Ok((!caught_up)
            .then(|| format!("it does not have the WAL up to {} yet", goal.as_deref().unwrap_or_default())))
    }

    /// Makes another node the leader, which restarts the old one in place, and waits until that follows.
    fn switch_over(&self) -> Result<()> {
        let start = Instant::now();
        let (mut client, view) = loop {
            let found = require_leader(self.login)?;
            if switchover::target(&found.1, None).is_ok() || start.elapsed() >= STATE_TIMEOUT {
                break found;
            }
            interrupt::pause(POLL_INTERVAL)?;
        };
        let old = leader(&view)?;
        let Some(target) = switchover::target(&view, None)? else { return Ok(()) };
        let before = self.tested_server(old)?;
        ui::say(&format!("switching over from node {} to node {}", old.id, target.id));
        let start = Instant::now();
        switchover::switch_over(self.login, &mut client, &view, target, Default::default(), self.timeout)?;
        let ms = start.elapsed().as_secs_f64() * 1000.0;
        ui::say(&format!("node {}: the leader, accepts writes after {}", target.id, render::time(ms)));
        self.wait_until_it_follows(target, old, &before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::render::tests::node;

    fn view(nodes: i32) -> ClusterView {
        let nodes = (1..=nodes).map(|id| node(id, if id == 1 { "LEADER_RW" } else { "FOLLOWER" })).collect();
        ClusterView {
            leader: Some(1),
            nodes,
            nquorum: 2,
            minnodes: 2,
            sync_standbys_min: -1,
            ..ClusterView::default()
        }
    }

    fn ids(view: &ClusterView, id: Option<u32>) -> Result<Vec<i32>> {
        Ok(followers(view, id)?.iter().map(|node| node.id).collect())
    }

    fn pause(view: &ClusterView) -> Option<String> {
        let followers = followers(view, None).expect("all is well");
        check_writes_continue(view, &followers).err().map(|error| error.to_string())
    }

    #[test]
    fn all_members_must_be_well() {
        let mut view = view(3);
        assert_eq!(ids(&view, None).expect("well"), [2, 3]);
        assert_eq!(ids(&view, Some(3)).expect("well"), [3]);
        assert!(ids(&view, Some(1)).expect_err("the leader").to_string().contains("switchover"));
        assert!(ids(&view, Some(4)).is_err());
        view.nodes[1].lag = None;
        assert!(ids(&view, None).expect_err("it does not stream").to_string().contains("node 2"));
        assert_eq!(ids(&view, Some(3)).expect("another may be restarted"), [3]);
        view.nodes[0].state = Some("LEADER_RO".to_owned());
        assert!(ids(&view, Some(3)).is_err());
    }

    #[test]
    fn a_referee_is_restarted_too_and_counts_as_a_vote_only() {
        let mut view = view(3);
        let referee = &mut view.nodes[2];
        (referee.mode, referee.state, referee.lag) = ("referee".to_owned(), Some("REFEREE".to_owned()), None);
        assert_eq!(ids(&view, None).expect("well"), [2, 3]);
        assert_eq!(pause(&view), None);
        view.sync_standbys = 1;
        assert!(pause(&view).expect("commits wait").contains("node 2 restarts: 0 followers are left"));
    }

    #[test]
    fn a_pause_for_a_site_or_for_voters_is_announced() {
        let warnings = |view: &ClusterView| {
            check_writes_continue(view, &followers(view, None).expect("well")).expect("no refusal")
        };
        let mut sites = ClusterView { sync_sites_now: 1, ..view(3) };
        sites.nodes.iter_mut().zip(["a", "a", "b"]).for_each(|(node, site)| node.site = site.to_owned());
        assert_eq!(
            warnings(&sites),
            ["writes would wait while node 3 restarts: 0 other sites are left, and sync_sites is 1"]
        );
        let mut voters = ClusterView { sync_standbys: 2, ..view(4) };
        voters.nodes[3].can_vote = false;
        assert_eq!(warnings(&voters).len(), 2);
    }

    #[test]
    fn a_pause_of_writes_must_be_accepted() {
        assert_eq!(pause(&view(3)), None);
        assert!(pause(&view(2)).expect("no quorum").contains("nquorum is 2"));
        let silent_voter = |view: &mut ClusterView| view.nodes[2].can_vote = false;
        let mut three = view(3);
        silent_voter(&mut three);
        assert!(pause(&three).expect("two votes").contains("node 2"));
        let strict = ClusterView { sync_standbys: 2, ..view(3) };
        assert!(pause(&strict).expect("commits wait").contains("sync_standbys is 2"));
        assert_eq!(pause(&ClusterView { sync_standbys_min: 0, ..strict }), None);
        let many = ClusterView { minnodes: 3, ..view(3) };
        assert!(pause(&many).expect("too few").contains("minnodes is 3"));
    }
}
