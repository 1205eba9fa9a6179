//! Whether the leader serves its clients: can they write, do their commits complete, and do the followers receive WAL?
//!
//! This is judged by results, without writing anything: each standby has to confirm the WAL that the leader had flushed when the check
//! began. A healthy cluster does so at once, so only a faulty one makes the check wait.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use biha_core::NodeId;

use super::databases::Databases;
use super::lossy_text::LossyText;
use super::optional::can_call;
use super::{Client, ClusterView, NodeView};
use crate::conf::CLUSTER_CONF_FILE;
use crate::interrupt;
use crate::render::numbers;

/// How long a connected standby may take to confirm WAL.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// At this age of a database PostgreSQL assigns no more transaction IDs (`xidStopLimit` in varsup.c).
const XID_STOP_AGE: i32 = i32::MAX - 3_000_000;

const LEADER: &str = "\
SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint, pg_has_role('pg_read_all_stats', 'USAGE'),
       current_setting('synchronous_commit') NOT IN ('off', 'local')
           OR coalesce(current_setting('biha.lossless', true), '') = 'require',
       (SELECT datname::text FROM pg_database WHERE age(datfrozenxid) >= $1 ORDER BY age(datfrozenxid) DESC LIMIT 1)";

/// The flushed position, the position that commits wait for, and whether they wait for this standby at all.
const SENDERS: &str = "\
SELECT application_name::text, coalesce(flush_lsn - '0/0', 0)::bigint,
       coalesce(CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN replay_lsn ELSE flush_lsn END - '0/0', 0)::bigint,
       sync_priority > 0
FROM pg_stat_replication
WHERE state IN ('catchup', 'streaming', 'stopping')
ORDER BY flush_lsn NULLS FIRST";

/// The transactions whose commit waits for standbys. Other roles' sessions are visible to `pg_read_all_stats` only.
const WAITING_COMMITS: &str = "SELECT concat_ws(' ', pid, backend_xid, query_start) FROM pg_stat_activity WHERE wait_event_type = 'IPC' AND wait_event = 'SyncRep'";

/// A member that receives WAL from a relay reports its position in its heartbeats.
const RELAYED: &str =
    "SELECT id, coalesce(flush_lsn::pg_lsn - '0/0', 0)::bigint FROM biha.monitoring() WHERE id = ANY ($1)";

/// `reserved_connections` exists since PostgreSQL 16. biha keeps two connections for the members in any case.
const CONNECTIONS: &str = "\
SELECT (SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid())::int,
       current_setting('max_connections')::int
           - greatest(current_setting('superuser_reserved_connections')::int
                          + coalesce(current_setting('reserved_connections', true)::int, 0), 2)";

/// The use of a server's connection slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connections {
    pub used: i32,
    /// The slots that are not reserved.
    pub limit: i32,
}

impl Connections {
    /// Without the privileges of `pg_read_all_stats` the count is too low.
    pub fn read(client: &mut Client) -> Result<Connections> {
        let row = client.query_one(CONNECTIONS, &[])?;
        Ok(Connections { used: row.get(0), limit: row.get(1) })
    }

    /// Describes the use if at least 90 % of the slots are taken.
    pub fn shortage(self) -> Option<String> {
        (self.used * 10 >= self.limit * 9)
            .then(|| format!("{} of the {} connections for applications are in use", self.used, self.limit))
    }
}

/// A member that fails a check of the probe: a row of `biha.probe_failures()`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedProbe {
    pub node: i32,
    /// The name of the check.
    pub check: String,
    /// The failure as a sentence.
    pub detail: String,
}

impl FailedProbe {
    /// The failures that the member behind `client` knows of. Servers of earlier releases know of none.
    pub fn read(client: &mut Client) -> Result<Vec<FailedProbe>> {
        if !can_call(client, "biha.probe_failures()")? {
            return Ok(Vec::new());
        }
        let rows = client.query("SELECT id, failed_check, detail FROM biha.probe_failures()", &[])?;
        Ok(rows
            .iter()
            .map(|row| FailedProbe { node: row.get(0), check: row.get(1), detail: row.get(2) })
            .collect())
    }
}

/// How a standby has behaved during the check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Standby {
    /// It has flushed the leader's WAL, or is making progress.
    receives: bool,
    /// A commit from before the check no longer waits for it.
    has_confirmed: bool,
    /// It is listed in `synchronous_standby_names`.
    is_synchronous: bool,
}

/// A reason why clients cannot write, or why their commits wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Obstacle {
    pub text: String,
    pub advice: String,
}

/// Where `default_transaction_read_only` is turned on for all sessions.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ReadOnlyDefault {
    AllRoles,
    File { path: PathBuf, line: i32 },
}

impl ReadOnlyDefault {
    fn read(client: &mut Client) -> Result<Option<ReadOnlyDefault>> {
        let row = client.query_opt("SELECT file, line FROM biha.read_only_default()", &[])?;
        Ok(row.map(|row| match row.get(0) {
            Some(LossyText(path)) => ReadOnlyDefault::File { path: path.into(), line: row.get(1) },
            None => ReadOnlyDefault::AllRoles,
        }))
    }

    fn obstacle(&self) -> Obstacle {
        let (source, advice) = match self {
            ReadOnlyDefault::AllRoles => (
                "ALTER ROLE ALL".to_owned(),
                "as superuser on the leader: BEGIN READ WRITE; ALTER ROLE ALL RESET default_transaction_read_only; COMMIT",
            ),
            ReadOnlyDefault::File { path, line } => (
                format!("{}, line {line}", path.display()),
                match path.ends_with(CLUSTER_CONF_FILE) {
                    true => {
                        "remove the cluster parameter: bihactl settings reset default_transaction_read_only"
                    }
                    false => "remove the setting on the leader, and reload its configuration.",
                },
            ),
        };
        Obstacle {
            text: format!("clients cannot write: default_transaction_read_only is on ({source})"),
            advice: format!("Unless that is intended, {advice}"),
        }
    }
}

/// What was observed on the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// The connected standbys by node; `None` if the user may not read `pg_stat_replication`.
    standbys: Option<BTreeMap<i32, Standby>>,
    /// The number of commits that have waited for standbys during the whole check.
    stuck_commits: usize,
    /// False if `synchronous_commit` lets commits skip the wait for standbys.
    commits_are_synchronous: bool,
    read_only_default: Option<ReadOnlyDefault>,
    /// A database that is so old that the server assigns no more transaction IDs.
    exhausted_database: Option<String>,
    pub databases: Databases,
}

impl Service {
    /// Observes the leader behind `client`. `view` is the leader's own.
    pub fn read(client: &mut Client, view: &ClusterView) -> Result<Service> {
        let row = client.query_one(LEADER, &[&XID_STOP_AGE])?;
        let (began, waiting) = (Instant::now(), waiting_commits(client)?);
        let standbys = if row.get(1) { Some(observe_standbys(client, view, row.get(0))?) } else { None };
        let read_only_default = match can_call(client, "biha.read_only_default()")? {
            true => ReadOnlyDefault::read(client)?,
            false => None,
        };
        Ok(Service {
            standbys,
            stuck_commits: count_stuck(client, waiting, began)?,
            commits_are_synchronous: row.get(2) || view.max_loss.is_some(),
            read_only_default,
            exhausted_database: row.get::<_, Option<LossyText>>(3).map(|name| name.0),
            databases: Databases::read(client)?,
        })
    }

    /// Does this member receive WAL? `None` if the user may not see that.
    pub fn receives(&self, id: i32) -> Option<bool> {
        Some(self.standbys.as_ref()?.get(&id).is_some_and(|standby| standby.receives))
    }

    /// The members that are online and should receive WAL, but receive none.
    pub fn idle_followers(&self, view: &ClusterView) -> Vec<i32> {
        let online = followers(view).filter(|node| node.online);
        online.map(|node| node.id).filter(|id| self.receives(*id) == Some(false)).collect()
    }

    /// All reasons why clients cannot write, or why their commits wait.
    pub fn obstacles(&self, view: &ClusterView) -> Vec<Obstacle> {
        let read_only = self.read_only_default.as_ref().map(ReadOnlyDefault::obstacle);
        let exhausted = self.exhausted_database.as_ref().map(|database| Obstacle {
            text: format!(
                "clients cannot write: database \"{database}\" is about to suffer transaction ID wraparound"
            ),
            advice: "End old transactions, then run VACUUM in that database as superuser.".to_owned(),
        });
        // A database, a role or a session may require more of the standbys than the server's setting does.
        let stuck = (self.stuck_commits > 0).then(|| Obstacle {
            text: format!(
                "commits wait: synchronous standbys have not confirmed {} within {} s",
                match self.stuck_commits {
                    1 => "1 commit".to_owned(),
                    count => format!("{count} commits"),
                },
                CONFIRMATION_TIMEOUT.as_secs()
            ),
            advice: "With synchronous_commit = remote_apply, commits wait for the followers' replay. Run \"bihactl doctor\", which \
                     names a follower whose replay is paused or lags."
                .to_owned(),
        });
        [read_only, exhausted, self.missing_standbys(view).or(stuck), self.missing_sites(view)]
            .into_iter()
            .flatten()
            .chain(self.databases.obstacles())
            .collect()
    }

    /// The followers that have confirmed the leader's WAL, and those that have not. `None` if that is unknown or irrelevant to commits.
    fn confirmations<'a>(&self, view: &'a ClusterView) -> Option<(Vec<(&'a NodeView, Standby)>, String)> {
        let standbys = self.standbys.as_ref().filter(|_| self.commits_are_synchronous)?;
        let all = followers(view).map(|node| (node, standbys.get(&node.id).copied().unwrap_or_default()));
        let (confirmed, missing): (Vec<_>, Vec<_>) = all.partition(|(_, standby)| standby.has_confirmed);
        let missing: Vec<i32> = missing.iter().map(|(node, _)| node.id).collect();
        let missing = match missing.is_empty() {
            true => String::new(),
            false => format!(" (no confirmation from {})", numbers(&missing, "or")),
        };
        Some((confirmed, missing))
    }

    fn missing_standbys(&self, view: &ClusterView) -> Option<Obstacle> {
        let (confirmed, missing) = self.confirmations(view)?;
        let needed = usize::try_from(view.sync_standbys_now.unwrap_or(view.sync_standbys)).ok()?;
        if let Some(max_loss) = &view.max_loss {
            let counts =
                |node: &&NodeView| node.can_vote && !node.joining && self.receives(node.id) == Some(true);
            let (count, bound) = (followers(view).filter(counts).count(), &max_loss.bound);
            return (count < needed).then(|| Obstacle {
                text: format!("commits wait at max_loss {bound}: {count} of the {needed} required followers receive WAL"),
                advice: format!(
                    "Start, repair or add followers. To continue without them, in biha_db: SELECT biha.set_max_loss('{bound}', 'continue')"
                ),
            });
        }
        let count = confirmed.iter().filter(|(_, standby)| standby.is_synchronous).count();
        (count < needed).then(|| Obstacle {
            text: format!("commits wait: {count} of the {needed} required synchronous standbys confirm WAL{missing}"),
            advice: "Start, repair or add followers. The waiting commits complete as soon as enough followers have caught up."
                .to_owned(),
        })
    }

    fn missing_sites(&self, view: &ClusterView) -> Option<Obstacle> {
        let (confirmed, missing) = self.confirmations(view)?;
        let nodes = confirmed.iter().map(|(node, _)| *node).filter(|node| !node.joining).chain(view.leader());
        let sites: BTreeSet<&str> =
            nodes.map(|node| node.site.as_str()).filter(|site| !site.is_empty()).collect();
        let (count, needed) = (sites.len().saturating_sub(1), view.sync_sites_now as usize);
        (count < needed).then(|| Obstacle {
            text: format!("commits wait: {count} of the {needed} required other sites confirm WAL{missing}"),
            advice: "Bring the missing site back, and check that the leader has a biha.site. To continue \
                     without a copy at another site, at the risk of losing commits with this site, in \
                     biha_db: SELECT biha.set_sync_sites(0)"
                .to_owned(),
        })
    }
}

fn followers(view: &ClusterView) -> impl Iterator<Item = &NodeView> {
    view.nodes.iter().filter(|node| node.receives_wal() && view.leader != Some(node.id))
}

fn waiting_commits(client: &mut Client) -> Result<BTreeSet<String>> {
    Ok(client.query(WAITING_COMMITS, &[])?.iter().map(|row| row.get(0)).collect())
}

/// Polls until none of these commits waits any more, or the timeout has passed. Returns how many still wait.
fn count_stuck(client: &mut Client, mut waiting: BTreeSet<String>, since: Instant) -> Result<usize> {
    while !waiting.is_empty() {
        let is_late = since.elapsed() >= CONFIRMATION_TIMEOUT;
        waiting = &waiting & &waiting_commits(client)?;
        if is_late || waiting.is_empty() {
            break;
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
    Ok(waiting.len())
}

/// Polls until each connected standby has confirmed `goal`, or the timeout has passed. A standby that commits do not wait for only has
/// to make progress.
fn observe_standbys(client: &mut Client, view: &ClusterView, goal: i64) -> Result<BTreeMap<i32, Standby>> {
    let started = Instant::now();
    let relayed = followers(view).filter(|node| node.online && node.wal_source.is_some());
    let relayed: Vec<i32> = relayed.map(|node| node.id).collect();
    let mut first_positions = BTreeMap::new();
    loop {
        let mut positions: Vec<(i32, i64, i64, bool)> = Vec::new();
        if !relayed.is_empty() {
            let rows = client.query(RELAYED, &[&relayed])?;
            positions.extend(rows.iter().map(|row| (row.get(0), row.get(1), row.get(1), false)));
        }
        for row in client.query(SENDERS, &[])? {
            let id = NodeId::from_server_name(row.get(0)).and_then(|id| i32::try_from(id.0).ok());
            positions.extend(id.map(|id| (id, row.get(1), row.get(2), row.get(3))));
        }
        // A member that has reconnected can have two WAL senders. The one that is furthest ahead comes last.
        let positions: BTreeMap<_, _> =
            positions.into_iter().map(|position| (position.0, position)).collect();
        let mut standbys = BTreeMap::new();
        for (id, flushed, awaited, is_synchronous) in positions.into_values() {
            let receives = flushed >= goal || flushed > *first_positions.entry(id).or_insert(flushed);
            standbys.insert(id, Standby { receives, has_confirmed: awaited >= goal, is_synchronous });
        }
        let service =
            Service { standbys: Some(standbys.clone()), commits_are_synchronous: true, ..Service::default() };
        let is_online = |id: &i32| view.node(*id).is_some_and(|node| node.online);
        let all_receive = standbys.iter().all(|(id, standby)| standby.receives || !is_online(id));
        let all_confirmed = standbys.values().all(|standby| standby.has_confirmed);
        if all_receive && (all_confirmed || service.obstacles(view).is_empty())
            || started.elapsed() >= CONFIRMATION_TIMEOUT
        {
            return Ok(standbys);
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::tests::node;

    const HEALTHY: Standby = Standby { receives: true, has_confirmed: true, is_synchronous: true };

    fn view(sync_standbys: i32) -> ClusterView {
        let nodes = vec![node(1, "LEADER_RW"), node(2, "FOLLOWER"), node(3, "FOLLOWER")];
        ClusterView { leader: Some(1), sync_standbys, nodes, ..ClusterView::default() }
    }

    fn service(standbys: &[(i32, Standby)]) -> Service {
        Service {
            standbys: Some(standbys.iter().copied().collect()),
            commits_are_synchronous: true,
            ..Service::default()
        }
    }

    #[test]
    fn commits_wait_for_standbys_that_confirm_and_count() {
        let slow = Standby { has_confirmed: false, ..HEALTHY };
        let service = service(&[(2, HEALTHY), (3, slow)]);
        assert_eq!(service.obstacles(&view(1)), []);
        assert!(service.obstacles(&view(2))[0].text.ends_with("(no confirmation from node 3)"));
        assert!(service.idle_followers(&view(2)).is_empty(), "a slow follower receives WAL");
        let local = Service { commits_are_synchronous: false, ..service };
        assert_eq!(local.obstacles(&view(2)), []);
    }

    #[test]
    fn commits_wait_for_another_site() {
        let mut view = ClusterView { sync_sites_now: 1, ..view(0) };
        for (node, site) in view.nodes.iter_mut().zip(["north", "north", "south"]) {
            node.site = site.to_owned();
        }
        assert_eq!(service(&[(3, HEALTHY)]).obstacles(&view), []);
        assert_eq!(service(&[(2, HEALTHY)]).obstacles(&view).len(), 1);
    }

    #[test]
    fn nothing_is_concluded_from_statistics_that_the_user_may_not_read() {
        let blind = Service { standbys: None, ..service(&[]) };
        assert!(blind.obstacles(&view(2)).is_empty() && blind.idle_followers(&view(2)).is_empty());
        assert_eq!(service(&[]).idle_followers(&view(0)), [2, 3]);
    }
}
